"""The time for which a job holds a sweep's lock to decide under halving, by the number of runs.

python -m benchmarks.sweeps.halving
"""

import random
import statistics
import tempfile
import time
from pathlib import Path

from benchmarks.measure import publish_table
from structlearn.hpc.startup.process_setup import freeze_objects
from structlearn.jobs.sweep.file.halving_rule import MAX_TRIALS, Halving
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.planning.run_queue import RunQueue
from structlearn.jobs.sweep.search.halving.promotion import Trial
from structlearn.jobs.sweep.search.halving.state import HalvingState
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

RUN_COUNTS = (100, 1000, 10_000, MAX_TRIALS)


def finished(folder: SweepFolder, count: int) -> None:
    """Write the ladder of a sweep that is over: all rungs are full, so a decision takes longest."""
    draw, names = random.Random(0), [f"{number:012x}" for number in range(count)]
    ladder = HalvingState(folder, Halving(), {name: Trial(name, name, 81) for name in names})
    while due := ladder.decide().due:
        for name, rung in due.items():
            trial = ladder.trials[name]
            trial.epoch, trial.state = rung, "done" if rung == trial.epochs else "paused"
            trial.scores.append((draw.random(), draw.random()))
    with folder.locked():
        ladder.save()


def main() -> None:
    freeze_objects()  # a job has not imported torch, whose objects would slow each garbage collection
    lines = ["| runs | median, ms | range, ms | bytes of the state |", "|---|---|---|---|"]
    for count in RUN_COUNTS:
        with tempfile.TemporaryDirectory() as path:
            finished(folder := SweepFolder(Path(path)), count)
            ladder, times = HalvingState.read(folder), []
            assert ladder is not None
            worst = folder.run_dir(ladder.decide().rungs[0].ranked[-1][0].id)
            del ladder
            for _ in range(7):
                began = time.perf_counter()
                assert not list(RunQueue([worst], "local", "job", Resources())())
                times.append(1000 * (time.perf_counter() - began))
            spread, size = f"{min(times):.0f} to {max(times):.0f}", folder.halving_file.stat().st_size
            lines.append(f"| {count:,} | {statistics.median(times):.0f} | {spread} | {size:,} |")
    publish_table("halving", "Time of a job's decision under halving", lines)


if __name__ == "__main__":
    main()
