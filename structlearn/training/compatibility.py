"""Checks that methods are compatible with each other, with the model and with the optimizer."""

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import LBFGS, SGD, Optimizer

from structlearn.methods.exchange import gossip
from structlearn.methods.facts import Context, MethodFacts, OptimizerSummary
from structlearn.methods.method import Method, MissingArgumentError, Setting
from structlearn.methods.optimizer_method import find_optimizer_method
from structlearn.methods.rules import find_problems
from structlearn.methods.unit_pruning import UnitRemoval
from structlearn.regularizers import Regularizer, Regularizers
from structlearn.torch_utils.combined_optimizer import optimizer_parts
from structlearn.torch_utils.fsdp_modules import fsdp_modules, is_under_fsdp, reshard
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.optimizer_traits import OptimizerTraits, optimizer_traits
from structlearn.torch_utils.restore_state import preserve_python_rng_state, preserve_rng_state
from structlearn.torch_utils.shards import is_sharded
from structlearn.torch_utils.spectral_norm import spectral_norms
from structlearn.training.custom_hooks import method_hook_problem

_MAX_RESET_FACTOR: Final = 100
"""Steps that are this many times longer or shorter after the state was zeroed show that it held more than averages."""


class IncompatibleMethodError(ValueError):
    """A method cannot be applied to a model.

    Args:
        method: The method.
        reason: The explanation for the user.
        message: The whole message, if the cause is not the model.
    """

    def __init__(self, method: Method, reason: str, message: str = "") -> None:
        super().__init__(message or f"{method.name} does not suit this model: {reason}")
        self.method, self.reason = method, reason


@contextmanager
def attribute_errors_to(method: Method) -> Iterator[None]:
    """Add the method's name to the errors raised in the block."""
    try:
        yield
    except MissingArgumentError as error:
        raise ValueError(f"{method.name}: {error}") from error
    except ValueError as error:
        raise IncompatibleMethodError(method, str(error)) from error


def is_scaled(method: Method) -> bool:
    """Return whether a method inserts scaling layers, which are designed for the learning rate 1."""
    return method.adds_scaling


def check_methods(methods: Sequence[Method], *, criterion: bool) -> None:
    """Raise ValueError if methods are incompatible with each other."""
    for method in methods:
        if not isinstance(method, Method):
            given = (
                f"the class {method.__name__}; call it, with its options" if isinstance(method, type) else repr(method)
            )
            raise TypeError(f"prepare takes a model, then methods of structlearn.methods, got {given}")
        refuse_hook_problem(method, method_hook_problem(type(method)))
    refuse_problems(methods, Context(custom_loss="criterion" if criterion else ""))


def refuse_hook_problem(method: Method, problem: str) -> None:
    """Raise ValueError for a problem with the hooks of a method or of what it has returned, if there is one."""
    if problem:
        raise IncompatibleMethodError(method, problem, problem)


def check_sharding(model: nn.Module, methods: Sequence[Method]) -> None:
    """If `fully_shard` has split a model, reshard it, and raise ValueError unless the methods can train it."""
    if not is_under_fsdp(model):
        return
    reshard(model)
    refuse_problems(methods, Context(sharded_by="fully_shard"))
    inside = {parameter for module in fsdp_modules(model) for parameter in module.parameters()}
    for method in methods:
        with attribute_errors_to(method):
            if method.removes_units or method.key == "exchange":
                raise ValueError("fully_shard has split it (FSDP); leave that out, and give a run compute.shard")
            if method.averages_weights and spectral_norms(model):
                raise ValueError("it has spectral norm, and fully_shard has split it (FSDP); leave one out")
            if not inside or not inside.issuperset(filter(is_sharded, model.parameters())):
                raise ValueError("it is a part of what fully_shard has split; give all of that, and freeze the rest")


def refuse_problems(methods: Sequence[Method], context: Context) -> None:
    """Raise ValueError for the first problem that the rules find."""
    for problem in find_problems(methods, context):
        if isinstance(problem.method, Method):
            raise IncompatibleMethodError(problem.method, problem.reason, context.describe(problem))
        raise ValueError(context.describe(problem))


def check_options(methods: Sequence[Method], model: nn.Module, setting: Setting) -> None:
    """Raise ValueError if options of a method contradict each other; warn of options that have no effect."""
    for method in methods:
        if isinstance(method, UnitRemoval) and method.size_target is not None:
            try:
                method.size_target.cut_schedule(setting.steps)
            except ValueError as error:
                raise ValueError(f"{method.name}: {error}") from None
        for option, reason in method.overridden_options():
            raise ValueError(f"{method.name}: {option}: {reason}")
        for option, reason in method.unused_options(lambda: setting.is_pretrained(model)):
            warnings.warn(f"{method.name}: {option}: {reason}", stacklevel=3)


def methods_needing_optimizer(methods: Sequence[Method], regularizers: Regularizers) -> str:
    """Return the names of the methods that act in optimizer steps, or through ``run.loss``, which a step verifies."""
    acting = [
        method.name
        for method in methods
        if method.removes_units
        or method.masks_weights
        or method.key in {"optimizer", "exchange"}
        or _overrides_any(method, Method, "act")
    ]
    return ", ".join(acting + regularizers_needing_loss(regularizers))


