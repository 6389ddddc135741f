"""Build the configured optimizer: one of torch.optim in its fastest implementation, a method's, or a custom one.

To add an optimizer, see `OptimizerMethod` in ``structlearn/methods/optimizer_method.py``. Test its update rule against
its definition, and that a resumed run ends bit-identical.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.checks.method_checks import method_problems
from structlearn.hpc.config.checks.optimizer_checks import optimizer_problems
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import AutoExchange, CustomExchangeSection, Sync
from structlearn.hpc.config.sections.optimizer import (
    Adagrad,
    Adam,
    CustomOptimizer,
    OptimizerConfig,
    Prodigy,
    RmsProp,
    Sgd,
)
from structlearn.hpc.config.user_code import load_user_function, load_user_object
from structlearn.hpc.data.reading.rng import seeded_beside_readers
from structlearn.hpc.methods.optim.closure_optimizer import ClosureOptimizer
from structlearn.hpc.methods.optim.custom_arguments import check_closure_argument
from structlearn.hpc.methods.optim.custom_constructor import construct_optimizer
from structlearn.hpc.methods.optim.custom_part import CustomPart, Findings
from structlearn.hpc.methods.optim.freezing import describe_frozen
from structlearn.hpc.methods.optim.optimizer_average import EvalWeightsMethod
from structlearn.hpc.methods.optim.optimizer_trial import try_optimizer
from structlearn.hpc.methods.optim.parameter_groups import (
    OptimizerPart,
    UserParameters,
    describe_groups,
    divide_parameters,
)
from structlearn.hpc.methods.optim.run_optimizer import RunOptimizer
from structlearn.hpc.methods.optim.stand_ins import Candidate
from structlearn.hpc.methods.optim.step_generators import Draws
from structlearn.hpc.methods.optim.trait_checks import has_rate, trait_problems
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.methods.optimizer_method import OptimizerMethod, find_optimizer_method, mark_auto_decay
from structlearn.methods.options import initial_decay
from structlearn.scala.default_rates import scaled_lr
from structlearn.tasks.batch_tree import iter_tensors
from structlearn.torch_utils.combined_optimizer import CombinedOptimizer
from structlearn.torch_utils.example_inputs import call_with_arguments, example_arguments
from structlearn.torch_utils.seeding import seed_for
from structlearn.torch_utils.sparse_gradients import densify_gradients
from structlearn.training.compatibility import check_optimizer, summarize_optimizer, zeroes_state
from structlearn.training.core import TrainingCore


def load_optimizer_method(config: Config) -> OptimizerMethod | None:
    """Return the method that ``optimizer`` names, built in or by its import path; None for a plain optimizer.

    Raises:
        ConfigError: a custom method refuses its options, or its facts do not fit the run.
    """
    section = config.optimizer
    if not isinstance(section, CustomOptimizer):
        return find_optimizer_method([section])
    try:
        named = load_user_function("optimizer", section)
    except ConfigError:  # an export needs no optimizer; for a training, building it reports this
        return None
    if not (isinstance(named, type) and issubclass(named, OptimizerMethod)):
        return None
    try:
        method = named(**section.optimizer_options())
    except (TypeError, ValueError) as error:
        raise ConfigError(f"optimizer: {error}") from error
    problems = [*method_problems(config, None, method), *optimizer_problems(config, method)]
    if problems:
        raise ConfigError(problems)
    return method


def build_checked_optimizer(
    config: Config,
    training: TrainingCore,
    user: UserParameters,
    comm: Communicator,
    notify: Callable[[str], None],
    warn: Callable[[str], None],
) -> Optimizer:
    """Build a run's optimizer, check that it can do all that the run needs, and report what is frozen and grouped.

    Args:
        config: the run.
        training: its model, on the device, and its methods. It gains one if the optimizer has `eval()`.
        user: the model's parameters before the methods changed it.
        comm: the ranks.
        notify: called with messages for the user.
        warn: called with warnings.
    """
    model, method = training.model, find_optimizer_method(training.methods)
    parts = divide_parameters(config.optimizer, model, user)
    findings = {}
    for part in parts:
        if method is None and isinstance(part.section, CustomOptimizer | Prodigy):
            forward = partial(_example_loss, training)
            findings[part.key] = try_optimizer(config, Candidate(model, part, _build_part), comm.size, forward, warn)
    takes_own_steps = not isinstance(config.exchange, Sync | AutoExchange | CustomExchangeSection)
    draws = Draws(config.seed, comm.rank if takes_own_steps else 0, config.compute.deadline_s)
    optimizer = build_optimizer(config.optimizer, model, config.seed, comm.rank, user, method, findings, draws)
    # A class's own defaults, such as its weight decay, show only now.
    summary = summarize_optimizer(optimizer, config.optimizer.name, tries_reset=zeroes_state(config.exchange))
    problems = list(method_problems(config, None, method, summary))
    if isinstance(optimizer, RunOptimizer):
        problems += trait_problems(config, training, parts, optimizer)
    if problems:
        raise ConfigError(problems)
    try:
        check_optimizer(optimizer, model, training.methods)
    except ValueError as error:
        raise ConfigError(f"optimizer: {error}") from error
    for line in (*describe_frozen(model), *describe_groups(config.optimizer, parts)):
        notify(line)
    if isinstance(optimizer, RunOptimizer):
        optimizer.warn = warn
        _follow_traits(config, training, optimizer, notify)
    return optimizer


def _follow_traits(
    config: Config, training: TrainingCore, optimizer: RunOptimizer, notify: Callable[[str], None]
) -> None:
    """Let the training evaluate the optimizer's average, and say what the run does for it."""
    if optimizer.graph is not None and getattr(config.optimizer, "create_graph", None) is None:
        notify("optimizer.create_graph: true is assumed, since the optimizer steps only with a graph of the gradients")
    if optimizer.has_average:
        sparsifier = training.sparsifier
        training.methods.append(
            EvalWeightsMethod((lambda: None) if sparsifier is None else sparsifier.masks.on_weights)
        )
        notify("optimizer: the run evaluates, selects and exports the weights of its eval()")


