"""Tune and train all sides. It resumes, and skips what is done."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path

from plan import COLUMNS, Run, missing_runs

from structlearn.analysis.resumable_csv import ResumableCsv
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.jobs.ranks.mpi_launch import find_mpiexec, mpiexec_command

DEADLINE_S = 3600


def open_table(options: argparse.Namespace) -> ResumableCsv:
    return ResumableCsv(options.results / "runs.csv", COLUMNS, Run._fields)


def selected_runs(options: argparse.Namespace) -> list[Run]:
    return [run for run in missing_runs(open_table(options)) if options.steps in {None, run.steps}]


def train_on_these_ranks(options: argparse.Namespace) -> None:
    """Make all missing runs that need as many processes as were started."""
    from training import Text, train

    comm, text = connect_ranks(DEADLINE_S), Text(options.data / "shakespeare.txt")
    while True:
        runs = [run for run in selected_runs(options) if run.processes == comm.size] if comm.rank == 0 else []
        if not (runs := comm.all_gather(runs, "hear the next run")[0]):
            return
        result = train(run := Run(*runs[0]), text, comm)
        if comm.rank == 0:
            open_table(options).append(run._asdict() | result)
            print(run, result, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with shakespeare.txt")
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results")
    parser.add_argument("--steps", type=int, help="only the runs of this length")
    parser.add_argument("--as-rank", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.as_rank:
        train_on_these_ranks(options)
        return
    for processes in sorted({run.processes for run in selected_runs(options)}):
        command = mpiexec_command(find_mpiexec(), processes, [sys.executable, *sys.argv, "--as-rank"])
        subprocess.run(command, check=True, env=os.environ | {"OMP_NUM_THREADS": "1"})


if __name__ == "__main__":
    main()
