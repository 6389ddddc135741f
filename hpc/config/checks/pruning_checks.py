"""Check the section ``pruning`` (structured pruning) against the other keys."""

from collections.abc import Iterator

from structlearn import methods
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import NoExchange
from structlearn.hpc.config.sections.optimizer import Sgd
from structlearn.methods.unit_pruning import MIN_LR, UnitPruning


def unit_pruning_problems(config: Config, world_size: int) -> Iterator[str]:
    """Check that this run can prune units and evaluate the result."""
    pruning = config.pruning
    if not isinstance(pruning, UnitPruning):
        return
    if config.data.validation == 0:
        yield (
            f"pruning.name: {pruning.name} watches the validation accuracy, but data.validation is 0; hold some "
            f"samples out, for example data.validation: 0.1"
        )
    if pruning.every_epochs > config.epochs:
        yield (
            f"pruning.every_epochs: got {pruning.every_epochs}, but the run has {config.epochs} epoch(s), and nothing "
            f"would be cut; make it smaller"
        )
    if world_size > 1 and isinstance(config.exchange, NoExchange):
        yield (
            f"pruning.name: {pruning.name} would cut {world_size} networks alike that never meet (exchange.name: "
            f"none), by norms of a mean that no rank holds; use another exchange, such as sync, or a run for each rank"
        )
    yield from _pruning_phase_problems(config, pruning)
    yield from _pruning_option_problems(config, pruning)


def _pruning_phase_problems(config: Config, pruning: UnitPruning) -> Iterator[str]:
    """Check the keys that decide when pruning and fine-tuning end."""
    if pruning.fine_tuning:
        if pruning.min_lr is not None:
            yield "pruning.min_lr: it is for fine_tuning: false; leave it out"
        if pruning.until_epoch is not None and pruning.until_epoch < pruning.every_epochs:
            yield (
                f"pruning.until_epoch: got {pruning.until_epoch}, but units are first removed after epoch "
                f"{pruning.every_epochs} (pruning.every_epochs); give that or more"
            )
    else:
        if pruning.until_epoch is not None:
            yield "pruning.until_epoch: it is where fine-tuning begins, and pruning.fine_tuning is false; leave it out"
        least, first = pruning.min_lr or MIN_LR, getattr(config.optimizer, "lr", 1.0)  # alrao's is a factor
        if first <= least:
            yield f"optimizer.lr: got {first:g}, but training ends below pruning.min_lr: {least:g}; make that smaller"
        if config.early_stopping is not None:
            yield "early_stopping: it begins with fine-tuning, and pruning.fine_tuning is false; leave it out"


def _pruning_option_problems(config: Config, pruning: UnitPruning) -> Iterator[str]:
    """Check that the pruning method's options are compatible with each other and with the optimizer."""
    asked = isinstance(pruning, methods.scalp | methods.norm | methods.bn_lasso) and pruning.proximal
    if asked and isinstance(pruning, methods.scalp | methods.norm) and pruning.penalty == "l2":
        yield (
            "pruning.proximal: true makes weights exactly 0, but the proximal step of penalty: l2 only scales them; "
            "set it false, or use group_lasso or l1"
        )
    if asked and not isinstance(config.optimizer, Sgd):
        yield (
            f"pruning.proximal: true takes steps as long as the optimizer's, but those of optimizer.name: "
            f"{config.optimizer.name} have another length for each unit or parameter; use sgd, or set it false"
        )
    if isinstance(pruning, methods.norm) and pruning.mix is not None and pruning.penalty != "sparse_group_lasso":
        yield f"pruning.mix: it is for penalty: sparse_group_lasso, not for {pruning.penalty}; leave it out"
    if isinstance(pruning, methods.shrinknets):
        yield from _shrinknets_problems(config, pruning)


def _shrinknets_problems(config: Config, pruning: methods.shrinknets) -> Iterator[str]:
    """Check that the keys belong to the chosen rule, and that only ShrinkNets' own penalty shrinks the switches."""
    if config.optimizer.weight_decay > 0:
        yield (
            f"optimizer.weight_decay: got {config.optimizer.weight_decay:g}, which would shrink the switches of "
            f"pruning.name: shrinknets as well; leave it 0, and set pruning.weight_strength, which spares them"
        )
    for key, value, rule in (
        ("threshold", pruning.threshold, "threshold"),
        ("gamma", pruning.gamma, "sign_variance"),
    ):
        if value is not None and pruning.rule != rule:
            yield f"pruning.{key}: it is for rule: {rule}, not for {pruning.rule}; leave it out"
