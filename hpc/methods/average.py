"""A running average of the weights as the result of a run (``ema``).

Each rank averages its own network, after each of its steps. All ranks are then represented by the same mean of their
averages as, without this method, of their networks. Where a centre would represent them (easgd, downpour), it is the
mean of the averages of the ranks that train: the centre itself makes no steps.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from structlearn.hpc.comm.flat import copy_all
from structlearn.hpc.exchange import Exchange, weights_and_buffers
from structlearn.hpc.exchange.messages.contents import float_buffers
from structlearn.hpc.methods.state import split
from structlearn.methods.ema import Average
from structlearn.training import Training


def average_of(training: Training) -> Average | None:
    """Return the running average of a run's weights, if it has one."""
    return next((each for each in training.acting if isinstance(each, Average)), None)


@contextmanager
def result(training: Training, exchange: Exchange, *, own: bool = False) -> Iterator[None]:
    """Put the network that represents all ranks into the model, inside this context. Collective.

    It is the consensus network or, with ``ema``, the average. On exit each rank gets its own network back, bit for bit.

    Args:
        training: the network and its methods.
        exchange: the strategy, which knows what represents the ranks.
        own: take this rank's own network, or the average of it, instead. Not collective.
    """
    average, model = average_of(training), training.model
    if average is None:
        if own:
            yield
            return
        with exchange.consensus():
            yield
        return
    values = weights_and_buffers(model)
    before = [value.clone() for value in values]
    try:
        average.answer(model)
        different = float_buffers(model) if exchange.replicated else values
        if different and not own and exchange.comm.size > 1:
            exchange.unite(different)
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
