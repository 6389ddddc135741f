"""``structlearn forecast``: predict the throughput of sync, persyn and gossip, and recommend one of them.

The model size and the step time may come from a run's record.
"""

import json
import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path
from statistics import NormalDist, median
from typing import Any, Final

from structlearn.hpc.config.exchange_choice.candidates import MAX_COST
from structlearn.hpc.config.exchange_choice.throughput_model import Link, Workload, push_rate
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.run_folder import RECORD_FILE
from structlearn.hpc.runtime.console import format_count, print_line
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.forecast.recommendation import (
    CAUTION,
    COMPRESSIONS,
    DEFAULT_RANK_COUNTS,
    EXCHANGES,
    GOOD_ENOUGH_FRACTION,
    ForecastRow,
    compare_exchanges,
    describe_auto,
    describe_recommendation,
    describe_workload,
    workload_of,
)

MAX_SPREAD: Final = 0.5
"""Largest relative spread of step times that a normal distribution can represent."""
MAX_GOSSIP_RANKS: Final = 4
"""On more ranks, gossip learns clearly less than `async_mean` (experiments/methods/many_ranks)."""
_ALLOWED_RANGES: Final[dict[str, tuple[float, float]]] = {
    "latency_us": (0, 10**7), "bandwidth_gb": (0.0001, 10**4), "ranks_per_node": (1, 4096), "ranks": (2, 2**20),
    "parameters": (1, 10**13), "step_ms": (0.001, 10**8), "spread": (0, MAX_SPREAD), "slowest": (1, 1000),
    "layers": (1, 10**6), "tau": (1, 10**5), "bucket_mb": (0.001, 10**6),
}  # fmt: skip
_PHASES: Final = ("data", "forward", "backward", "optimizer")
_MIN_EPOCHS_FOR_SPREAD: Final = 5
"""Minimum number of epochs for estimating the spread."""
_ADVICE: Final = "give the folder of a run that has trained an epoch, or --parameters and --step-ms in its place"


@dataclass(frozen=True)
class Forecast:
    """The rows of a forecast, and the assumptions behind them."""

    work: Workload
    link: Link
    rows: list[ForecastRow]

    @property
    def title(self) -> str:
        """The assumptions, in two lines."""
        work, link = self.work, self.link
        compressed = f"; {' and '.join(COMPRESSIONS[work.compress])}: compress {work.compress}"
        return (
            f"{describe_workload(work)}\n"
            f"latency {1e6 * link.latency_s:g} us, {link.bandwidth / 1e9:.3g} GB/s for each rank; "
            f"sync: {format_count(workload_of('sync', work).allreduces_per_step, 'all-reduce')} a step, "
            f"persyn: tau {work.tau}, gossip: rho {1 / work.tau:.3g}{compressed * (work.compress != 'none')}"
        )


def make_forecast(
    run: Path | None, options: Mapping[str, float | None], ranks: Sequence[int], *, gpu: bool, compress: str = "none"
) -> Forecast:
    """Compute the forecast for the given command-line options.

    Args:
        run: the folder or record of a run, which supplies the values missing from `options`.
        options: the numeric options by name; None for those not given.
        ranks: the rank counts to predict; empty: 8 to 4,096.
        gpu: whether training runs on GPUs.
        compress: the compression of the strategies that have it.

    Raises:
        ConfigError: a number is missing or out of range, or the run has no record.
    """
    given: dict[str, Any] = {name: value for name, value in options.items() if value is not None}
    for name, value in [*given.items(), *(("ranks", each) for each in ranks)]:
        low, high = _ALLOWED_RANGES[name]
        if not low <= value <= high:
            raise ConfigError(f"--{name.replace('_', '-')}: got {value}; give a number from {low:,} to {high:,}")
    if compress not in COMPRESSIONS:
        raise ConfigError(f"--compress: got {compress}; give one of {', '.join(COMPRESSIONS)}")
    if not {"latency_us", "bandwidth_gb"} <= given.keys():
        raise ConfigError("--latency-us and --bandwidth-gb: give both; structlearn doctor --test-job measures them")
    if run is None and not {"parameters", "step_ms"} <= given.keys():
        raise ConfigError("--parameters and --step-ms: give both, or the folder of a run, whose record has them")
    link = Link(given.pop("latency_us") / 1e6, given.pop("bandwidth_gb") * 1e9 / given.pop("ranks_per_node", 1))
    if "step_ms" in given:
        given["step_s"] = given.pop("step_ms") / 1e3
    work = Workload(**(read_workload(run) if run else {}) | given, gpu=gpu, compress=compress)
    return Forecast(work, link, compare_exchanges(work, link, sorted(set(ranks or DEFAULT_RANK_COUNTS))))


