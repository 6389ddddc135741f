"""Shared by all benchmarks: interleave two measurements, report medians and quartiles, and write the result."""

import argparse
import json
import os
import platform
import re
import runpy
import statistics
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

import structlearn
from structlearn.hpc.files.hardware_names import processor_name
from structlearn.hpc.startup.process_setup import keep_freed_memory
from structlearn.jobs.ranks.mpi_launch import find_mpiexec, mpiexec_command, rank_environment

RESULTS = Path(__file__).parent / "results"
SIMULATION = Path(__file__).parents[1] / "tests" / "support" / "cuda"
_WAYS = runpy.run_path(str(Path(__file__).parent.parent / "tests" / "support" / "transports.py"))
TRANSPORTS: dict[str, dict[str, str]] = {"shared memory": _WAYS["TRANSPORTS"]["shm"], "TCP": _WAYS["TRANSPORTS"]["tcp"]}
loopback: Callable[[], int] = _WAYS["loopback"]
_CORES = "BENCHMARK_CORES"
_CHECKOUT = Path(structlearn.__file__).resolve().parents[1]
_SOURCE = ("structlearn", "hpc", "jobs", "analysis", "benchmarks", "tests", ":!*/results/*", ":!*.md")
"""Git's pathspecs for the code that a benchmark can run. Some use the clusters and the simulated device of tests/."""


def make_parser(doc: str | None, rounds: int) -> argparse.ArgumentParser:
    """Return a benchmark's parser: ``--rounds``, and ``--help`` with the script's docstring."""
    made = argparse.ArgumentParser(description=doc, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("--rounds", type=int, default=rounds)
    return made


def pin_to_one_core() -> None:
    """Pin this process to one core, with one thread."""
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    torch.set_num_threads(1)
    keep_freed_memory()  # as a rank does; for all sides


def run_on_ranks(
    ranks: int, program: Sequence[str], *, limit_s: float, transport: str = "shared memory", prefix: Sequence[str] = ()
) -> Any:
    """Run a script on MPI ranks with this Python's MPI library, and return the JSON that rank 0 prints last.

    ``prefix`` is a command that starts the launcher, such as ``env NAME=VALUE``.
    """
    cores = {"OMP_NUM_THREADS": "1", _CORES: json.dumps(sorted(os.sched_getaffinity(0)))}
    line = [*prefix, *mpiexec_command(find_mpiexec(), ranks, [sys.executable, *program])]
    env = rank_environment(ranks) | TRANSPORTS[transport] | cores
    done = subprocess.run(line, env=env, stdout=subprocess.PIPE, text=True, check=True, timeout=limit_s)
    return json.loads(done.stdout.splitlines()[-1])


def simulate_cuda() -> None:
    """Give the processes that start from now on the simulated device, unless there is a GPU."""
    if not torch.cuda.is_available():
        library = runpy.run_path(str(SIMULATION / "simulated_cuda" / "build.py"))["build_library"]()
        os.environ.update(SIMULATED_CUDA_LIBRARY=str(library), PYTHONPATH=str(SIMULATION))


def is_rank() -> bool:
    """Return whether this process was started by `run_on_ranks`."""
    return _CORES in os.environ


def pin_rank(rank: int | None) -> None:
    """Give this process the core of a rank, or all cores, whatever core the launcher gave it."""
    cores = json.loads(os.environ[_CORES])
    os.sched_setaffinity(0, {cores[rank % len(cores)]} if rank is not None else cores)
    torch.set_num_threads(1)
    keep_freed_memory()  # as a rank does; for all sides


def steal_seconds() -> float:
    """Return the CPU steal time of this process's core so far: seconds for which the hypervisor took it away."""
    (core,) = os.sched_getaffinity(0)
    line = next(line for line in Path("/proc/stat").read_text().splitlines() if line.startswith(f"cpu{core} "))
    return int(line.split()[8]) / os.sysconf("SC_CLK_TCK")


def interleave(sides: Mapping[str, Callable[[], float]], rounds: int) -> dict[str, list[float]]:
    """Call each side once a round, in turn; each returns its own measure (seconds, say). The order alternates."""
    found: dict[str, list[float]] = {name: [] for name in sides}
    for number in range(rounds):
        names = list(sides) if number % 2 == 0 else list(reversed(sides))
        for name in names:
            found[name].append(sides[name]())
    return found


def format_median(values: Sequence[float], spec: str = ".4g") -> str:
    """Format the median with its quartiles. A single value has none."""
    if len(values) == 1:
        return f"{values[0]:{spec}}"
    low, middle, high = statistics.quantiles(values, n=4)
    return f"{middle:{spec}} [{low:{spec}}, {high:{spec}}]"


def format_ratio(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """Format the median of the per-round ratios with quartiles; noise that is common to a round cancels."""
    return format_median([a / b for a, b in zip(ours, theirs, strict=True)])


def publish_table(name: str, title: str, lines: Sequence[str]) -> None:
    """Print a table with the machine and commit it was measured on, and replace ``results/NAME.md`` with it."""
    text = format_table(title, lines)
    print(text)
    (RESULTS / f"{name}.md").write_text(text, encoding="utf-8")


def publish_section(name: str, title: str, lines: Sequence[str]) -> None:
    """As `publish_table`, for a benchmark with several modes: the file's tables with other titles stay."""
    text = format_table(title, lines)
    print(text)
    file = RESULTS / f"{name}.md"
    stored = re.split(r"\n(?=# )", file.read_text(encoding="utf-8")) if file.exists() else []
    by_title = {section.partition("\n")[0]: section for section in (*stored, text)}
    file.write_text("\n".join(by_title.values()), encoding="utf-8")


def format_table(title: str, lines: Sequence[str]) -> str:
    """Return a table under its title, and the machine and commit it was measured on."""
    gpu = torch.cuda.get_device_name() if torch.cuda.is_available() else "no GPU"
    machine = (
        f"{processor_name()}, {len(os.sched_getaffinity(0))} cores, {torch.get_num_threads()} thread(s), {gpu}; "
        f"torch {torch.__version__}, Python {platform.python_version()}"
    )
    return "\n".join([f"# {title}", "", machine, "", describe_commit(), "", *lines, ""])


def describe_commit(checkout: Path = _CHECKOUT) -> str:
    """Return a sentence that names the commit of the measured package, and says if its source differs from that."""

    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=checkout, text=True, timeout=60).strip()

    unknown = f"Measured on version {structlearn.__version__}, at an unknown commit."
    if not (checkout / ".git").exists():
        return unknown
    try:
        commit = git("log", "-1", "--no-show-signature", "--abbrev=8", "--date=short", "--format=%h (%cd)")
        changes = git("status", "--porcelain", "--untracked-files=all", "--", *_SOURCE)
    except OSError, subprocess.SubprocessError:  # a finished measurement must not be lost for want of git
        return unknown
    if changes:
        return f"Measured on commit {commit}, with uncommitted changes to the source."
    return f"Measured on commit {commit}."
