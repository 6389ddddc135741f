"""Play random histories of a study on a simulated cluster, and print those that end wrong.

    python tests/stress/study_histories/run.py 0-999 --processes 2
    python tests/stress/study_histories/run.py 17 --events end_runs:3 cancel_all:0

The exit code is 1 if a sequence fails.
"""

import argparse
import gc
import multiprocessing
import sys
import time
import traceback
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3]))

from tests.support.histories.events import draw_events
from tests.support.histories.sequences import kinds_of_faults, play, replay_command, shrink


def parse_seeds(text: str) -> range:
    """Parse a seed, or a range such as 0-999 with both ends."""
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def try_seed(seed: int, *, with_fresh_folder: bool) -> tuple[dict[str, str], float]:
    """Return the first fault of each kind that a sequence gives, and its CPU seconds."""
    began = time.process_time()
    try:
        faults = play(seed, draw_events(seed), with_fresh_folder=with_fresh_folder).faults
    except Exception as error:  # noqa: BLE001 - the other sequences go on
        faults = [("error", repr(error))]
        traceback.print_exc()
    return dict(reversed(faults)), time.process_time() - began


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
    parser.add_argument("--no-shrink", action="store_true", help="only list the sequences that fail")
    parser.add_argument("--no-fresh", action="store_true", help="compare only with the closed form")
    arguments = parser.parse_args()
    if arguments.events is not None:
        return show(arguments.seeds[0], arguments.events)
    play(0, [])  # imports what the processes need
    gc.freeze()
    gc.set_threshold(50_000)
    trying = partial(try_seed, with_fresh_folder=not arguments.no_fresh)
    seeds_by_kind, cpu_s = defaultdict(list), 0.0
    with ProcessPoolExecutor(arguments.processes, multiprocessing.get_context("fork")) as pool:
        for seed, (faults, seconds) in zip(arguments.seeds, pool.map(trying, arguments.seeds), strict=True):
            cpu_s += seconds
            for kind, description in faults.items():
                seeds_by_kind[kind].append(seed)
                print(f"seed {seed}: {kind}: {' '.join(description.split())[:200]}", flush=True)
    for kind, seeds in seeds_by_kind.items():
        if not arguments.no_shrink and kind != "error":
            seed = min(seeds, key=lambda seed: len(draw_events(seed)))
            print(f"\n=== {kind}: seed {seed}, shrunk", flush=True)
            show(seed, shrink(seed, draw_events(seed), kind))
    for kind, seeds in seeds_by_kind.items():
        print(f"{kind}: {len(seeds)} (seeds {' '.join(map(str, seeds[:12]))})")
    failed = len(set().union(*seeds_by_kind.values()))
    print(f"{failed} of {len(arguments.seeds)} sequences fail; {cpu_s:.0f} CPU-seconds")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
