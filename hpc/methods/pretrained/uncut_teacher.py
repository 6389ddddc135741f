"""Make the ranks' consensus model their teacher, right before the first cut."""

from structlearn.budget import StepPruner
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.data import BatchLoader
from structlearn.hpc.exchange import Exchange
from structlearn.hpc.methods.weight_averaging import batch_norm_inputs, find_weight_average, use_evaluation_weights
from structlearn.hpc.task.task import Task
from structlearn.schedule_free import ScheduleFreeAverage
from structlearn.training import Training
from structlearn.training.uncut_teacher import waiting_for_teacher


def copy_teacher_if_due(
    config: Config, training: Training, loader: BatchLoader, exchange: Exchange, task: Task
) -> None:
    """Do as the function of this name in :mod:`structlearn.training.uncut_teacher`, for a run's ranks. Collective."""
    if not isinstance(training.pruner, StepPruner):
        return
    if (distillation := waiting_for_teacher(training.regularizers, training.pruner)) is None:
        return
    if isinstance(find_weight_average(training), ScheduleFreeAverage):
        weights = use_evaluation_weights(training, exchange, batch_norm_inputs(config, loader, exchange, task))
    else:
        weights = exchange.consensus()
    with weights:
        distillation.set_teacher(training.model)
