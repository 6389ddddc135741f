"""Latency and bandwidth between the two ranks of the test job: how they are measured, and what follows from them."""

from collections.abc import Mapping, Sequence
from statistics import median
from time import perf_counter
from typing import Any, Final

from structlearn.jobs.doctor.machine import Finding
from structlearn.jobs.forecast.choice import answer, compared, described
from structlearn.jobs.forecast.model import Link, Work

LARGE: Final = 2**24
"""Bytes of the messages that measure the bandwidth."""
_SECONDS: Final = 0.5
_LEAST: Final = 3


def measured(world: Any) -> dict[str, float]:
    """Return the fields of the `Link` between the two ranks of a communicator of mpi4py. Collective.

    Both ranks send at once, as in a mean. The calls block: the test job's alarm is their deadline.
    """
    return {"latency_s": _swap(world, 1), "bandwidth": LARGE / _swap(world, LARGE)}


def _swap(world: Any, size: int) -> float:
    """Return the median seconds in which the ranks swap so many bytes. The first byte says whether to go on."""
    out, into, other = bytearray(b"\1") * size, bytearray(b"\1") * size, 1 - world.rank
    world.Sendrecv(out, other, recvbuf=into, source=other)  # the first message of a size may set up a connection
    times: list[float] = []
    until = perf_counter() + _SECONDS
    while out[0] and into[0]:
        out[0] = len(times) + 1 < _LEAST or perf_counter() < until
        began = perf_counter()
        world.Sendrecv(out, other, recvbuf=into, source=other)
        times.append(perf_counter() - began)
    return median(times)


def findings(up: Sequence[Mapping[str, Any]], remedy: str) -> list[Finding]:
    """Return the findings from what both ranks have printed; none if they have not come so far.

    Args:
        up: what each rank has printed. Its `link` is None from the start of the measurement to its end.
        remedy: what to do if messages do not come through.
    """
    if any("link" not in task for task in up):
        return []
    if not all(task["link"] for task in up):
        return [Finding("network", "warn", f"not measured: messages of {LARGE >> 20} MiB did not come through", remedy)]
    one, other = (task["node"] for task in up)
    link, work = Link(**up[0]["link"]), Work(gpu=all(task.get("devices") for task in up))
    latency, bandwidth = f"{1e6 * link.latency_s:.1f}", f"{link.bandwidth / 1e9:.3g}"
    where = f"on {one} (not measured between nodes)" if one == other else f"between {one} and {other}"
    says = f"for example with {described(work)}: {answer(compared(work, link))}; throughput is not accuracy"
    command = f"structlearn forecast RUN_DIR --latency-us {latency} --bandwidth-gb {bandwidth}{' --gpu' * work.gpu}"
    return [
        Finding("network", "ok", f"latency {latency} us, bandwidth {bandwidth} GB/s each way {where}"),
        Finding("exchange", "ok", says, f"for your network: {command} --out forecast.png"),
    ]
