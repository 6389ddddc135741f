"""`structlearn.optimizer`: the entry to the training core that replaces one line of a script."""

from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from typing import Any, Final, cast

from torch import Tensor, nn
from torch.optim import Optimizer

import structlearn
from structlearn.arguments.checks import check_count
from structlearn.inspection.weight_decay import no_decay_parameters
from structlearn.methods import auto, clip
from structlearn.methods.exchange import ExchangeMethod, UserExchange, as_method
from structlearn.methods.method import Method, Setting
from structlearn.methods.optimizer_method import find_optimizer_method
from structlearn.pruning.custom_pruner import CustomPruner
from structlearn.training.compatibility import check_methods, check_options, check_sharding, regularizers_needing_loss
from structlearn.training.notices import NOTICE, log_message
from structlearn.training.optimizer_factory import create_optimizer
from structlearn.training.training import Training
from structlearn.training.user_loop.given_model import as_one_model, call_when_initialized
from structlearn.training.user_loop.given_parameters import (
    AUTO_OPTIONS,
    REPLACED_OPTIONS,
    BareParameters,
    Group,
    as_groups,
    remove_replaced_options,
    trained_groups,
)
from structlearn.training.user_loop.handover import end_earlier_trainings, has_methods
from structlearn.training.user_loop.optimizer_controls import ControlledOptimizer, OptimizerControls

_RATE_ADVICE: Final = (
    "auto chooses the learning rate and the weight decay. For values of your own, give "
    "methods.auto(weight_decay=...), or a torch optimizer: torch.optim.AdamW(model.parameters(), lr=...)"
)


