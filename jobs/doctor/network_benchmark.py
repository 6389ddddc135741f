"""Measure latency and bandwidth between two ranks of the SLURM test job, and recommend an exchange strategy."""

from collections.abc import Mapping, Sequence
from statistics import median
from time import perf_counter
from typing import Any, Final

from structlearn.hpc.config.exchange_choice.throughput_model import Link, Workload
from structlearn.jobs.doctor.machine_checks import Finding
from structlearn.jobs.forecast.recommendation import compare_exchanges, describe_auto, describe_workload

LARGE_MESSAGE_BYTES: Final = 2**24
"""Size of the messages that measure the bandwidth."""
_MEASURE_S: Final = 0.5
_MIN_REPEATS: Final = 3


def measure_link(world: Any, last: int = 1) -> dict[str, float]:
    """Measure the fields of the `Link` between the ranks 0 and `last` of an mpi4py communicator, which both call it.

    Both ranks send at the same time, as in an all-reduce. The calls block; the test job's alarm is their timeout.
    """
    other = last - world.rank
    return {
        "latency_s": _time_sendrecv(world, other, 1),
        "bandwidth": LARGE_MESSAGE_BYTES / _time_sendrecv(world, other, LARGE_MESSAGE_BYTES),
    }


def _time_sendrecv(world: Any, other: int, size: int) -> float:
    """Return the median time in seconds to swap `size` bytes. The first byte tells the peer whether to continue."""
    out, into = bytearray(b"\1") * size, bytearray(b"\1") * size
    world.Sendrecv(out, other, recvbuf=into, source=other)  # the first message of a size may set up a connection
    times: list[float] = []
    until = perf_counter() + _MEASURE_S
    while out[0] and into[0]:
        out[0] = len(times) + 1 < _MIN_REPEATS or perf_counter() < until
        began = perf_counter()
        world.Sendrecv(out, other, recvbuf=into, source=other)
        times.append(perf_counter() - began)
    return median(times)


def network_findings(reports: Sequence[Mapping[str, Any]], remedy: str) -> list[Finding]:
    """Return the findings for the reports of both ranks; an empty list if they did not reach the measurement.

    Args:
        reports: what each rank printed. Its `link` is None while the measurement is in progress.
        remedy: the advice to give if messages do not arrive.
    """
    if any("link" not in task for task in reports):
        return []
    if not all(task["link"] for task in reports):
        return [
            Finding(
                "network",
                "warn",
                f"not measured: messages of {LARGE_MESSAGE_BYTES >> 20} MiB did not come through",
                remedy,
            )
        ]
    one, other = (task["node"] for task in reports)
    link, work = Link(**reports[0]["link"]), Workload(gpu=all(task.get("devices") for task in reports))
    latency, bandwidth = f"{1e6 * link.latency_s:.1f}", f"{link.bandwidth / 1e9:.3g}"
    where = f"on {one} (not measured between nodes)" if one == other else f"between {one} and {other}"
    recommendation = describe_auto(compare_exchanges(work, link))
    message = f"for example with {describe_workload(work)}: {recommendation}; throughput is not accuracy"
    command = f"structlearn forecast RUN_DIR --latency-us {latency} --bandwidth-gb {bandwidth}{' --gpu' * work.gpu}"
    return [
        Finding("network", "ok", f"latency {latency} us, bandwidth {bandwidth} GB/s each way {where}"),
        Finding("exchange", "ok", message, f"for your model: {command} --out forecast.png"),
    ]