def print_forecast(forecast: Forecast, figure: Path | None, *, as_json: bool) -> None:
    """Print a forecast and the path of its figure."""
    sent = push_rate(workload_of("gossip", forecast.work), forecast.link) * forecast.work.tau
    if as_json:
        words = {
            "answer": describe_recommendation(forecast.rows),
            "auto": describe_auto(forecast.rows),
            "caution": CAUTION,
            "figure": str(figure) if figure else None,
        }
        print_line(json.dumps(asdict(forecast) | {"pushes_sent": sent} | words), sys.stdout)
        return
    lines = [forecast.title, "", "Expected speedup over a single rank:"]
    lines.append(f"{'ranks':>9}{''.join(f'{name:>12}' for name in EXCHANGES)}{'auto':>12}")
    for row in forecast.rows:
        cells = "".join(f"{value:12,.1f}" for value in row.speedup.values())
        lines.append(f"{row.ranks:9,}{cells}{row.auto_speedup:12,.1f}   {row.auto}")
    lines += [
        "",
        f"Take {describe_auto(forecast.rows)}.",
        f"That is what exchange.name: auto chooses; it aims to add less than {100 * MAX_COST:.0f} % to a step.",
    ]
    if any(row.auto.startswith("gossip") and row.ranks > MAX_GOSSIP_RANKS for row in forecast.rows):
        lines.append(
            f"On more than {MAX_GOSSIP_RANKS} ranks, try async_mean in place of gossip, unless an all-reduce takes "
            f"over two steps. It learns more from each sample, and is not forecast here."
        )
    if sent < GOOD_ENOUGH_FRACTION:
        lines.append(f"Gossip sends only {100 * sent:.2g} % of its pushes: a message is in flight for several steps.")
    lines += [CAUTION, f"figure: {figure}" if figure else "--out FILE.png draws it."]
    print_line("\n".join(lines), sys.stdout)


def read_workload(run: Path) -> dict[str, Any]:
    """Return the `Workload` fields that a run's folder or record provides: parameters, step_s, and possibly spread.

    Only epochs with the final model size are used, except the first of them, which is warm-up. A record has no times of
    single steps, so their spread is inferred from the differences between consecutive epochs. Medians keep epochs that
    were resumed halfway from distorting the result.

    Raises:
        ConfigError: there is no record with a completed epoch.
    """
    file = run / RECORD_FILE if run.is_dir() else run
    if not file.is_file():
        raise ConfigError(f"{file}: no such file; {_ADVICE}")
    try:
        with open_unlocked(file) as record:
            sizes, ends = (record["epochs"][name][()].tolist() for name in ("parameters", "step"))
            seconds = map(sum, zip(*(record["profile"][name][()].tolist() for name in _PHASES), strict=True))
        epochs = [
            (end - start, took / (end - start))
            for size, (start, end), took in zip(sizes, pairwise([0, *ends]), seconds, strict=False)
            if size == sizes[-1] and end > start and 0 < took < math.inf
        ]
    except (OSError, RuntimeError, KeyError, ValueError, TypeError) as error:  # h5py's errors for a damaged file
        raise ConfigError(f"{file}: not the record of a run ({' '.join(str(error).split())}); {_ADVICE}") from None
    if not epochs:
        raise ConfigError(f"{file}: no epoch has finished; {_ADVICE}")
    steps, times = zip(*epochs[1:] or epochs, strict=True)
    found = {"parameters": sizes[-1], "step_s": median(times)}
    if len(times) >= _MIN_EPOCHS_FOR_SPREAD:
        deviation = median(abs(b - a) for a, b in pairwise(times)) / NormalDist(sigma=math.sqrt(2)).inv_cdf(0.75)
        found["spread"] = min(MAX_SPREAD, deviation * math.sqrt(median(steps)) / median(times))
    return found