def optimizer(
    model: nn.Module | Iterable[Any],
    *methods: Method | UserExchange | Optimizer,
    steps: int | None = None,
    **options: Any,
) -> ControlledOptimizer:
    """Return an optimizer that trains a model in place: `auto`, unless another one is among the methods.

    The rest of the script stays as it is. After ``model.eval()``, and in ``model.state_dict()``, the model has its
    final weights. That and the optimizer's `state_dict` resume the training.

    - Copies and pickles of the model have the final weights too. Call ``model.eval()`` before you script or trace it.
    - Reading or saving changes nothing in the model, and starts no collective unless it is sharded. It fits BatchNorm
      statistics by forward passes. Reads that recur every four steps or more often get the running statistics instead.
      An additional read for a checkpoint still gets fitted ones. So does every rarer read, which slows down a script
      that updates a moving average (EMA) from the `state_dict` every tenth step.
    - The script may write to the weights. A written entry is its own average, so masks and clamps hold in the final
      weights too. A tensor that is wholly rewritten in each step, as by a projection, has no average.
    - The model may be wrapped, compiled, moved or cast, before or after this call.
    - When another optimizer takes over, from this function or from torch, it begins at the final weights.
    - In a torch.distributed group, all ranks call this, and train one model.
    - With FSDP2, call this after `fully_shard`. All ranks then call ``eval()``, `state_dict` and `load_state_dict`
      together.
    - torch.distributed.checkpoint resumes `auto` and `schedule_free`, sharded or not. To load an unsharded checkpoint
      into shards, give it ``planner=DefaultLoadPlanner(allow_partial_load=True)``.
    - With an exchange, like `gossip`, the ranks hold one model after `steps`; see :class:`DistributedTraining`.
      Weights that a rank loads after that last step stay on it, as in a plain loop, unless more steps follow.
    - Methods that replace layers, change the loss, or need data or validation scores are refused. So are `ema` and
      `swa`: `auto` averages the weights itself. They work with :func:`prepare`.

    The optimizer has four more calls, which its copies and pickles lack:

    - ``explain()`` returns what `auto` has decided for each parameter, and why.
    - ``eval()`` gives the parameters their final weights, and ``train()`` their training weights.
    - ``close()`` ends the training, and leaves a model without hooks that has the final weights. With FSDP2 or an
      exchange, all ranks call it. It warns if the model has not reached its budget. To resume exactly, save before it:
      a later `state_dict` lacks the training weights, and loading it warns.

    With parameters in place of the model, as skorch and stable-baselines3 give them:

    - Call ``optimizer.eval()`` before you evaluate or save, and ``optimizer.train()`` before you train again or after
      you resume. Otherwise the model has its training weights. BatchNorm statistics are always those of these weights.
    - Parameters are named by their positions, so `pretrained` takes names such as ``"0"``.
    - `auto` cannot count the rows (samples, tokens or pixels) of a step. It assumes 1,024 a rank, and says so.
    - Dense embeddings count as weight matrices, which makes their steps slow. A linear probe is not recognized.
    - Groups keep their `weight_decay`. Their `lr` is ignored, except that 0 freezes a group.
    - Of the methods, only optimizers and `clip` work.

    With `budget`:

    - The example is a batch of the first step, of which the optimizer's state keeps a made-up copy. If it holds objects
      of your own classes, `torch.load` must be allowed to load these.
    - There is no distillation. If the script calls only parts of the model, their inputs and outputs keep their sizes.
    - A fraction refers to the model as it was built, also when this call is repeated, unless it has got new layers.
    - Name a target network or an average in ``budget(copies=[...])``. Without that option, it follows the cuts only if
      it is a module that exists at the first step, and is updated before the first cut or by `load_state_dict`.
    - With ``uniform=True``, `save_pretrained` of a model of transformers writes a folder for stock `from_pretrained`.
      That also holds for such a model inside your own module, and for those in `copies`. Save any other copy with
      :func:`save_pruned`. The folder's layers may be renumbered or rescaled, so resume from the `state_dict`.
    - Frozen weights are pruned too, so a LoRA adapter alone does not hold the result.
    - :func:`load_pruned` loads the pruned `state_dict` into a new model.

    Args:
        model: The model, a part of one, or a list of modules, which may also hold single parameters. Or what a
            torch optimizer takes: parameters, named parameters, or parameter groups.
        *methods: Methods of :mod:`structlearn.methods`. A torch optimizer for the model may be among them; it gets the
            methods' hooks, and is returned.
        steps: Number of optimizer steps that the training will take. Methods that prune to a size need it.
        **options: Only with parameters, and without an optimizer among the methods. `weight_decay`, `pretrained`,
            `adversarial`, `lr_scale` and `averaged_ranks` go to `auto`. It replaces `lr`, `eps`, `betas`, `momentum`
            and the like, and a warning names them.

    Raises:
        TypeError: an option is not one of these.
        ValueError: a method needs :func:`prepare`, or is incompatible with the model or with another method.

    Example:
        >>> import structlearn, torch
        >>> from torch import nn
        >>> model = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 2))
        >>> x = torch.randn(256, 8)
        >>> y = (x[:, 0] > 0).long()
        >>> optimizer = structlearn.optimizer(model)
        >>> for step in range(100):
        ...     nn.functional.cross_entropy(model(x), y).backward()
        ...     _ = optimizer.step()
        ...     optimizer.zero_grad()
        >>> bool((model.eval()(x).argmax(1) == y).float().mean() > 0.9)
        True
    """
    module, groups = _read_model(model)  # `model` keeps any wrapper alive for the checks
    chosen, given = _split_arguments(list(map(as_method, methods)), options, has_model=not groups)
    setting = Setting(steps=None if steps is None else check_count("steps", steps), is_task_assumed=True, has_run=False)
    check_sharding(module, chosen)
    _check_needs(chosen, setting)
    check_methods(chosen, criterion=False)
    check_options(chosen, module, setting)
    own, replaced = find_optimizer_method(chosen), []
    if groups and isinstance(own, auto):
        replaced = remove_replaced_options(groups, options)
    elif given is not None and any(group.keys() != {"params"} for group in groups):
        raise TypeError("the torch optimizer has parameter groups of its own; give the groups' options to it")
    end_earlier_trainings(module)
    if groups and own is not None:
        result = own.build(module, trained_groups(groups, no_decay_parameters(module, own.decay)), None)
    else:
        result = given or create_optimizer(module, chosen, None, {}, decay="all", seed=None)
    controls = OptimizerControls(module, result)
    begin = partial(_begin, module, chosen, setting, result, controls=controls, replaced=replaced)
    controls.lazy_hooks = call_when_initialized(module, result, begin)
    return cast("ControlledOptimizer", result)


def _read_model(given: Any) -> tuple[nn.Module, list[Group]]:
    """Return the model without any groups, or else the parameter groups with a module that holds their tensors."""
    if isinstance(given, nn.Module | Tensor | set) or not isinstance(given, Iterable):
        return as_one_model(given), []
    members = list(given)
    if any(isinstance(member, nn.Module) for member in members):
        return as_one_model(members), []
    groups = as_groups(members)
    return BareParameters(groups), groups


