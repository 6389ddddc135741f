"""Play random histories of a study on a simulated cluster, and print those that end wrong.

    python tests/stress/study_histories/run.py 0-999 --processes 2 --results runs/study_histories
    python tests/stress/study_histories/run.py 17 --events end_runs:3 cancel_all:0

With --results, the same command resumes. The exit code is 1 if a sequence fails.
"""

import argparse
import gc
import json
import multiprocessing
import sys
import time
import traceback
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[3]))

from structlearn.hpc.startup.process_setup import freeze_objects
from tests.support.histories.events import draw_events
from tests.support.histories.sequences import kinds_of_faults, play, replay_command, shrink


def parse_seeds(text: str) -> range:
    """Parse a seed, or a range such as 0-999 with both ends."""
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def try_seed(seed: int, checks: dict[str, bool]) -> tuple[dict[str, str], list[str], float]:
    """Return the first fault of each kind that a sequence gives, what has happened in it, and its CPU seconds."""
    began, happened = time.process_time(), []
    try:
        world = play(seed, draw_events(seed), **checks)
        faults, happened = world.faults, sorted(world.happened)
    except Exception as error:  # noqa: BLE001 - the other sequences go on
        faults = [("error", repr(error))]
        traceback.print_exc()
    return dict(reversed(faults)), happened, time.process_time() - began


def read_results(file: Path) -> dict[int, dict[str, Any]]:
    """Return the stored results by seed, and drop a last line that a kill has cut short."""
    file.parent.mkdir(parents=True, exist_ok=True)
    whole, newline, _ = (file.read_bytes() if file.exists() else b"").rpartition(b"\n")
    with file.open("ab") as stream:
        stream.truncate(len(whole + newline))
    return {result["seed"]: result for result in map(json.loads, whole.splitlines())}


def play_seeds(seeds: range, processes: int, folder: Path | None, checks: dict[str, bool]) -> list[dict[str, Any]]:
    """Return the result of each seed. Those that the folder has are not played again, and the others are added."""
    left_out = "-no-fresh" * (not checks["with_fresh_folder"]) + "-no-paper" * (not checks["with_paper"])
    file = folder / f"sequences{left_out}.jsonl" if folder else None
    results = read_results(file) if file else {}
    missing = [seed for seed in seeds if seed not in results]
    if missing:
        play(0, [], with_fresh_folder=False)  # imports what the processes need
    freeze_objects()
    gc.set_threshold(50_000)
    trying = partial(try_seed, checks=checks)
    with ProcessPoolExecutor(processes, multiprocessing.get_context("fork")) as pool:
        for seed, (faults, happened, seconds) in zip(missing, pool.map(trying, missing), strict=True):
            results[seed] = {"seed": seed, "faults": faults, "happened": happened, "cpu_s": round(seconds, 3)}
            if file:
                with file.open("a") as stream:
                    stream.write(json.dumps(results[seed]) + "\n")
            for kind, description in faults.items():
                print(f"seed {seed}: {kind}: {' '.join(description.split())[:200]}", flush=True)
    return [results[seed] for seed in seeds]


def show(seed: int, events: list[str]) -> bool:
    """Print a sequence with all output, and return whether it fails."""
    world = play(seed, events)
    print("\n".join(world.transcript))
    print(f"{', '.join(kinds_of_faults(world)) or 'no fault'}: {replay_command(seed, events)}\n", flush=True)
    return bool(world.faults)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seeds", type=parse_seeds, help="a seed, or FIRST-LAST")
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--events", nargs="*", help="play these after the seed's first file, and print all output")
    parser.add_argument("--results", type=Path, help="store each result in this folder, and skip the seeds that it has")
    parser.add_argument("--no-shrink", action="store_true", help="only list the sequences that fail")
    parser.add_argument("--no-fresh", action="store_true", help="compare only with the closed form")
    parser.add_argument("--no-paper", action="store_true", help="read the rows without `collect` and `paper`")
    arguments = parser.parse_args()
    if arguments.events is not None:
        return show(arguments.seeds[0], arguments.events)
    checks = {"with_fresh_folder": not arguments.no_fresh, "with_paper": not arguments.no_paper}
    results = play_seeds(arguments.seeds, arguments.processes, arguments.results, checks)
    seeds_by_kind, cpu_s = defaultdict(list), sum(result["cpu_s"] for result in results)
    for result in results:
        for kind in result["faults"]:
            seeds_by_kind[kind].append(result["seed"])
    for kind, seeds in seeds_by_kind.items():
        if not arguments.no_shrink and kind != "error":
            seed = min(seeds, key=lambda seed: len(draw_events(seed)))
            print(f"\n=== {kind}: seed {seed}, shrunk", flush=True)
            show(seed, shrink(seed, draw_events(seed), kind))
    for kind, count in sorted(Counter(kind for result in results for kind in result["happened"]).items()):
        print(f"{count / len(results):5.0%} of the sequences: {kind}")
    for kind, seeds in seeds_by_kind.items():
        print(f"{kind}: {len(seeds)} (seeds {' '.join(map(str, seeds[:12]))})")
    failed = len(set().union(*seeds_by_kind.values()))
    print(f"{failed} of {len(arguments.seeds)} sequences fail; {cpu_s:.0f} CPU-seconds")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
