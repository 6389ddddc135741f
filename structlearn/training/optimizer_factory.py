"""Construction of a prepared model's optimizer: a method's own, the user's choice, or SGD by default."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from torch import nn
from torch.optim import SGD, Adagrad, Adam, AdamW, Optimizer, RMSprop

from structlearn.arguments import method_defaults as defaults
from structlearn.inspection.weight_decay import Decay, make_param_groups, no_decay_parameters
from structlearn.methods.method import Method
from structlearn.methods.optimizer_method import find_optimizer_method, mark_auto_decay
from structlearn.methods.options import initial_decay
from structlearn.scala.default_rates import scaled_lr
from structlearn.training.compatibility import is_scaled

_UPDATE_RULES: Final = ((SGD, "sgd"), (Adam, "adam"), (AdamW, "adam"), (Adagrad, "adagrad"), (RMSprop, "rmsprop"))
"""The classes of torch that get the rate for scaled layers, with their names in a run."""


def create_optimizer(
    model: nn.Module,
    methods: Sequence[Method],
    factory: Callable[..., Optimizer] | None,
    options: Mapping[str, Any],
    *,
    decay: Decay,
    seed: int | None,
) -> Optimizer:
    """Return an optimizer without hooks; :meth:`structlearn.Training.optimizer` describes the arguments."""
    if isinstance(factory, Optimizer):
        raise TypeError(  # its parameters may not be the prepared model's
            f"run.optimizer makes the optimizer itself; give the class and its options: "
            f"run.optimizer(torch.optim.{type(factory).__name__}, lr=...)"
        )
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    groups = make_param_groups(trainable, no_decay_parameters(model, optimizer_decay(methods, decay)))
    own = find_optimizer_method(methods)
    if own is not None:
        if factory is not None or options or decay != "all":
            raise ValueError(f"{own.name} has an optimizer of its own; call optimizer() without arguments")
        return own.build(model, groups, seed)
    if factory is None:
        scaled = any(map(is_scaled, methods))
        lr = defaults.SCALED_SGD_LR if scaled else defaults.SGD_LR
        momentum = defaults.SCALED_SGD_MOMENTUM if scaled else defaults.SGD_MOMENTUM
        factory, options = SGD, {"lr": lr, "momentum": momentum, **options}
    for kind, name in _UPDATE_RULES:
        if factory is kind and (rate := scaled_lr(model, name)) is not None:
            options = {"lr": rate, **options}
    weight_decay = options.get("weight_decay")
    if weight_decay is not None:
        options = {**options, "weight_decay": initial_decay(weight_decay)}
    optimizer = factory(groups, **options)
    mark_auto_decay(optimizer, weight_decay)
    return optimizer


def optimizer_decay(methods: Sequence[Method], given: Decay) -> Decay:
    """Return the parameters that weight decay applies to: as given, unless a method has its own optimizer."""
    own = find_optimizer_method(methods)
    return given if own is None else own.decay