def _example_loss(training: TrainingCore, copy: nn.Module) -> torch.Tensor:
    outputs = call_with_arguments(copy, example_arguments(copy, training.example_on_device()))
    return torch.stack(
        [output.float().square().mean() for output in iter_tensors(outputs) if output.requires_grad]
    ).sum()


def build_optimizer(
    config: OptimizerConfig,
    model: nn.Module,
    seed: int = 0,
    rank: int = 0,
    user: UserParameters | None = None,
    method: OptimizerMethod | None = None,
    findings: Mapping[str, Findings] | None = None,
    draws: Draws | None = None,
) -> Optimizer:
    """Build the configured optimizer for all trainable parameters of a model.

    A custom optimizer is a part of a :class:`RunOptimizer` even if it is the only one, so that the methods' hooks
    run exactly once in a step however it is written.

    Args:
        config: the section ``optimizer``.
        model: the model.
        seed: the run's seed, for random learning rates.
        rank: this rank, for random learning rates that differ between ranks.
        user: the model's parameters before methods changed it; None: they have not.
        method: the result of :func:`load_optimizer_method`; by default the section, if that is a method.
        findings: what the trial has shown of each custom optimizer, by its key.
        draws: the random numbers of custom optimizers; by default those of the seed.
    """
    if not any(parameter.requires_grad for parameter in model.parameters()):
        raise RunError("model: it has no parameter that can be trained; give one that has")
    method = method or find_optimizer_method([config])
    if method is not None and method.decay == "weights":
        config = replace(config, decay="weights")  # it may be the default of a custom method
    parts = divide_parameters(config, model, user or UserParameters(model))
    if method is not None:
        (part,) = parts
        optimizer = method.build(model, _param_groups(part), seed, rank)
        _check_group_options(part, optimizer)
        return _apply_layer_decay(part, optimizer)
    draws = draws or Draws(seed)
    built = [_build_part(part, model, (findings or {}).get(part.key, Findings()), draws=draws) for part in parts]
    plain = [each for each in built if not isinstance(each, CustomPart)]
    if len(plain) < len(built):
        return ClosureOptimizer(built, draws) if config.takes_closure else RunOptimizer(built, draws)
    alone = len(parts) == 1 and not isinstance(parts[0].section, Prodigy)
    return plain[0] if alone else CombinedOptimizer(plain)


def _param_groups(part: OptimizerPart) -> list[dict[str, Any]]:
    return [
        {"params": list(group.parameters.values()), **group.options, **({} if group.decays else {"weight_decay": 0.0})}
        for group in part.groups
    ]


def _build_part(
    part: OptimizerPart,
    model: nn.Module,
    findings: Findings,
    watch: Callable[[Any], Any] = dict,
    draws: Draws = Draws(),  # noqa: B008
) -> Optimizer | CustomPart:
    groups = list(map(watch, _param_groups(part)))
    if isinstance(part.section, CustomOptimizer):
        return _build_custom(part, groups, model, findings, draws)
    if isinstance(part.section, Prodigy):
        optimizer = _build_prodigy(part.section, groups)
    else:
        optimizer = _build_builtin(part.section, groups, model)
        mark_auto_decay(optimizer, part.section.weight_decay)
    optimizer.register_step_pre_hook(_make_gradients_dense)
    return _apply_layer_decay(part, optimizer)


def _apply_layer_decay(part: OptimizerPart, optimizer: Optimizer) -> Optimizer:
    factors = {parameter: each.lr_factor for each in part.groups for parameter in each.parameters.values()}
    for group in optimizer.param_groups:
        if has_rate(group):
            group["lr"] = float(group["lr"]) * next((factors.get(each, 1) for each in group["params"]), 1)
    return optimizer


