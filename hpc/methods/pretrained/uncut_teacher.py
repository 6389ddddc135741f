"""Make the ranks' consensus model their teacher, right before the first cut."""

from structlearn.budget import StepPruner
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.data import BatchLoader
from structlearn.hpc.exchange import Exchange
from structlearn.hpc.methods.weight_averaging import batch_norm_inputs, find_weight_average, use_evaluation_weights
from structlearn.hpc.task.task import Task
from structlearn.schedule_free import ScheduleFreeAverage
from structlearn.training import Training
from structlearn.training.uncut_teacher import find_self_distillation


def copy_teacher_if_due(
    config: Config, training: Training, loader: BatchLoader, exchange: Exchange, task: Task
) -> None:
    """Do as the function of this name in :mod:`structlearn.training.uncut_teacher`, for a run's ranks. Collective."""
    pruner, distillation = training.pruner, find_self_distillation(training.regularizers)
    if distillation is None or not isinstance(pruner, StepPruner) or pruner.progress.last_cut:
        return
    # If a rank was lost during an earlier try, only some of the others may have their copy.
    if not any(exchange.comm.all_gather(distillation.waits_for_cut, "ask whether the teacher is copied")):
        return
    if isinstance(find_weight_average(training), ScheduleFreeAverage):
        weights = use_evaluation_weights(training, exchange, batch_norm_inputs(config, loader, exchange, task))
    else:
        weights = exchange.consensus()
    with weights:
        if distillation.waits_for_cut:
            distillation.set_teacher(training.model)
