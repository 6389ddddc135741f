"""What the training loop knows of shares: which batches this rank takes in a step, and when it works on them."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from structlearn.hpc.balance.work_clock import Pace, WorkClock, estimate_pace
from structlearn.hpc.data.loading.batch_loader import Batch
from structlearn.hpc.reporting.reporter import Reporter
from structlearn.hpc.state.components import Components

WARMUP_STEPS: Final = 2
"""Steps that are not measured, at the start and after a change. They compile, and fill the loader's queue."""
FIRST_WINDOW: Final = 6
WINDOW: Final = 25
"""Steps of the first measurement after a warm-up, and of each further one."""
_MAX_NAMED_RANKS: Final = 8


class StepShares:
    """Every rank takes `accumulate` batches in each step. Subclasses measure the ranks, and may change that."""

    def __init__(self, reporter: Reporter) -> None:
        self._reporter, self._state = reporter, reporter.state
        self._clock = WorkClock(reporter.components.device)
        self._window = range(0)
        """The values of `local_steps` at the starts of the steps that are measured."""

    @property
    def _components(self) -> Components:
        return self._reporter.components

    @property
    def shares(self) -> tuple[int, ...]:
        """The batches in the coming step of each rank that averages its gradients with this one."""
        return (self._components.config.accumulate,) * self._components.exchange.step_comm.size

    @property
    def own(self) -> int:
        """This rank's batches in the coming step."""
        return self._components.config.accumulate

    def begin(self) -> None:
        """Prepare for the first step of this process, once a checkpoint has been restored."""

    def training_batches(self) -> Iterator[Batch]:
        """Return this rank's batches from the coming step on."""
        return self._components.loader.training_batches(self._state.loader_step)

    def start_work(self) -> None:
        """Note that this rank starts or continues to work on its batches."""
        if self._state.local_steps in self._window:
            self._clock.start()

    def stop_work(self) -> None:
        """Note that what follows may wait for other ranks."""
        if self._state.local_steps in self._window:
            self._clock.stop()

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Interrupt the work for a block that may wait for other ranks."""
        self.stop_work()
        yield
        self.start_work()

    def after_step(self) -> None:
        """Compare the ranks if a measurement ends with the step that was just counted. Collective, on the hosts."""
        if self._state.local_steps - 1 not in self._window:
            return
        self._clock.end_step()
        if self._state.local_steps == self._window.stop:
            own = estimate_pace(self._clock.take(), self.own)
            paces = self._components.comm.all_gather(own, "compare the speeds of the ranks")
            self._measure(WINDOW)
            if None not in paces:
                self._compare([Pace(*pace) for pace in paces])

    def _measure(self, steps: int, *, after: int = 0) -> None:
        """Let the next measurement take ``steps`` steps, which begin ``after`` so many from now."""
        first = self._state.local_steps + after
        self._window = range(first, first + steps)

    def _compare(self, paces: list[Pace]) -> None:
        """Act on a measurement, which is the same on all ranks."""


def name_ranks(ranks: Sequence[int]) -> str:
    """Return "rank 3" or "ranks 3, 7", and shorten a long list."""
    named = ", ".join(map(str, ranks[:_MAX_NAMED_RANKS]))
    if len(ranks) > _MAX_NAMED_RANKS:
        named += f" and {len(ranks) - _MAX_NAMED_RANKS} more"
    return f"rank {named}" if len(ranks) == 1 else f"ranks {named}"
