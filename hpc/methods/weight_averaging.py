"""Weight averaging in a run (``ema``, ``swa``, Schedule-Free optimizers), and the weights that are evaluated.

Each rank averages its own model after each of its steps. For evaluation, the ranks' averages are combined in the same
way as their models would be without averaging. With a center variable (easgd, downpour), the mean of the workers'
averages is used instead, because the center takes no steps.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import islice
from typing import Any, NamedTuple

from torch import nn

from structlearn.hpc.comm.processes_adapter import RankProcesses
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.config.sections.weight_averaging import Swa
from structlearn.hpc.data.loading.batch_loader import Batch, BatchLoader
from structlearn.hpc.exchange import Exchange
from structlearn.hpc.methods.torch_state import split_state_dict
from structlearn.hpc.task.task import Task
from structlearn.methods.ema import MovingAverage
from structlearn.methods.method import Method, Setting
from structlearn.methods.schedule_free import ScheduleFreeMethod
from structlearn.methods.swa import UniformAverage
from structlearn.schedule_free.average import BATCH_NORM_SAMPLES, ScheduleFreeAverage
from structlearn.torch_utils.averaging_rules import averaged_tensors, real_view
from structlearn.torch_utils.batch_norm_statistics import recompute_batch_norm_statistics
from structlearn.torch_utils.restore_state import preserve_values
from structlearn.training import Training


class RunSwaAverage(UniformAverage):
    """The SWA average of a run. Its start follows from the run's progress, so epochs, batches and ranks may change."""

    due = False
    """Whether the average is evaluated at the end of this epoch; the same on all ranks."""

    def schedule_start(self, wait: int, *, due: bool) -> None:
        """Start after ``wait`` more steps. Discard an average that started too early, because epochs were added."""
        if wait > 0 and self.steps:
            self.restart(0)
        self.wait, self.due = max(wait, 0), due


class RunSwa(Method):
    """The method of the key ``swa``."""

    name = "swa"
    last = True

    def act(self, model: nn.Module, setting: Setting) -> RunSwaAverage:
        """Return an average whose start the run schedules."""
        return RunSwaAverage(model, 0)


class BatchNormInputs(NamedTuple):
    """The batches for BatchNorm's statistics, and the task, which knows how to run the model on them."""

    batches: Iterator[Batch]
    task: Task


def batch_norm_inputs(config: Config, loader: BatchLoader, exchange: Exchange, task: Task) -> BatchNormInputs | None:
    """Return this rank's inputs for recomputing the average's BatchNorm statistics; None if these are averaged.

    They are recomputed for ``swa`` and Schedule-Free optimizers, and for ``ema`` under ``data.grow``, whose average
    remembers smaller images. The inputs are the run's first batches. Image files are read as in evaluation: at full
    size, without zoom or mixing.
    """
    data = config.data
    if isinstance(config.optimizer, ScheduleFreeMethod):
        samples = BATCH_NORM_SAMPLES
    elif config.swa is not None or (
        config.ema is not None and isinstance(data, ImageFolders) and data.grow is not None
    ):
        samples = (config.swa or Swa()).samples
    else:
        return None
    count = -(-samples // (data.batch_size * exchange.num_workers))

    def batches() -> Iterator[Batch]:
        if exchange.is_worker:
            yield from (
                loader.unaugmented_batches(count)
                if isinstance(data, ImageFolders)
                else islice(loader.epoch_batches(0), count)
            )

    return BatchNormInputs(batches(), task)


def find_weight_average(training: Training) -> MovingAverage | ScheduleFreeAverage | None:
    """Return the running average of a run's weights, if it has one."""
    return next((each for each in training.acting if isinstance(each, MovingAverage | ScheduleFreeAverage)), None)


@contextmanager
def use_evaluation_weights(
    training: Training, exchange: Exchange, inputs: BatchNormInputs | None = None, *, local: bool = False
) -> Iterator[None]:
    """Temporarily load the evaluation weights into the model. Collective.

    They are the consensus of the ranks or, if the run has one, the average. On exit each rank gets its own weights
    back, bit for bit.

    Args:
        training: the model and its methods.
        exchange: the distributed strategy, which defines the consensus.
        inputs: the result of :func:`batch_norm_inputs`.
        local: use this rank's own weights, or their average, instead. Not collective.
    """
    average, model = find_weight_average(training), training.model
    if average is None or (isinstance(average, RunSwaAverage) and not average.due):
        if local:
            yield
            return
        with exchange.consensus():
            yield
        return
    with preserve_values(map(real_view, averaged_tensors(model).values())):
        average.answer(model)
        if not local and exchange.comm.size > 1:
            exchange.merge_weight_averages(exchange.rank_local_tensors())
        if inputs is not None:
            ranks = RankProcesses(
                SingleProcess() if local else exchange.comm, "measure the statistics of the mean weights"
            )
            recompute_batch_norm_statistics(
                model, inputs.batches, frozen=average.frozen, total=ranks.total, forward=inputs.task.run_model
            )
        yield


def split_average_state(training: Training, *, replicated: bool) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the average's state as (shared by all ranks, of this rank); both are empty without an average."""
    average = find_weight_average(training)
    if average is None:
        return {}, {}
    state = average.state_dict()
    parameters = split_state_dict(training.model)[0].keys()
    shared = {name: value for name, value in state["values"].items() if replicated and name in parameters}
    per_rank = {name: value for name, value in state["values"].items() if name not in shared}
    return {"average": shared} if replicated else {}, {"average": {**state, "values": per_rank}}


def join_average_state(shared: Mapping[str, Any], per_rank: Mapping[str, Any]) -> dict[str, Any]:
    """Reassemble a rank's average state from the result of :func:`split_average_state`; empty without an average."""
    if "average" not in per_rank:
        return {}
    return {**per_rank["average"], "values": {**shared.get("average", {}), **per_rank["average"]["values"]}}
