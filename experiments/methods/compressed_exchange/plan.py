"""The sides of this experiment, and the runs that are still missing."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

SHORT, LONG = 400, 2000
SEEDS: Final = (0, 1, 2)
RATES: Final = (0.0018, 0.0025, 0.0035, 0.005, 0.007, 0.01, 0.014, 0.02, 0.028, 0.04, 0.056, 0.08, 0.11)
SLOW_GOSSIP: Final = "gossip, sign, one slow rank"
NO_OVERLAP: Final = "local SGD, sign, no overlap"
SAME_RATE_AS: Final = {SLOW_GOSSIP: "gossip, sign", NO_OVERLAP: "local SGD, sign"}
GOSSIP: Final = {"name": "gossip", "progress": "inline"}
EXCHANGES: Final[dict[str, dict[str, Any] | None]] = {
    "one rank": None,
    "sync": None,  # one process with the batches of all ranks, which computes the same
    "local SGD, sign": {"name": "persyn", "tau": 1, "compress": "sign"},
    "local SGD, sign, tau 2": {"name": "persyn", "tau": 2, "compress": "sign"},
    NO_OVERLAP: {"name": "persyn", "tau": 1, "compress": "sign", "delay": 0},
    "gossip, sign": GOSSIP | {"rho": 1, "compress": "sign"},
    SLOW_GOSSIP: GOSSIP | {"rho": 1, "compress": "sign"},
    "local SGD, tau 30": {"name": "persyn", "tau": 30},
    "gossip, rho 1/30": GOSSIP | {"rho": 1 / 30},
    "local SGD, tau 25": {"name": "persyn", "tau": 25},
    "DiLoCo, tau 25": {"name": "persyn", "tau": 25, "outer_lr": 0.7, "outer_momentum": 0.9},
}
FIRST_RATES: Final = {
    (1, SHORT): {"one rank": 0.007},
    (4, SHORT): {
        "sync": 0.01, "local SGD, sign": 0.02, "gossip, sign": 0.02, SLOW_GOSSIP: 0.02, "local SGD, sign, tau 2": 0.02,
        "local SGD, tau 30": 0.014, "gossip, rho 1/30": 0.01,
    },
    (16, SHORT): {
        "sync": 0.014, "gossip, sign": 0.014, NO_OVERLAP: 0.04, "local SGD, sign": 0.04,
        SLOW_GOSSIP: 0.014,
    },
    (1, LONG): {"one rank": 0.005},
    (4, LONG): {"sync": 0.01, "local SGD, tau 25": 0.014, "DiLoCo, tau 25": 0.005},
}  # fmt: skip
"""The sides for each number of ranks and steps, with the learning rate at which their search begins."""


class Run(NamedTuple):
    """One training."""

    ranks: int
    steps: int
    side: str
    lr: float
    seed: int

    @property
    def processes(self) -> int:
        """The MPI ranks that it needs."""
        return 1 if EXCHANGES[self.side] is None else self.ranks


COLUMNS: Final = (*Run._fields, "valid_loss", "test_loss", "bytes_fraction", "slowest_steps")


def missing_runs(rows: Iterable[Mapping[str, str]]) -> list[Run]:
    """Return the next run of each side that is not complete, given the rows of the finished ones.

    With the first seed, a side tries rates until the best on the validation text lies between two worse ones. Those in
    SAME_RATE_AS are not tuned.
    """
    losses = {
        Run(int(row["ranks"]), int(row["steps"]), row["side"], float(row["lr"]), int(row["seed"])): row["valid_loss"]
        for row in rows
    }
    missing = []
    for (ranks, steps), sides in FIRST_RATES.items():
        for side, first in sides.items():
            tuned = Run(ranks, steps, SAME_RATE_AS.get(side, side), first, SEEDS[0])
            tried = {lr: float(losses[run]) for lr in RATES if (run := tuned._replace(lr=lr)) in losses}
            best = min(tried, key=tried.__getitem__, default=first)
            around = RATES[max(0, RATES.index(best) - 1) : RATES.index(best) + 2]
            wanted = [tuned._replace(lr=lr) for lr in (best, *around)]
            wanted += [Run(ranks, steps, side, best, seed) for seed in SEEDS]
            missing += [run for run in wanted if run not in losses][:1]
    return sorted(missing, key=lambda run: (run.steps, run.seed > 0))
