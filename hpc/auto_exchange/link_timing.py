"""Measure the link between the ranks by the all-reduces that training uses."""

from statistics import median
from time import perf_counter
from typing import Final

import torch

from structlearn.hpc.auto_exchange.step_timing import wait_for_device
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.torch_communicator import TorchCommunicator
from structlearn.hpc.config.exchange_choice.throughput_model import Link, allreduce_bytes

LABEL: Final = "measure the link (exchange.name: auto)"
TIME_LIMIT_S: Final = 0.5
"""No further message is sent after this time, once one has been long enough to show the bandwidth."""
_FIRST_BYTES: Final = 2**14
_GENTLE_BYTES: Final = 2**20
"""Messages grow slowly up to this size, so that the one that exhausts a token bucket overshoots it by little."""
_LARGEST_BYTES: Final = {"cpu": 2**23, "cuda": 2**27}
_LONG_S: Final = 0.005
"""A message that takes this long, beyond the latency, shows the bandwidth."""
_REPEATS: Final = 3


def measure_link(comm: Communicator, device: torch.device) -> Link:
    """Return the link between the ranks, the same on all of them. Collective.

    Short messages give the latency. Then messages grow until three in a row are long, or have the largest size, and the
    median of these gives the bandwidth. The earlier ones open TCP's window, and use up the burst that a traffic shaper
    allows. A hiccup of a rank makes only one message long, so it does not count.
    """
    device = device if comm.supports_device(device) else torch.device("cpu")
    largest = _LARGEST_BYTES[device.type]
    values = torch.zeros(largest // 4, device=device)

    def timed(size: float) -> float:
        """Return the longest time of any rank for a mean of this many bytes."""
        wait_for_device(device)
        began = perf_counter()
        comm.start_mean(values[: max(comm.size, int(size) // 4)], LABEL).wait()
        wait_for_device(device)
        return max(1, comm.start_max(round(1e9 * (perf_counter() - began)), LABEL).wait()) / 1e9

    short = [timed(0)]  # the first one sets up connections, and waits for late ranks
    while len(short) < _REPEATS or (len(short) < 3 * _REPEATS and sum(short[1:]) < _LONG_S):
        short.append(timed(0))
    empty_s, elapsed = min(short), sum(short[1:])
    long_s, size, rates = max(_LONG_S, empty_s), float(_FIRST_BYTES), list[float]()
    while len(rates) < _REPEATS and not (rates and elapsed > TIME_LIMIT_S):
        seconds = timed(size)
        elapsed += seconds
        sending_s = max(seconds - empty_s, seconds / 10)
        if sending_s >= long_s or size == largest:
            rates.append(allreduce_bytes(size, comm.size) / sending_s)
            size *= 1.5 * long_s / sending_s
        else:
            rates.clear()
            size *= 1.5 if size < _GENTLE_BYTES and empty_s < _LONG_S / 5 else 4
        size = min(size, largest)
    return Link(empty_s / 2, median(rates), allreduce_s=empty_s)


def measure_detours(comm: Communicator) -> dict[str, Link]:
    """Return the link between the hosts, for the strategies that take it although all-reduces do not. Collective.

    Gossip always goes through MPI and the host. So does compressed local SGD, unless NCCL or gloo carries it.
    """
    cpu = torch.device("cpu")
    if isinstance(comm, TorchCommunicator) and comm.has_channels:
        return {"gossip": measure_link(comm.host, cpu)}
    if comm.device_pointers:
        return dict.fromkeys(("gossip", "persyn"), measure_link(comm, cpu))
    return {}
