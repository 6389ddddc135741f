"""Measure latency and bandwidth between the two ranks of the SLURM test job, and recommend an exchange strategy."""

from collections.abc import Mapping, Sequence
from statistics import median
from time import perf_counter
from typing import Any, Final

from structlearn.jobs.doctor.machine import Finding
from structlearn.jobs.forecast.choice import answer, compared, described
from structlearn.jobs.forecast.model import Link, Work

LARGE: Final = 2**24
"""Size of the messages that measure the bandwidth."""
_SECONDS: Final = 0.5
_LEAST: Final = 3


def measured(world: Any) -> dict[str, float]:
    """Measure the fields of the `Link` between the two ranks of an mpi4py communicator. Collective.

    Both ranks send at the same time, as in an all-reduce. The calls block; the test job's alarm is their timeout.
    """
    return {"latency_s": _swap(world, 1), "bandwidth": LARGE / _swap(world, LARGE)}


def _swap(world: Any, size: int) -> float:
    """Return the median time in seconds to swap `size` bytes. The first byte tells the peer whether to continue."""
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
    """Return the findings for the reports of both ranks; an empty list if they did not reach the measurement.

    Args:
        reports: what each rank printed. Its `link` is None while the measurement is in progress.
        remedy: the advice to give if messages do not arrive.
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
