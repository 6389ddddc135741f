"""Check ``optimizer.groups``, custom optimizers and the number formats of ``compute`` against the other keys."""

from collections.abc import Iterator

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Gossip
from structlearn.hpc.config.sections.optimizer import PerUnit, Prodigy, Sgd, custom_optimizers, group_optimizer
from structlearn.hpc.config.sections.pruning import uses_proximal_steps
from structlearn.methods.penalties import KinkedPenalty
from structlearn.methods.schedule_free import ScheduleFreeMethod
from structlearn.methods.sparsity import ticket
from structlearn.methods.unit_pruning import UnitPruning


def optimizer_problems(config: Config) -> Iterator[str]:
    """Check that the groups fit the optimizer, and that the methods and the exchange allow them."""
    optimizer = config.optimizer
    if isinstance(optimizer, PerUnit):
        for key in (key for key in ("groups", "layer_decay") if getattr(optimizer, key)):
            yield (
                f"optimizer.{key}: {optimizer.name} draws a learning rate for every unit, and has no groups; take "
                f"another optimizer, or leave {key} out"
            )
        return
    if isinstance(optimizer, ScheduleFreeMethod):
        yield from _schedule_free_problems(config)
    if isinstance(optimizer, Prodigy):
        yield from _prodigy_problems(config)
    for number, group in enumerate(optimizer.groups):
        if group.name is not None and isinstance(optimizer, ScheduleFreeMethod):
            yield (
                f"optimizer.groups.{number}.name: got {group.name}, but {optimizer.name} averages all weights, which "
                f"needs one optimizer for them; leave the group's name out, or take optimizer.name: adamw"
            )
            continue
        try:
            section = group_optimizer(optimizer, group)
        except ValueError as error:
            yield f"optimizer.groups.{number}: {error}"
            continue
        if isinstance(section, Sgd) and section.nesterov and not section.momentum:
            yield f"optimizer.groups.{number}: nesterov: true needs a momentum above 0; give one, or nesterov: false"
    yield from _proximal_problems(config)
    mixes = isinstance(config.exchange, Gossip) and config.exchange.momentum == "mix"
    if mixes and config.sparsity is not None and custom_optimizers(optimizer):
        yield (
            "exchange.momentum: mix sends the optimizer's state, which sparsity discards for a custom optimizer; take "
            "a built-in one, or set exchange.momentum: keep"
        )


def _schedule_free_problems(config: Config) -> Iterator[str]:
    """Check that nothing replaces or discards the average of a Schedule-Free optimizer."""
    name = config.optimizer.name
    for key in (key for key in ("ema", "swa") if getattr(config, key) is not None):
        yield (
            f"{key}: optimizer.name: {name} already evaluates and exports an average of the weights; leave {key} out, "
            f"or take another optimizer"
        )
    if getattr(config.exchange, "momentum", None) == "reset":
        yield (
            f"exchange.momentum: reset would discard the average of the weights, which optimizer.name: {name} keeps "
            f"in its state; take keep or mix"
        )


def _prodigy_problems(config: Config) -> Iterator[str]:
    """Check that nothing needs to mix or reset Prodigy's state, or to give it several learning rates."""
    if isinstance(config.sparsity, ticket):
        yield (
            "sparsity.name: ticket restarts the optimizer at each level, and prodigy cannot restart its estimate of "
            "the learning rate; take optimizer.name: auto, or another sparsity"
        )
    if (momentum := getattr(config.exchange, "momentum", "keep")) != "keep":
        yield (
            f"exchange.momentum: got {momentum}, but the state of optimizer.name: prodigy holds the initial weights, "
            f"and is scaled by each rank's own learning rate; take keep"
        )
    if config.optimizer.layer_decay:
        yield (
            "optimizer.layer_decay: prodigy has one learning rate for all parameters; leave layer_decay out, or take "
            "optimizer.name: auto"
        )


def _proximal_problems(config: Config) -> Iterator[str]:
    """Check that proximal steps have one length for all parameters. Other checks refuse them without SGD."""
    optimizer, pruning = config.optimizer, config.pruning
    differ = any(each.name or each.optimizer_options().keys() & {"lr", "momentum"} for each in optimizer.groups)
    if not isinstance(optimizer, Sgd) or not (differ or optimizer.layer_decay):
        return
    keys = ["pruning"] if isinstance(pruning, UnitPruning) and uses_proximal_steps(pruning, optimizer) else []
    keys += [
        f"penalties.{n}" for n, each in enumerate(config.penalties) if isinstance(each, KinkedPenalty) and each.proximal
    ]
    for key in keys:
        yield (
            f"{key}.proximal: proximal steps need one learning rate and momentum for all parameters, but "
            f"optimizer.{'groups' if differ else 'layer_decay'} gives several; set {key}.proximal: false"
        )


def precision_problems(config: Config) -> Iterator[str]:
    """Check what float16 and cuDNN's benchmark cannot be combined with."""
    compute = config.compute
    if compute.cudnn_benchmark and compute.deterministic:
        yield (
            "compute.cudnn_benchmark: true chooses algorithms by timing them, so results differ between runs, but "
            "compute.deterministic is true; set one of them false"
        )
    if not compute.scales_loss:
        return
    if isinstance(config.optimizer, PerUnit):
        yield (
            f"compute.precision: float16 skips each step that overflows, and with optimizer.name: "
            f"{config.optimizer.name} some units are meant to diverge; take bfloat16, or another optimizer"
        )
    if isinstance(config.record.noise_every, int):
        yield (
            "record.noise_every: it measures gradients during the backward pass, which compute.precision: float16 "
            "scales; take bfloat16, or give auto"
        )
