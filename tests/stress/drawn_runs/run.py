"""Train drawn combinations of options, use each model again, and print how the draws have ended.

    python tests/stress/drawn_runs/run.py 0-999 --results runs/drawn_runs
    mpiexec -n 2 python tests/stress/drawn_runs/run.py 0-199 --results runs/drawn_runs
    python tests/stress/drawn_runs/run.py 17 --show

With --results, the same command resumes. The exit code is 1 after a traceback or a failed check.
"""

import argparse
import gc
import io
import json
import os
import re
import shutil
import sys
import tempfile
from collections import Counter, defaultdict
from contextlib import chdir, nullcontext, redirect_stderr
from pathlib import Path
from typing import Any

import torch
import yaml

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.startup.process_setup import freeze_objects
from tests.stress.study_histories.run import parse_seeds, read_results
from tests.support.drawn_inputs import write_files
from tests.support.drawn_outcomes import KINDS, REFUSED_LATE, TRACEBACK, try_case
from tests.support.drawn_runs import draw_case

DEADLINE_S = 600.0
Result = dict[str, Any]


def cpu_seconds() -> float:
    """Return the CPU time of this process and of the compilers that it has started."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def try_seed(seed: int, comm: Communicator, *, show: bool) -> Result:
    """Train and check a seed's case. Collective."""
    began, case = cpu_seconds(), draw_case(seed, comm.size)
    if show and comm.rank == 0:
        print(yaml.safe_dump(case.keys), flush=True)
    with nullcontext() if show else redirect_stderr(io.StringIO()):
        outcome, failures = try_case(case, Path(f"seed-{seed}"), comm)
    if case.keys["compute"].get("compile"):
        torch.compiler.reset()  # torch stops compiling a function that it has seen in several forms
    gc.collect()
    freeze_objects()  # later collections skip what was imported meanwhile
    return {
        "seed": seed,
        "kind": outcome.kind,
        "error": outcome.error,
        "failures": failures,
        "builtin": case.is_builtin,
        "cpu_s": round(cpu_seconds() - began, 2),
    }


def causes(result: Result) -> list[str]:
    """Return a line for each thing that went wrong in a draw, without the numbers that differ between draws."""
    errors = {f"failed {name}": error for name, error in result["failures"].items()}
    if result["kind"] in {TRACEBACK, REFUSED_LATE}:
        errors[result["kind"] + ", built-in" * result["builtin"]] = result["error"]
    lines = []
    for label, error in errors.items():
        message = re.split(r"(?m)^  File .*\n(?:    .*\n)*", error)[-1]
        lines.append(f"{label}: {re.sub(r'[0-9]+(?:[.][0-9]+)?', 'N', ' '.join(message.split()))[:160]}")
    return lines


def try_seeds(seeds: range, file: Path | None, comm: Communicator, *, show: bool) -> list[Result]:
    """Return the result of each seed. Those that the file has are not tried again, and the others are added."""
    results = read_results(file) if file and comm.rank == 0 else {}
    missing = comm.all_gather([seed for seed in seeds if seed not in results], "share the seeds")[0]
    for seed in missing:
        result = results[seed] = try_seed(seed, comm, show=show)
        # Another rank may still wait inside this run, so only a new start is safe.
        must_abort = comm.size > 1 and result["kind"] == TRACEBACK
        if comm.rank == 0 or must_abort:
            if file:
                with file.open("a") as stream:
                    stream.write(json.dumps(result) + "\n")
            details = [result["error"], *result["failures"].values()] if show else causes(result)
            for text in filter(None, details):
                print(f"seed {seed}: {text}", flush=True)
        if must_abort:
            comm.abort(1)
        comm.barrier("end the draw")
        if comm.rank == 0:
            shutil.rmtree(f"seed-{seed}", ignore_errors=True)
    return [results[seed] for seed in seeds if seed in results]


def print_tally(results: list[Result]) -> None:
    """Print the causes with their seeds, and how many draws have ended in each way."""
    seeds_by_cause = defaultdict(list)
    for result in results:
        for cause in causes(result):
            seeds_by_cause[cause].append(result["seed"])
    for cause, seeds in sorted(seeds_by_cause.items()):
        print(f"{cause}\n    {len(seeds)} (seeds {' '.join(map(str, seeds[:12]))})")
    counts = Counter(result["kind"] for result in results)
    print(
        f"\n{len(results)} draws, of {sum(result['cpu_s'] for result in results) / len(results):.2f} CPU-seconds each"
    )
    for kind in KINDS:
        print(f"{counts[kind]:6} {counts[kind] / len(results):6.1%}  {kind}")
    print(f"{sum(bool(result['failures']) for result in results)} of those that trained fail a check")
    builtin = [result["kind"] for result in results if result["builtin"]]
    if builtin:
        late = builtin.count(REFUSED_LATE)
        print(
            f"{late} of the {len(builtin)} with built-in data and models are {REFUSED_LATE}: {late / len(builtin):.1%}"
        )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seeds", type=parse_seeds, help="a seed, or FIRST-LAST")
    parser.add_argument("--results", type=Path, help="store each result in this folder, and skip the seeds that it has")
    parser.add_argument(
        "--show", action="store_true", help="print each configuration, its messages and its whole errors"
    )
    arguments = parser.parse_args()
    comm = connect_ranks(DEADLINE_S)
    file = arguments.results.resolve() / f"ranks-{comm.size}.jsonl" if arguments.results else None
    with tempfile.TemporaryDirectory() as own_folder, chdir(comm.all_gather(own_folder, "share the folder")[0]):
        if comm.rank == 0:
            write_files()
        results = try_seeds(arguments.seeds, file, comm, show=arguments.show)
    if comm.rank > 0:
        return 0
    print_tally(results)
    return int(any(result["kind"] == TRACEBACK or result["failures"] for result in results))


if __name__ == "__main__":
    sys.exit(main())
