"""Train with the exchanges, on paced MPI ranks or on simulated ones. It skips the runs that are done."""

import argparse
import itertools
import logging
import os
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3]))

from experiments.methods.many_ranks.plan import AUTO_TASK, EXCHANGES, PACES_S, SLOWDOWN, STEPS, Results, Run
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.startup.process_setup import freeze_objects
from structlearn.jobs.ranks.mpi_launch import find_mpiexec, mpiexec_command

RESULTS = Path(__file__).parent / "results"
DEADLINE_S = 900
TIMED_STEPS = 20
"""With slow ranks, real all-reduce runs only this long, to measure the time of its step."""
CASES = {"even": (False, 1.0), "slow": (True, 1.0), "slow_longer": (True, 1.25), "adam_rate": (False, 1.0)}
"""Whether a quarter of the ranks is slow, and the factor on the number of samples."""
ADAM_EXPONENT = 0.25
"""The case adam_rate multiplies the rate by this power of the number of ranks."""


def all_reduce_rate(task: str, ranks: int, steps: int, folder: Path) -> float:
    """Return the tuned rate from a folder of results, or else from the published ones. `auto` chooses its own."""
    if task == AUTO_TASK:
        return 1.0
    best = Results(folder).best_baseline(task, ranks, steps) or Results(RESULTS).best_baseline(task, ranks, steps)
    if best is None:
        sys.exit(f"all-reduce is not tuned for {task} yet; run tune.py --ranks {ranks} --steps {steps}, or give --rate")
    return best.rate


def settings(options: argparse.Namespace) -> list[tuple[str, ...]]:
    """Return the chosen combinations of task, side and case."""
    further = [tuple(text.split(":")) for text in options.also]
    return [*itertools.product(options.tasks, options.sides, options.cases), *further]


def missing_runs(options: argparse.Namespace, ranks: int) -> list[Run]:
    runs, results = [], Results(options.results)
    for seed, (task, side, case) in itertools.product(options.seeds, settings(options)):
        slow, factor = CASES[case]
        rate = options.rate or all_reduce_rate(task, ranks, options.steps, options.results)
        if case == "adam_rate":
            rate = round(rate * ranks**ADAM_EXPONENT, 4)
        run = Run(task, ranks, rate, side, options.mode, round(factor * options.steps), slow, seed=seed)
        if options.mode == "simulated":
            run = run._replace(delay=options.delay)
        if options.options and side != "all_reduce":
            run = run._replace(side=f"{side} {options.options}")
        if side == "all_reduce" and slow:
            run = run._replace(steps=TIMED_STEPS, seed=0)
        if run not in runs and not results.find(**run._asdict()):
            runs.append(run)
    return runs


def run_simulated(options: argparse.Namespace, ranks: int) -> None:
    from experiments.methods.many_ranks.simulation import PACE_S, simulate
    from experiments.methods.many_ranks.tasks import load_splits
    from experiments.methods.many_ranks.training import train_rank

    for run in missing_runs(options, ranks):
        program, start = partial(train_rank, run, load_splits(options.data, run.task), PACE_S), time.process_time()
        rows = simulate(program, ranks, run.delay, limit=2 * (run.steps + 100) * (SLOWDOWN + run.delay))
        Results(options.results).add(run, rows[0] | {"cpu_s": time.process_time() - start})


def run_as_rank(options: argparse.Namespace) -> None:
    """Make all missing runs in the same processes, because starting those costs more than a run."""
    from experiments.methods.many_ranks.learner import Learner
    from experiments.methods.many_ranks.tasks import load_splits
    from experiments.methods.many_ranks.training import train_rank

    for task in {task for task, _, _ in settings(options)}:  # a first step imports modules, and would overrun
        learner = Learner(Run(task, 1, 1.0), load_splits(options.data, task), [0])
        learner.backward()
        learner.step(0)
    freeze_objects()  # a full collection of torch's objects takes longer than a step
    comm = connect_ranks(DEADLINE_S)
    runs = missing_runs(options, comm.size) if comm.rank == 0 else []
    for run in map(Run._make, comm.all_gather(runs, "hear the runs")[0]):
        pace_s, start = options.pace_factor * PACES_S[run.task] * run.ranks, time.process_time()
        row = train_rank(run, load_splits(options.data, run.task), pace_s, comm)
        row["cpu_s"] = sum(comm.all_gather(time.process_time() - start, "wait for the scores"))
        if comm.rank == 0:
            Results(options.results).add(run, row)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("mode", choices=["mpi", "simulated"])
    parser.add_argument("--tasks", nargs="+", choices=PACES_S, default=list(PACES_S))
    parser.add_argument("--sides", nargs="+", choices=EXCHANGES, default=["async_mean"])
    parser.add_argument("--ranks", nargs="+", type=int, default=[16])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=["even"], help="slow: every fourth rank is slow")
    combinations = [":".join(names) for names in itertools.product(PACES_S, EXCHANGES, CASES)]
    parser.add_argument(
        "--also", nargs="+", choices=combinations, default=[], metavar="TASK:SIDE:CASE", help="more runs"
    )
    parser.add_argument("--options", help="options of the compared exchanges, such as '{compress: int8}'")
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--rate", type=float, help="another learning rate than all-reduce's; for auto, its lr_scale")
    parser.add_argument("--delay", type=float, default=0.1, help="simulated: the steps that a message takes")
    parser.add_argument("--pace-factor", type=float, default=1.0, help="mpi: lengthens the steps, if many overrun")
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--as-rank", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if min(options.ranks) < 2:
        parser.error(f"--ranks: got {min(options.ranks)}, but an exchange needs 2 or more; tune.py trains one rank")
    os.environ["OMP_NUM_THREADS"] = "1"  # before torch is imported
    logging.getLogger("structlearn").setLevel(logging.WARNING)
    if options.as_rank:
        run_as_rank(options)
        return
    for ranks in options.ranks:
        if options.mode == "simulated":
            run_simulated(options, ranks)
        elif missing_runs(options, ranks):
            subprocess.run(mpiexec_command(find_mpiexec(), ranks, [sys.executable, *sys.argv, "--as-rank"]), check=True)


if __name__ == "__main__":
    main()
