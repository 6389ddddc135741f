"""Weight averaging in a run (``ema``, ``swa``), and the weights that are evaluated.

Each rank averages its own model after each of its steps. For evaluation, the ranks' averages are combined in the same
way as their models would be without averaging. With a center variable (easgd, downpour), the mean of the workers'
averages is used instead, because the center takes no steps.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import islice
from typing import Any

from torch import Tensor, nn

from structlearn.hpc.comm.alone import Alone
from structlearn.hpc.comm.flat import copy_all
from structlearn.hpc.comm.ranks import Ranks
from structlearn.hpc.config.images import ImageFolders
from structlearn.hpc.config.root import Config, Swa
from structlearn.hpc.data.batches import Batches
from structlearn.hpc.exchange import Exchange
from structlearn.hpc.methods.state import split
from structlearn.methods.ema import Average
from structlearn.methods.method import Method, Setting
from structlearn.methods.swa import Mean
from structlearn.structure.averaging import averaged_tensors, real_view
from structlearn.structure.statistics import measure_statistics
from structlearn.training import Training


class RunMean(Mean):
    """The SWA average of a run. Its start follows from the run's progress, so epochs, batches and ranks may change."""

    due = False
    """Whether the average is evaluated at the end of this epoch; the same on all ranks."""

    def expect(self, wait: int, *, due: bool) -> None:
        """Start after ``wait`` more steps. Discard an average that started too early, because epochs were added."""
        if wait > 0 and self.steps:
            self.restart(0)
        self.wait, self.due = max(wait, 0), due


class RunSwa(Method):
    """The method of the key ``swa``."""

    name = "swa"
    last = True

    def act(self, model: nn.Module, setting: Setting) -> RunMean:
        """Return an average whose start the run schedules."""
        return RunMean(model, 0)


def for_statistics(config: Config, feed: Batches, exchange: Exchange) -> Iterator[Tensor] | None:
    """Return this rank's inputs for recomputing the average's BatchNorm statistics; None if these are averaged.

    They are recomputed for ``swa``, and for ``ema`` under ``data.grow``, whose average remembers smaller images. The
    inputs are the run's first batches. Image files are read as in evaluation: at full size, without zoom or mixing.
    """
    data = config.data
    if config.swa is None and (config.ema is None or not isinstance(data, ImageFolders) or data.grow is None):
        return None
    count = -(-(config.swa or Swa()).samples // (data.batch_size * exchange.workers))

    def inputs() -> Iterator[Tensor]:
        if exchange.trains:
            batches = feed.unaugmented(count) if isinstance(data, ImageFolders) else islice(feed.epoch(0), count)
            yield from (each for each, _ in batches)

    return inputs()


def average_of(training: Training) -> Average | None:
    """Return the running average of a run's weights, if it has one."""
    return next((each for each in training.acting if isinstance(each, Average)), None)


@contextmanager
def result(
    training: Training, exchange: Exchange, inputs: Iterable[Tensor] | None = None, *, own: bool = False
) -> Iterator[None]:
    """Temporarily load the evaluation weights into the model. Collective.

    They are the consensus of the ranks or, with ``ema`` or ``swa``, the average. On exit each rank gets its own weights
    back, bit for bit.

    Args:
        training: the model and its methods.
        exchange: the distributed strategy, which defines the consensus.
        inputs: the result of :func:`batch_norm_inputs`.
        local: use this rank's own weights, or their average, instead. Not collective.
    """
    average, model = average_of(training), training.model
    if average is None or (isinstance(average, RunMean) and not average.due):
        if own:
            yield
            return
        with exchange.consensus():
            yield
        return
    values = [real_view(each) for each in averaged_tensors(model).values()]
    before = [value.clone() for value in values]
    try:
        average.answer(model)
        if not own and exchange.comm.size > 1:
            exchange.unite(exchange.differing())
        if inputs is not None:
            ranks = Ranks(Alone() if own else exchange.comm, "measure the statistics of the mean weights")
            measure_statistics(model, inputs, frozen=average.frozen, total=ranks.total)
        yield
    finally:
        copy_all(values, before)


def pack(training: Training, *, replicated: bool) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the average's state as (shared by all ranks, of this rank); both are empty without an average."""
    average = average_of(training)
    if average is None:
        return {}, {}
    state = average.state_dict()
    parameters = split(training.model)[0].keys()
    shared = {name: value for name, value in state["values"].items() if replicated and name in parameters}
    own = {name: value for name, value in state["values"].items() if name not in shared}
    return {"average": shared} if replicated else {}, {"average": {**state, "values": own}}


def packed(shared: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Reassemble a rank's average state from the result of :func:`split_average_state`; empty without an average."""
    if "average" not in own:
        return {}
    return {**own["average"], "values": {**shared.get("average", {}), **own["average"]["values"]}}
