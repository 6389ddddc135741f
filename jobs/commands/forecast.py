"""``structlearn forecast``: predict the throughput of the exchanges, and which of them ``auto`` would choose.

The model size and the step time may come from a run's record.
"""

import json
import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import pairwise
from pathlib import Path
from statistics import NormalDist, median
from typing import Any, Final

from structlearn.arguments.exchange_labels import respell_exchanges
from structlearn.hpc.config.exchange_choice.candidates import BALANCE_ADVICE, MAX_COST, MAX_ROUND_STEPS, MIN_SLOWDOWN
from structlearn.hpc.config.exchange_choice.throughput_model import Link, Workload, push_rate
from structlearn.hpc.config.yaml_io import parse_yaml
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.run_folder import RECORD_FILE
from structlearn.hpc.runtime.console import format_count, print_line
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.forecast.recommendation import (
    CAUTION,
    COMPRESSIONS,
    DEFAULT_RANK_COUNTS,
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
_ALLOWED_RANGES: Final[dict[str, tuple[float, float]]] = {
    "latency_us": (0, 10**7), "bandwidth_gb": (0.0001, 10**4), "ranks_per_node": (1, 4096), "ranks": (2, 2**20),
    "parameters": (1, 10**13), "step_ms": (0.001, 10**8), "spread": (0, MAX_SPREAD), "slowest": (1, 1000),
    "layers": (1, 10**6), "tau": (1, 10**5), "bucket_mb": (0.001, 10**6), "accumulate": (1, 10**6),
}  # fmt: skip
_INTERNAL_FIELDS: Final = ("without_nccl", "rank_times", "balance", "payload", "delay")
"""The fields of a workload that the JSON leaves out. No option sets them."""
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
    given: Mapping[str, Any] | None = None
    """The options of the exchanges that were given."""

    def workload(self, name: str) -> Workload:
        """Return the workload behind a strategy's column."""
        return workload_of(name, self.work, self.given)

    @property
    def exchanges(self) -> dict[str, dict[str, Any]]:
        """The options behind each strategy's column."""
        sync, persyn, gossip, async_mean = map(self.workload, ("sync", "persyn", "gossip", "async_mean"))
        return {
            "sync": {"compress": sync.compress},
            "persyn": {"tau": persyn.tau, "compress": persyn.compress},
            "gossip": {"rho": float(f"{1 / gossip.tau:.3g}"), "compress": gossip.compress},
            "async_mean": {"compress": async_mean.compress},
        }

    @property
    def title(self) -> str:
        """The assumptions, in three lines."""
        work, link = self.work, self.link
        allreduces = format_count(self.workload("sync").allreduces_per_step, "all-reduce")
        exchanges = "; ".join(
            f"{respell_exchanges(name)}: " + ", ".join(f"{key} {value}" for key, value in options.items())
            for name, options in self.exchanges.items()
        )
        return (
            f"{describe_workload(work)}\n"
            f"latency {1e6 * link.latency_s:g} us, {link.bandwidth / 1e9:.3g} GB/s for each rank; "
            f"sync: {allreduces} a step, through {'NCCL' if work.uses_nccl else 'MPI'}\n{exchanges}"
        )


def make_forecast(
    run: Path | None,
    options: Mapping[str, float | None],
    ranks: Sequence[int],
    *,
    gpu: bool,
    compress: str | None = None,
) -> Forecast:
    """Compute the forecast for the given command-line options.

    Args:
        run: the folder or record of a run, which supplies the values missing from `options`.
        options: the numeric options by name; None for those not given.
        ranks: the rank counts to predict; empty: 8 to 4,096.
        gpu: whether training runs on GPUs.
        compress: the compression of the strategies that have it; None: their defaults.

    Raises:
        ConfigError: a number is missing or out of range, or the run has no record.
    """
    given: dict[str, Any] = {name: value for name, value in options.items() if value is not None}
    for name, value in [*given.items(), *(("ranks", each) for each in ranks)]:
        low, high = _ALLOWED_RANGES[name]
        if not low <= value <= high:
            raise ConfigError(f"--{name.replace('_', '-')}: got {value}; give a number from {low:,} to {high:,}")
    if compress is not None and compress not in COMPRESSIONS:
        raise ConfigError(f"--compress: got {compress}; give one of {', '.join(COMPRESSIONS)}")
    if not {"latency_us", "bandwidth_gb"} <= given.keys():
        raise ConfigError("--latency-us and --bandwidth-gb: give both; structlearn doctor --test-job measures them")
    if run is None and not {"parameters", "step_ms"} <= given.keys():
        raise ConfigError("--parameters and --step-ms: give both, or the folder of a run, whose record has them")
    link = Link(given.pop("latency_us") / 1e6, given.pop("bandwidth_gb") * 1e9 / given.pop("ranks_per_node", 1))
    if "step_ms" in given:
        given["step_s"] = given.pop("step_ms") / 1e3
    if compress is not None:
        given["compress"] = compress
    of_exchanges: dict[str, Any] = {name: given.pop(name) for name in ("tau", "compress") if name in given}
    work = Workload(**(read_workload(run) if run else {}) | given, gpu=gpu)
    rows = compare_exchanges(work, link, sorted(set(ranks or DEFAULT_RANK_COUNTS)), of_exchanges)
    persyn = workload_of("persyn", work, of_exchanges)  # the JSON's `work` has the defaults filled in
    work = replace(work, tau=persyn.tau, compress=compress or persyn.compress, bucket_mb=work.largest_message_mb)
    return Forecast(work, link, rows, of_exchanges)


def print_forecast(forecast: Forecast, figure: Path | None, *, as_json: bool) -> None:
    """Print a forecast and the path of its figure."""
    sent = push_rate(forecast.workload("gossip"), forecast.link) * forecast.work.tau
    if as_json:
        words = {
            "answer": describe_recommendation(forecast.rows),
            "auto": describe_auto(forecast.rows),
            "caution": CAUTION,
            "figure": str(figure) if figure else None,
        }
        fields: dict[str, Any] = asdict(forecast) | {"pushes_sent": sent, "exchanges": forecast.exchanges}
        del fields["given"]
        fields["work"] = {key: value for key, value in fields["work"].items() if key not in _INTERNAL_FIELDS}
        print_line(json.dumps(fields | words), sys.stdout)
        return
    lines = [forecast.title, "", "Expected speedup over a single rank:"]
    names = [*map(respell_exchanges, forecast.rows[0].speedup), "auto"]
    lines.append(f"{'ranks':>9}{''.join(f'{name:>12}' for name in names)}")
    for row in forecast.rows:
        cells = "".join(f"{value:12,.1f}" for value in row.speedup.values())
        lines.append(f"{row.ranks:9,}{cells}{row.auto_speedup:12,.1f}   {respell_exchanges(row.auto)}")
    lines += [
        "",
        f"Take {respell_exchanges(describe_auto(forecast.rows))}.",
        f"That is what exchange.name: auto chooses; it aims to add less than {100 * MAX_COST:.0f} % to a step.",
    ]
    if 1 < forecast.work.slowest < MIN_SLOWDOWN:
        lines.append(f"It counts a rank as slow only if that takes at least {MIN_SLOWDOWN} times as long.")
    if any(BALANCE_ADVICE in row.auto_reason for row in forecast.rows):
        lines.append(f"The exchange {BALANCE_ADVICE}; --accumulate shows it.")
    late = [row for row in forecast.rows if row.round_steps > MAX_ROUND_STEPS]
    if late:
        lines.append(
            f"On {late[0].ranks:,} ranks, a round of async_mean takes {late[0].round_steps:,.2f} steps. "
            f"Above {MAX_ROUND_STEPS} steps it learns less, however fast it runs."
        )
    if sent < GOOD_ENOUGH_FRACTION:
        lines.append(f"Gossip sends only {100 * sent:.2g} % of its pushes: a message is in flight for several steps.")
    lines += [CAUTION, f"figure: {figure}" if figure else "--out FILE.png draws it."]
    print_line("\n".join(lines), sys.stdout)


def read_workload(run: Path) -> dict[str, Any]:
    """Return the `Workload` fields in a run's folder or record: parameters, step_s, and possibly spread and accumulate.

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
            stored = record.attrs.get("config", "{}")
        text = stored.decode() if isinstance(stored, bytes) else str(stored)
        config = dict(parse_yaml(text, f"the configuration in {file}"))
        accumulate = int(config.get("accumulate", 1))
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
    if accumulate > 1:
        found["accumulate"] = accumulate
    if len(times) >= _MIN_EPOCHS_FOR_SPREAD:
        deviation = median(abs(b - a) for a, b in pairwise(times)) / NormalDist(sigma=math.sqrt(2)).inv_cdf(0.75)
        found["spread"] = min(MAX_SPREAD, deviation * math.sqrt(median(steps)) / median(times))
    return found
