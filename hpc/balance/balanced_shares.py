"""``exchange.balance``: each rank takes a declared or measured share of a step's batches.

The batches are those of plain ``sync``, so shapes, memory and BatchNorm's batches stay as they are. Rejected: slices of
unequal size. They need no accumulation, but change all three, and each change would compile again.
"""

import math
from collections.abc import Iterator, Mapping
from typing import Any

from torch import distributed, nn

from structlearn.hpc.balance.rounding_drift import MAX_DRIFT, adopt_first_replica
from structlearn.hpc.balance.share_policy import SharePolicy
from structlearn.hpc.balance.step_shares import FIRST_WINDOW, WARMUP_STEPS, StepShares, name_ranks
from structlearn.hpc.balance.work_clock import Pace
from structlearn.hpc.config.batch_shares import declared_shares
from structlearn.hpc.data.loading.batch_loader import Batch
from structlearn.hpc.exchange.gradient_averaging import GradientAveraging
from structlearn.hpc.reporting.reporter import Reporter
from structlearn.hpc.runtime.errors import ConfigError


class _ShareSchedule:
    """The present and the coming shares. A stream keeps this object, so it must not refer to the loader."""

    def __init__(self, shares: tuple[int, ...], rank: int) -> None:
        self.present = self.coming = shares
        self.changes_after = 0
        """The number of steps after which the coming shares hold."""
        self.rewound_steps = 0
        """Steps that the loader does not count: those of a lottery ticket's earlier levels."""
        self._rank = rank

    def own_batches(self, loader_step: int) -> range:
        """Return which of a step's batches are this rank's."""
        shares = self.coming if loader_step + self.rewound_steps >= self.changes_after else self.present
        first = sum(shares[: self._rank])
        return range(first, first + shares[self._rank])


