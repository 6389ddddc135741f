"""Train the CNN on simulated ranks whose hosts run ahead of their devices. It skips the runs that are done."""

import argparse
import itertools
import sys
from pathlib import Path
from typing import Any, Final, NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[3]))

import torch

from experiments.methods.many_ranks.device_clock import DeviceClock, device_events
from experiments.methods.many_ranks.plan import SLOWDOWN, STEPS, Run
from experiments.methods.many_ranks.run import RESULTS, all_reduce_rate
from experiments.methods.many_ranks.simulation import PACE_S, SimulatedRank, simulate
from experiments.methods.many_ranks.tasks import Splits, load_splits
from experiments.methods.many_ranks.training import train_rank
from structlearn.analysis.resumable_csv import ResumableCsv

TASK: Final = "cnn"
RANKS: Final = 16
DELAY: Final = 0.1


class Host(NamedTuple):
    """How a rank's host and device work together."""

    lead: int
    """The steps that the device's queue holds."""
    bounded: bool
    """Whether the package waits for its events."""
    optimizer_share: float = 0.1
    """The part of a step that follows the event."""


CASES: Final = (
    ("async_mean", Host(0, bounded=False)),
    ("async_mean", Host(1, bounded=True)),
    ("async_mean", Host(1, bounded=True, optimizer_share=0.3)),
    ("async_mean", Host(1, bounded=False)),
    ("gossip", Host(0, bounded=False)),
    ("gossip", Host(1, bounded=True)),
    ("gossip", Host(1, bounded=False)),
)
KEY: Final = ("side", *Host._fields, "seed")
MEASURED: Final = ("test_loss", "test_accuracy", "steps_per_round", "warns")


def train_with_lead(run: Run, splits: Splits, host: Host) -> dict[str, Any]:
    """Return the row of a simulated run."""

    def program(comm: SimulatedRank) -> dict[str, Any]:
        return train_rank(run, splits, PACE_S, comm, DeviceClock(comm.clock, host.lead * PACE_S, host.optimizer_share))

    with device_events(is_bounded=host.bounded):
        return simulate(program, run.ranks, run.delay, limit=SLOWDOWN * (run.steps + 100))[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    rate, splits = all_reduce_rate(TASK, RANKS, STEPS, options.results), load_splits(options.data, TASK)
    rows = ResumableCsv(options.results / "host-lead.csv", (*KEY, *MEASURED), KEY)
    for (side, host), seed in itertools.product(CASES, options.seeds):
        key = {"side": side, **host._asdict(), "seed": seed}
        if rows.has(*key.values()):
            continue
        measured = train_with_lead(Run(TASK, RANKS, rate, side, "simulated", delay=DELAY, seed=seed), splits, host)
        row = key | {name: measured[name] for name in MEASURED}
        rows.append(row)
        print(*(f"{name}={value}" for name, value in row.items()), flush=True)


if __name__ == "__main__":
    main()