def regularizers_needing_loss(regularizers: Regularizers) -> list[str]:
    """Return the names of the regularizers that do not work with a loss that bypasses ``run.loss``."""
    return [
        type(regularizer).__name__
        for regularizer in regularizers.each
        if regularizer.is_automatic
        or (not regularizer.optional and _overrides_any(regularizer, Regularizer, "loss", "targets"))
    ]


def _overrides_any(instance: object, base: type, *names: str) -> bool:
    return any(getattr(type(instance), name) is not getattr(base, name) for name in names)


def check_optimizer(optimizer: Optimizer, model: nn.Module, methods: Sequence[Method], *, has_run: bool = True) -> None:
    """Raise ValueError if an optimizer lacks parameters of the model, or is incompatible with its methods."""
    if isinstance(optimizer, LBFGS):
        raise ValueError(  # noqa: TRY004
            "LBFGS computes the loss several times a step, which no method allows for; use SGD or Adam"
        )
    held = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    missing = [
        name for name, parameter in model.named_parameters() if parameter.requires_grad and id(parameter) not in held
    ]
    if missing:
        advice = "make it by run.optimizer(...)" if has_run else "give it all of them"
        if is_under_fsdp(model):
            advice += " after fully_shard"
        raise ValueError(
            f"the optimizer does not train {len(missing)} of the model's parameters ({missing[0]}, ...); {advice}, "
            f"or freeze them before"
        )
    if is_under_fsdp(model) and any(parameter.is_meta for parameter in model.parameters()):
        raise ValueError("the sharded model is on the meta device; create the optimizer after model.to_empty(...)")
    if model_traits(model).needs_unit_rates and not optimizer_traits(optimizer).has_unit_rates:
        raise ValueError("alrao needs its own optimizer, with a rate for every unit; call run.optimizer()")
    own = find_optimizer_method(methods)
    if own is not None and not isinstance(optimizer, own.optimizer_class()):
        raise ValueError(f"{own.name} has an optimizer of its own; call run.optimizer() without arguments")
    name = type(optimizer).__name__ if own is None else own.name
    summary = summarize_optimizer(optimizer, name, tries_reset=any(map(zeroes_state, methods)))
    refuse_problems(methods, Context(optimizer=summary))


def zeroes_state(method: MethodFacts) -> bool:
    """Return whether a method is an exchange that sets the optimizer's state to zero, at the start or later."""
    momentum = getattr(method, "momentum", None) if method.key == "exchange" else None
    return momentum == "reset" or (momentum == "mix" and isinstance(method, gossip))


def summarize_optimizer(optimizer: Optimizer, name: str, *, tries_reset: bool = True) -> OptimizerSummary:
    """Return what the rules need to know of an optimizer. Without `tries_reset`, none of its code runs."""
    groups = optimizer.param_groups
    lr = max(
        (float(group["lr"]) for group in groups if isinstance(group.get("lr"), int | float | Tensor)), default=None
    )
    decays = ["auto" if group.get("auto_decay") else group.get("weight_decay") for group in groups]
    can_reset = not tries_reset or _survives_reset(optimizer)
    is_elementwise = all(optimizer_traits(part).is_elementwise for part in optimizer_parts(optimizer))
    decay = next(filter(None, decays), None)
    return OptimizerSummary(name, isinstance(optimizer, SGD), lr, decay, can_reset, is_elementwise)


def _survives_reset(optimizer: Optimizer) -> bool:
    """Return False if a new optimizer of this class stalls or jumps once its state is zeroed.

    That happens if the state holds step sizes, as Rprop's does, or the initial weights, as Prodigy's does. A class that
    cannot be tried with its defaults on one small matrix counts as surviving.
    """
    if isinstance(optimizer, OptimizerTraits) or optimizer_traits(optimizer).is_elementwise:
        return True  # these are known, or their method declares it
    device = optimizer.param_groups[0]["params"][0].device
    try:
        with torch.compiler.set_stance("force_eager"), preserve_rng_state(device), preserve_python_rng_state():
            usual = _distance_after_first_step(type(optimizer), device, zeroes=False)
            zeroed = _distance_after_first_step(type(optimizer), device, zeroes=True)
    except Exception:  # noqa: BLE001  the user's code
        return True
    return not usual > 0 or usual / _MAX_RESET_FACTOR < zeroed < usual * _MAX_RESET_FACTOR


def _distance_after_first_step(kind: Any, device: torch.device, *, zeroes: bool) -> float:
    """Return how far three further steps move a matrix, with a constant gradient that leads away from zero."""
    first = torch.eye(4, dtype=torch.float64, device=device) + 0.5  # float32 would round tiny steps away
    weight, gradient = first.clone().requires_grad_(), -first.flip(0)  # some ignore the direction of the weights
    optimizer = kind([weight])
    weight.grad = gradient.clone()
    optimizer.step()
    start = weight.detach().clone()
    if zeroes:
        for value in optimizer.state[weight].values():
            if isinstance(value, Tensor):
                value.detach().zero_()
    for _ in range(3):
        weight.grad = gradient.clone()
        optimizer.step()
    return float((weight.detach() - start).abs().sum())