class BalancedShares(StepShares):
    """Gives out the shares, shows them, and records them in /shares, from where a resumed run takes them.

    Args:
        reporter: that of the run.
        proportions: the declared ones; None: the ranks are measured.

    Raises:
        ConfigError: the model communicates in each forward pass.
    """

    drift_advice = (
        f"exchange.balance corrects only up to {MAX_DRIFT:g} of the weights' norm at each checkpoint, so use one kind, "
        f"or float32 weights, no powersgd, compute.tf32: false and a lower checkpoint.every_steps"
    )

    def __init__(self, reporter: Reporter, proportions: tuple[float, ...] | None) -> None:
        super().__init__(reporter)
        self._proportions, self._policy = proportions, SharePolicy()
        comm, accumulate = self._components.comm, self._components.config.accumulate
        self._schedule = _ShareSchedule((accumulate,) * comm.size, comm.rank)
        self._seconds = [math.nan] * len(self.shares)
        """Each rank's time for a batch, by which the coming shares were chosen."""
        self._has_warned_of_drift = False
        _refuse_collective_layers(self._components.model)

    @property
    def shares(self) -> tuple[int, ...]:
        """Each rank's batches in the coming step."""
        return self._schedule.present

    @property
    def are_equal(self) -> bool:
        """Whether all ranks take equally many batches in the coming step."""
        return max(self.shares) == self._components.config.accumulate

    @property
    def own(self) -> int:
        """This rank's batches in the coming step."""
        return self.shares[self._components.comm.rank]

    @property
    def have_just_changed(self) -> bool:
        """Whether the coming step has other shares than the last one."""
        return 0 < self._state.local_steps == self._schedule.changes_after

    def begin(self) -> None:
        """Start with the declared shares, or with the recorded ones if they fit these ranks, or with equal ones."""
        total, recorded = sum(self.shares), self._recorded_shares()
        if self._proportions is not None:
            shares = declared_shares(self._proportions, total)
            self._adopt(shares, "the given proportions, rounded to whole batches")
            return
        if (len(recorded), sum(recorded)) == (len(self.shares), total):
            self._adopt(recorded, "as in the checkpoint")
        else:
            self._adopt(self.shares, "until the ranks prove to be unequal")
        self._measure(FIRST_WINDOW, after=WARMUP_STEPS)

    def training_batches(self) -> Iterator[Batch]:
        """Return this rank's batches from the coming step on. They follow every change of its share."""
        self._schedule.rewound_steps = self._state.local_steps - self._state.loader_step
        return self._components.loader.shared_batches(self._state.loader_step, self._schedule.own_batches)

    def after_step(self) -> None:
        """Also change the shares, if that is due."""
        super().after_step()
        if self.have_just_changed and self._state.local_steps < self._state.length.total_steps:
            fastest, slowest = 1e3 * min(self._seconds), 1e3 * max(self._seconds)
            self._adopt(self._schedule.coming, f"a batch took from {fastest:.1f} to {slowest:.1f} ms")

    def remove_rounding_drift(self, shared: Mapping[str, Any]) -> bool:
        """Give all ranks the state of rank 0, and return whether rounding explains the difference. Collective."""
        drift = adopt_first_replica(shared, self._components.comm)
        if drift > MAX_DRIFT:
            return False
        if not self._has_warned_of_drift:
            self._has_warned_of_drift = True
            self._reporter.warn(
                f"exchange.balance: the ranks' weights differ by {drift:.1e} of their norm, so all continue from those "
                f"of rank 0 at each checkpoint. Devices of different kinds round differently; if yours are of one "
                f"kind, check them, and any code of yours that changes weights",
                "attempt",
            )
        return True

    def _compare(self, paces: list[Pace]) -> None:
        shares = self._policy.decide(paces, self.shares)
        if shares == self.shares:
            return
        committed = math.ceil(self._components.loader.committed_batches / self.own)
        delay = self._components.comm.start_max(committed, "agree on when the shares change").wait()
        self._schedule.coming, self._schedule.changes_after = shares, self._state.local_steps + delay
        self._seconds = [pace.seconds for pace in paces]
        self._measure(FIRST_WINDOW, after=delay + WARMUP_STEPS)

    def _adopt(self, shares: tuple[int, ...], reason: str) -> None:
        """Train with these shares from the coming step on."""
        exchange, step = self._components.exchange, self._state.local_steps + 1
        assert isinstance(exchange, GradientAveraging)
        self._schedule.present = self._schedule.coming = shares
        exchange.relative_share = self.own / self._components.config.accumulate
        if shares != self._recorded_shares():
            for rank, (batches, seconds) in enumerate(zip(shares, self._seconds, strict=True)):
                self._state.record["shares"].append(step=step, rank=rank, batches=batches, seconds_per_batch=seconds)
        self._reporter.show_message(f"batches in each step from step {step} on: {_describe(shares)} ({reason})")

    def _recorded_shares(self) -> tuple[int, ...]:
        table = self._state.record["shares"]
        if not len(table):
            return ()
        ranks = table.last()["rank"] + 1
        return tuple(table.columns["batches"][-ranks:])


def _describe(shares: tuple[int, ...]) -> str:
    if len(set(shares)) == 1:
        return f"{shares[0]} on each rank"
    parts = []
    for count in sorted(set(shares)):
        ranks = [rank for rank, share in enumerate(shares) if share == count]
        parts.append(f"{count} on {name_ranks(ranks)}")
    return "; ".join(parts)


def _refuse_collective_layers(model: nn.Module) -> None:
    """Raise ConfigError for layers that would wait forever. They communicate only if the user has started a group."""
    if not (distributed.is_available() and distributed.is_initialized()):
        return
    for module in model.modules():
        if isinstance(module, nn.SyncBatchNorm | nn.parallel.DistributedDataParallel):
            raise ConfigError(
                f"exchange.balance: the model's {type(module).__name__} needs all ranks in each batch, but they would "
                f"take different numbers of batches; leave one of the two out"
            )