def _make_gradients_dense(optimizer: Optimizer, *_: Any) -> None:
    """Convert sparse gradients, which fused kernels and weight decay do not take."""
    for group in optimizer.param_groups:
        densify_gradients(group["params"])


def _start_late_momentum(optimizer: Optimizer, *_: Any) -> None:
    """Give zero momentum to a parameter whose first gradient comes after the others'. Fused SGD fails without it."""
    for group in optimizer.param_groups if optimizer.state else ():
        for parameter in group["params"] if group["momentum"] else ():
            if parameter.grad is not None and optimizer.state[parameter].get("momentum_buffer") is None:
                optimizer.state[parameter]["momentum_buffer"] = torch.zeros_like(parameter)


def _build_builtin(config: OptimizerConfig, groups: list[dict[str, Any]], model: nn.Module) -> Optimizer:
    """Build an optimizer of torch in its fastest implementation.

    ``fused`` updates all parameters in one kernel, also on the CPU. Without a fused implementation (RMSprop; Adagrad on
    a CUDA device; complex parameters), ``foreach`` needs a few kernels.
    """
    assert isinstance(config, Sgd | Adam | Adagrad | RmsProp)
    lr = config.lr if config.lr is not None else scaled_lr(model, config.name) or type(config)().lr
    assert lr is not None
    trained = [each for group in groups for each in group["params"]]
    decay, device = initial_decay(config.weight_decay), trained[0].device
    kernel: dict[str, Any] = {"foreach": True} if any(each.is_complex() for each in trained) else {"fused": True}
    match config:
        case Sgd():
            sgd = torch.optim.SGD(
                groups, lr=lr, momentum=config.momentum, nesterov=config.nesterov, weight_decay=decay,
                **kernel,
            )  # fmt: skip
            sgd.register_step_pre_hook(_start_late_momentum)
            return sgd
        case Adam():
            kind = torch.optim.AdamW if config.decoupled else torch.optim.Adam
            return kind(groups, lr=lr, betas=config.betas, eps=config.eps, weight_decay=decay, **kernel)
        case Adagrad():
            fused = kernel if device.type == "cpu" else {"foreach": True}
            return torch.optim.Adagrad(groups, lr=lr, eps=config.eps, weight_decay=decay, **fused)
        case RmsProp():
            return torch.optim.RMSprop(
                groups, lr=lr, alpha=config.alpha, momentum=config.momentum, eps=config.eps,
                weight_decay=decay, foreach=True,
            )  # fmt: skip


def _build_prodigy(config: Prodigy, groups: list[dict[str, Any]]) -> Optimizer:
    """Build the optimizer of the package prodigyopt. Weight decay is given by group: as an argument, it is printed."""
    factory = load_user_object("optimizer.name", "prodigyopt:Prodigy")
    optimizer: Optimizer = factory(
        [{"weight_decay": config.weight_decay, **each} for each in groups], lr=config.lr, betas=config.betas,
        eps=config.eps, d0=config.d0, d_coef=config.d_coef, use_bias_correction=config.use_bias_correction,
        safeguard_warmup=config.safeguard_warmup,
    )  # fmt: skip
    return optimizer


def _build_custom(
    part: OptimizerPart, groups: list[dict[str, Any]], model: nn.Module, findings: Findings, draws: Draws
) -> CustomPart:
    device = groups[0]["params"][0].device
    with seeded_beside_readers(seed_for(draws.seed, "optimizer", draws.rank), device, draws.deadline_s):
        optimizer, has_model = construct_optimizer(part, groups, model)
    check_closure_argument(part.key, part.section, optimizer.step)
    given = {parameter for group in part.groups for parameter in group.parameters.values()}
    held = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    if has_model and any(parameter.requires_grad and parameter not in given for parameter in held):
        raise ConfigError(
            f"{part.key}.name: {part.section.name} takes the model and trains all its parameters, so no other "
            f"optimizer can have some; make it optimizer.name, and leave out the groups that have a name"
        )
    if not given.issubset(held):
        raise ConfigError(
            f"{part.key}.name: {part.section.name} does not have all the parameters that it was given in its "
            f"param_groups, so a run cannot see what it trains; name the optimizer that it wraps, if it keeps copies "
            f"of the weights for that, and leave 16-bit training to compute.precision; or freeze the others"
        )
    return CustomPart(_apply_layer_decay(part, optimizer), findings, list(model.modules()) if has_model else [])


def _check_group_options(part: OptimizerPart, optimizer: Optimizer) -> None:
    """Raise ConfigError if a group has an option that a method's optimizer would ignore."""
    for group in part.groups:
        if unknown := sorted(group.options.keys() - optimizer.defaults.keys()):
            raise ConfigError(
                f"{group.key}.{unknown[0]}: {part.section.name} has no such option for a group; allowed: match, ndim, "
                f"name, decay, {', '.join(optimizer.defaults)}"
            )
