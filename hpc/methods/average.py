"""A running average of the weights as the result of a run (``ema``, ``swa``).

Each rank averages its own network, after each of its steps. All ranks are then represented by the same mean of their
averages as, without this method, of their networks. Where a centre would represent them (easgd, downpour), it is the
mean of the averages of the ranks that train: the centre itself makes no steps.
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
    """The mean of a run. Its beginning follows from the run's place, so epochs, batches and ranks may change."""

    due = False
    """Whether the run is evaluated with the mean at the end of this epoch; the same on all ranks."""

    def expect(self, wait: int, *, due: bool) -> None:
        """Begin after so many more steps. A mean that began for fewer epochs than the run has now is given up."""
        if wait > 0 and self.steps:
            self.restart(0)
        self.wait, self.due = max(wait, 0), due


class RunSwa(Method):
    """The method of the key ``swa``."""

    name = "swa"
    last = True

    def act(self, model: nn.Module, setting: Setting) -> RunMean:
        """Return a mean that the run tells when to begin."""
        return RunMean(model, 0)


def for_statistics(config: Config, feed: Batches, exchange: Exchange) -> Iterator[Tensor] | None:
    """Return this rank's inputs on which BatchNorms are measured for the average; None if they are averaged, too.

    They are measured for ``swa``, and for ``ema`` under ``data.grow``, whose average remembers smaller images. The
    inputs are the run's first ones. Image files are read as in evaluation: in full size, and neither zoomed nor mixed.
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
    """Put the network that represents all ranks into the model, inside this context. Collective.

    It is the consensus network or, with ``ema`` or ``swa``, the average. On exit each rank gets its own network
    back, bit for bit.

    Args:
        training: the network and its methods.
        exchange: the strategy, which knows what represents the ranks.
        inputs: the result of :func:`for_statistics`.
        own: take this rank's own network, or the average of it, instead. Not collective.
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
    """Return the state of the average as (what all ranks share, what this rank has); both are empty without one."""
    average = average_of(training)
    if average is None:
        return {}, {}
    state = average.state_dict()
    parameters = split(training.model)[0].keys()
    shared = {name: value for name, value in state["values"].items() if replicated and name in parameters}
    own = {name: value for name, value in state["values"].items() if name not in shared}
    return {"average": shared} if replicated else {}, {"average": {**state, "values": own}}


def packed(shared: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of a rank's average from what :func:`pack` returned; it is empty without one."""
    if "average" not in own:
        return {}
    return {**own["average"], "values": {**shared.get("average", {}), **own["average"]["values"]}}
