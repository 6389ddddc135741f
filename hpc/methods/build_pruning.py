"""Create a run's pruner, and the restructuring that makes its cuts on all ranks."""

from collections.abc import Callable, Iterable
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

from torch.optim import Optimizer

from structlearn.budget import StepPruner
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.checks.pruning_checks import size_target_of
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.run_length import RunLength
from structlearn.hpc.methods.budget_pruning import BudgetPruning
from structlearn.hpc.methods.restructuring import Restructuring
from structlearn.hpc.methods.structured_pruning import StructuredPruning
from structlearn.hpc.run_folder import is_resumable
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.size_target import SizeTarget
from structlearn.methods.unit_pruning import UnitPruning
from structlearn.pruning import Pruner
from structlearn.pruning.cut_forecast import CutForecast
from structlearn.pruning.penalty_pruner import StrengthPruner
from structlearn.training import IncompatibleMethodError, Training
from structlearn.training.uncut_teacher import find_self_distillation


def begin_training(
    config: Config,
    training: Training,
    optimizer: Optimizer,
    samples: Callable[[], Any] | None,
    comm: Communicator,
    notify: Callable[[str], None],
) -> None:
    """Hook the methods into the optimizer, which creates the pruner. Collective.

    `samples` returns typical inputs, the same on all ranks; None: the training's example serves.

    Raises:
        ConfigError: a size cannot be reached. All ranks raise it if one does: each measures its own latency.
    """
    section, target = size_target_of(config.pruning)
    if target is None:
        training.begin(optimizer, samples, cuts=False, warn=notify)
        return
    if target.until_step is not None and is_resumable(Path(config.run_dir)):
        training.setting = replace(training.setting, steps=None)  # the saved schedule holds
    problem = ""
    try:
        training.begin(optimizer, samples, cuts=False, warn=notify)
    except IncompatibleMethodError as error:
        if error.method is not config.pruning:
            raise
        problem = _with_key(section, error)
    if problems := [each for each in comm.all_gather(problem, "ask whether the size can be reached") if each]:
        raise ConfigError(problems[0])
    pruner = training.pruner
    assert isinstance(pruner, StepPruner)
    fits = pruner.schedule.stages == 1 and pruner.limit.limits[0] >= pruner.limit.measure.full
    if comm.all_gather(fits, "ask whether the model is within its budget")[0]:
        pruner.progress.reached = 1  # so the run trains as it would without pruning
        if distillation := find_self_distillation(training.regularizers):
            distillation.remove()


def _with_key(section: str, error: IncompatibleMethodError) -> str:
    """Return the error's message after the key of the option that it begins with, if any."""
    option, _, rest = error.reason.partition(" ")
    if (option := option.rstrip(":")) in {each.name for each in fields(SizeTarget)}:
        return f"{section}.{option}: {'it ' * rest.startswith('is ')}{rest}"
    return f"pruning.name: {error}"


def build_pruning(
    config: Config,
    training: Training,
    length: RunLength,
    samples: Callable[[], Any],
    batches: Callable[[], Iterable[Any]],
) -> Restructuring:
    """Return the restructuring for a run's pruning method.

    `samples` returns typical inputs, and `batches` those of the first training batches; both are the same on all ranks.
    """
    pruner, method = training.pruner, config.pruning
    if isinstance(pruner, StepPruner):
        return BudgetPruning(pruner, training, None if config.steps else length.steps_per_epoch, config.epochs, batches)
    if isinstance(pruner, Pruner) and isinstance(method, UnitPruning):
        example = samples if method.absorb else None
        last = min(length.total_epochs, method.until_epoch or length.total_epochs)
        forecast = CutForecast(pruner, last, prefix="pruning.") if isinstance(pruner, StrengthPruner) else None
        return StructuredPruning(pruner, method.every_epochs, example, training, method.until_epoch, forecast, batches)
    return Restructuring(training)