def _split_arguments(
    arguments: Sequence[Any], options: dict[str, Any], *, has_model: bool
) -> tuple[list[Method], Optimizer | None]:
    """Return the methods, with `auto` if no optimizer is named, and the torch optimizer if there is one."""
    for argument in arguments:
        if isinstance(argument, CustomPruner):
            raise _needs_prepare(type(argument).__name__, "cuts at the ends of epochs")
        if not isinstance(argument, Method | Optimizer):
            kind = f"the class {argument.__name__}" if isinstance(argument, type) else f"a {type(argument).__name__}"
            raise TypeError(
                f"structlearn.optimizer takes a model or a list of modules, then methods such as "
                f"methods.budget(flops=0.5), got {kind}. {_RATE_ADVICE}"
            )
    methods = [argument for argument in arguments if isinstance(argument, Method)]
    optimizers = [argument for argument in arguments if isinstance(argument, Optimizer)]
    has_own = find_optimizer_method(methods) is not None
    allowed = () if has_model or has_own or optimizers else (*AUTO_OPTIONS, *REPLACED_OPTIONS)
    unknown = ", ".join(name for name in options if name not in allowed)
    if unknown:
        raise TypeError(
            f"structlearn.optimizer takes no {unknown}; write structlearn.optimizer(model), with the model itself. "
            f"{_RATE_ADVICE}"
        )
    for method in methods:
        if not (has_model or method.has_own_optimizer or isinstance(method, clip)):
            raise ValueError(f"{method.name} needs the model, not its parameters; give structlearn.optimizer the model")
    if not optimizers:
        default = auto(**{name: options[name] for name in AUTO_OPTIONS if name in options})
        return methods if has_own else [default, *methods], None
    if has_own or len(optimizers) > 1:
        raise ValueError("structlearn.optimizer got two optimizers; give one, or none for auto")
    if has_methods(optimizers[0]):
        raise ValueError("this optimizer has been through structlearn.optimizer already; give a new one")
    return methods, optimizers[0]


def _check_needs(methods: Sequence[Method], setting: Setting) -> None:
    for method in methods:
        if method.why_prepare:
            raise _needs_prepare(method.name, method.why_prepare)
        if method.removes_units and setting.steps is None:
            raise ValueError(
                f"{method.name} spreads its cuts over the training, so it needs the number of optimizer steps; give "
                f"structlearn.optimizer(..., steps=epochs * len(loader))"
            )


def _needs_prepare(name: str, reason: str) -> ValueError:
    return ValueError(f"{name} {reason}, so it needs structlearn.prepare(model, ...) in place of structlearn.optimizer")


def _begin(
    model: nn.Module,
    methods: Sequence[Method],
    setting: Setting,
    optimizer: Optimizer,
    *,
    controls: OptimizerControls,
    replaced: Sequence[str],
) -> None:
    """Create the training. The hooks on the model and the optimizer keep it alive."""
    create: Callable[..., Training] = Training
    if any(isinstance(method, ExchangeMethod) for method in methods):
        create = structlearn.OneLineTraining  # imported on first use
    training = create(model, methods, setting)
    undeclared = regularizers_needing_loss(training.regularizers)
    if undeclared:
        training.regularizers.remove()
        raise _needs_prepare(undeclared[0], "changes the loss")
    controls.connect(training._begin_without_run(optimizer))  # noqa: SLF001  not a call for users
    if replaced:
        training.warn(
            f"auto chooses its own steps, so it ignores {', '.join(replaced)}; "
            f"lr_scale=... multiplies its learning rates"
        )
    if isinstance(model, BareParameters) and training.average is not None and training.replicas.is_first:
        _mention_modes()
    if training.unit_removal is not None and _has_lightnings_own_loading(model):
        training.warn(
            "Lightning loads a checkpoint before it asks for the optimizer, so a pruned one needs this in your module: "
            'def on_load_checkpoint(self, checkpoint): structlearn.load_pruned(checkpoint["state_dict"], self)'
        )


@cache
def _mention_modes() -> None:
    log_message(
        NOTICE,
        "the final weights are an average: call optimizer.eval() before you evaluate or save, and optimizer.train() "
        "before you train again. structlearn.optimizer(model) needs neither, and also fits BatchNorm statistics to it",
    )


def _has_lightnings_own_loading(model: nn.Module) -> bool:
    hook = getattr(model, "on_load_checkpoint", None)
    return getattr(hook, "__module__", "").startswith(("lightning.", "pytorch_lightning."))
