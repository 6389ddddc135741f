"""Time and peak memory to load a csv file as a data set, against ``pandas.read_csv`` alone.

    python -m benchmarks.training.tables [--rounds 3]

Our side is all that a rank does before it trains: it reads the file, finds what the columns hold, splits the rows, and
takes medians, means and deviations. Each measurement is a forked process that has its libraries loaded. Time is that of
the CPU; memory is what the process holds at most beyond what it began with.
"""

import multiprocessing
import re
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from benchmarks.measure import format_median, format_ratio, interleave, make_parser, pin_to_one_core, publish_table
from structlearn.hpc import data
from structlearn.hpc.config.sections.data import Tabular

TABLES = (
    (100_000, 20, "decimals"),
    (1_000_000, 20, "decimals"),
    (60_000, 785, "pixels"),
    (4_000, 5_000, "decimals"),
    (1_000_000, 20, "mixed"),
)
"""Rows, columns, and what these hold. mixed: also a date, two columns of categories, and missing cells in four."""


def write(path: Path, rows: int, columns: int, kind: str) -> None:
    """Write a table whose last column has ten classes. A twentieth of the rows are drawn, and repeated."""
    chance, drawn = np.random.default_rng(0), rows // 20
    shape = (drawn, columns - 1)
    values = chance.integers(256, size=shape) if kind == "pixels" else chance.normal(size=shape).round(6)
    frame = pd.DataFrame(values).add_prefix("x")
    if kind == "mixed":
        frame["x0"] = np.datetime64("2020-01-01") + chance.integers(2000, size=drawn)
        for name in ("x1", "x2"):
            frame[name] = chance.choice(["north", "east", "south", "west"], drawn)
        for name in ("x2", "x3", "x4", "x5"):
            frame[name] = frame[name].mask(chance.random(drawn) < 0.1)
    header, body = frame.assign(y=chance.integers(10, size=drawn)).to_csv(index=False).split("\n", 1)
    with path.open("w") as file:
        file.writelines([header, "\n", *[body] * 20])


def ours(path: Path) -> None:
    data.load_dataset(Tabular(root=str(path)), 0)


def megabytes(key: str) -> float:
    return int(re.findall(rf"{key}:\s*(\d+)", Path("/proc/self/status").read_text())[0]) / 1024


def measured(read: Callable[[Path], object], path: Path) -> tuple[float, float]:
    """Return the seconds and MiB that it takes to read a file."""
    read(path.with_name("small.csv"))  # the libraries' code counts as memory when it first runs
    held, start = megabytes("VmRSS"), time.process_time()
    read(path)
    return time.process_time() - start, megabytes("VmHWM") - held


def forked(function: Callable[..., Any], *arguments: object) -> Any:
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        return pool.submit(function, *arguments).result(timeout=300)


def side(read: Callable[[Path], object], path: Path, peaks: list[float]) -> float:
    seconds, peak = forked(measured, read, path)
    peaks.append(peak)
    return float(seconds)


def main() -> None:
    rounds = make_parser(__doc__, 3).parse_args().rounds
    pin_to_one_core()
    lines = ["| table | ours, s | pandas, s | ratio | ours, MiB | pandas, MiB | ratio |", "|---" * 7 + "|"]
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "table.csv"
        write(path.with_name("small.csv"), 400, 20, "mixed")
        for rows, columns, kind in TABLES:
            forked(write, path, rows, columns, kind)
            readers: dict[str, Callable[[Path], object]] = {"ours": ours, "pandas": pd.read_csv}
            peaks: dict[str, list[float]] = {name: [] for name in readers}
            found = interleave({name: partial(side, read, path, peaks[name]) for name, read in readers.items()}, rounds)
            here, there = map(statistics.median, peaks.values())
            memory_ratio = f"{here / there:.2f}" if there else ""  # a small table fits into what the process holds
            lines.append(
                f"| {rows:,} x {columns:,}, {kind} | {format_median(found['ours'])} | "
                f"{format_median(found['pandas'])} | "
                f"{format_ratio(found['ours'], found['pandas'])} | {here:.0f} | {there:.0f} | {memory_ratio} |"
            )
    publish_table("tables", "A csv file as a data set against pandas alone: median [quartiles]", lines)


if __name__ == "__main__":
    main()
