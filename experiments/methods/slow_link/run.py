"""Tune all sides (--tune), or time them over the links. It resumes, and skips what is done."""

import argparse
import csv
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

sys.path.append(str(Path(__file__).resolve().parents[3]))

from collections.abc import Iterator

from plan import AUTO, COLUMNS, SEEDS, SIDES, TASKS, Run, Tuning, UntunedError, next_tuning_run, timed_runs

from experiments._shared.limited_link import on_two_ranks, over_link
from structlearn.analysis.resumable_csv import ResumableCsv
from structlearn.hpc.comm.connect import connect_ranks

DEADLINE_S: Final = 3600
WARM_STEPS: Final = 4
"""Steps of an untimed run of each side, in which its code is loaded."""


def parse_options() -> argparse.Namespace:
    """Return the command line's options."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results")
    parser.add_argument("--tune", action="store_true", help="make the runs of tuning.csv, without a limit on the link")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=list(SIDES))
    parser.add_argument("--exchanges", nargs="+", default=[AUTO], help="those of the side `ours`, in YAML")
    parser.add_argument("--links", nargs="+", type=int, help="in Mbit/s, in place of the task's three")
    parser.add_argument("--seeds", nargs="+", type=int, default=list(SEEDS))
    parser.add_argument("--redo", action="store_true", help="first delete the rows of what the other options select")
    parser.add_argument("--as-rank", nargs=2, metavar=("TASK", "MBIT"), help=argparse.SUPPRESS)
    return parser.parse_args()


def open_table(options: argparse.Namespace, *, tuning: bool) -> ResumableCsv:
    """Return the table of the tuning runs, or of the timed ones."""
    return ResumableCsv(options.results / ("tuning.csv" if tuning else "runs.csv"), COLUMNS, Run._fields)


def delete_selected_rows(options: argparse.Namespace) -> None:
    """Delete the rows that the options select."""

    def is_selected(row: dict[str, str]) -> bool:
        timed = (
            int(row["seed"]) in options.seeds
            and (options.links is None or int(row["mbit"]) in options.links)
            and (row["side"] != "ours" or row["setting"] in options.exchanges)
        )
        return row["task"] in options.tasks and row["side"] in options.sides and (options.tune or timed)

    kept = [row for row in open_table(options, tuning=options.tune) if not is_selected(row)]
    with (options.results / ("tuning.csv" if options.tune else "runs.csv")).open("w", encoding="utf-8") as file:
        csv.writer(file, lineterminator="\n").writerows([COLUMNS, *(row.values() for row in kept)])


def next_run(options: argparse.Namespace, task: str, mbit: int) -> Run | None:
    """Return the first missing run of a task on a link."""
    tuned = list(open_table(options, tuning=True))
    if options.tune:
        return next_tuning_run([task], options.sides, tuned)
    table = open_table(options, tuning=False)
    runs = timed_runs(Tuning(task, tuned), mbit, options.sides, options.exchanges, options.seeds)
    return next((run for run in runs if not table.has(*run)), None)


def work_as_rank(options: argparse.Namespace, task: str, mbit: int) -> None:
    """Make the missing runs of a task on a link, all in the same two processes."""
    comm = connect_ranks(DEADLINE_S)
    import sides
    import torch.distributed as dist

    def missing() -> Iterator[Run]:
        while found := comm.all_gather(next_run(options, task, mbit) if comm.rank == 0 else None, "hear the run")[0]:
            yield Run(*found)

    with tempfile.TemporaryDirectory() as scratch:
        store = comm.all_gather(f"file://{scratch}/store", "agree on a file")[0]
        dist.init_process_group("gloo", store, rank=comm.rank, world_size=comm.size)
        warm = set()
        for run in missing():
            if not options.tune and run.side not in warm:
                sides.train(run._replace(target=0.0), str(options.data), comm, WARM_STEPS)
                warm.add(run.side)
            row = sides.train(run, str(options.data), comm)
            if comm.rank == 0:
                open_table(options, tuning=options.tune).append(row)
                print(*(value for name, value in row.items() if name != "curve"), flush=True)
        dist.destroy_process_group()
        comm.barrier("end")


def main() -> None:
    """Start two ranks for each task and link that has missing runs."""
    options = parse_options()
    if options.as_rank:
        work_as_rank(options, options.as_rank[0], int(options.as_rank[1]))
        return
    if options.redo:
        delete_selected_rows(options)
    for task in options.tasks:
        for mbit in (0,) if options.tune else options.links or TASKS[task].links:
            if next_run(options, task, mbit):
                ranks = on_two_ranks(Path(__file__), *sys.argv[1:], "--as-rank", task, mbit)
                subprocess.run(over_link(ranks, mbit), check=True, timeout=DEADLINE_S)


if __name__ == "__main__":
    try:
        main()
    except UntunedError as error:
        sys.exit(str(error))
