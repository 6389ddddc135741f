"""Which runs are made: those that fix the target, those that tune each side, and the timed ones."""

import math
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple


class Task(NamedTuple):
    """A model with its data and links."""

    batch_size: int
    """Of one rank."""
    steps: int
    """The target is the best validation loss that DDP has after so many steps."""
    valid_samples: int
    first_lr: float
    links: tuple[int, ...]
    """Megabits a second, the fastest first."""


class Run(NamedTuple):
    """One training."""

    task: str
    side: str
    setting: str
    """Its options, in YAML's flow style."""
    lr: float
    seed: int
    target: float
    """0: it takes the task's `steps`."""
    mbit: int
    """0: no limit."""


TASKS: Final = {
    "gpt": Task(8, 288, 256, 0.004, (20_000, 150, 75)),
    "cnn": Task(16, 240, 512, 0.002, (20_000, 130, 65)),
}
SEEDS: Final = (1, 2, 3)
TUNING_SEED: Final = 0
RATES: Final = (0.00025, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032)
AUTO: Final = "{name: auto}"
COMPRESSED: Final = "{name: persyn, tau: 2, compress: sign, delay: 1}"
SETTINGS: Final = {
    "single": [""],
    "powersgd": [
        f"{{rank: {rank}, start: {start}}}" for rank, start in ((4, 2), (1, 2), (2, 2), (8, 2), (16, 2), (4, 20))
    ],
    "post_local": [
        f"{{period: {period}, warmup: {warmup}}}"
        for period, warmup in ((8, 0), (2, 0), (4, 0), (16, 0), (32, 0), (64, 0), (8, 20))
    ],
    "ours": [COMPRESSED],
}
"""What is tuned besides DDP. The learning rate is first chosen with a side's first setting."""
SIDES: Final = ("ddp", *SETTINGS)
COLUMNS: Final = (
    *Run._fields,
    "reached",
    "steps",
    "seconds",
    "cpu_seconds",
    "megabytes",
    "loss",
    "curve",
    "exchange",
    "measuring_s",
)


class UntunedError(Exception):
    """A choice needs a run that has not been made."""

    def __init__(self, run: Run) -> None:
        super().__init__(f"tuning has not made {run}; run with --tune first")
        self.run = run


def run_of(row: Mapping[str, str]) -> Run:
    """Return the run that a row of a table describes."""
    numbers = float(row["lr"]), int(row["seed"]), float(row["target"]), int(row["mbit"])
    return Run(row["task"], row["side"], row["setting"], *numbers)


class Tuning:
    """The choices for one task that follow from the tuning runs. Each method may raise `UntunedError`."""

    def __init__(self, task: str, rows: Iterable[Mapping[str, str]]) -> None:
        self._task = task
        self._rows = {run_of(row): row for row in rows if row["task"] == task}

    def _measured(self, run: Run, column: str) -> float:
        if run not in self._rows:
            raise UntunedError(run)
        return float(self._rows[run][column])

    def _badness(self, run: Run) -> tuple[float, float]:
        """Return the steps to the target, and the last loss for runs that have none or miss it."""
        loss = self._measured(run, "loss")
        steps = self._measured(run, "steps") if self._measured(run, "reached") else math.inf
        return steps, math.inf if math.isnan(loss) else loss

    def _at_best_rate(self, run: Run) -> Run:
        """Move to a better neighboring rate until there is none."""
        while True:
            index = RATES.index(run.lr)
            near = [run._replace(lr=lr) for lr in RATES[max(0, index - 1) : index + 2]]
            if (best := min([run, *near], key=self._badness)) == run:
                return run
            run = best

    def ddp(self) -> Run:
        """Return DDP at its best rate, with the target: its loss after the task's steps."""
        best = self._at_best_rate(Run(self._task, "ddp", "", TASKS[self._task].first_lr, TUNING_SEED, 0.0, 0))
        return best._replace(target=round(self._measured(best, "loss"), 2))

    def _predicted_seconds(self, run: Run, mbit: int) -> float:
        """Return computing time plus transfer time. A step costs the side's median, since a busy machine varies."""
        steps = self._badness(run)[0]
        alike = [each for each in self._rows if each.side == run.side]
        step_s = statistics.median(
            self._measured(each, "cpu_seconds") / self._measured(each, "steps") for each in alike
        )
        return steps * step_s + 8 * self._measured(run, "megabytes") / mbit

    def best(self, side: str, mbit: int) -> Run:
        """Return a side's setting and rate for a link."""
        if side == "ddp":
            return self.ddp()
        first = self._at_best_rate(self.ddp()._replace(side=side, setting=SETTINGS[side][0]))
        runs = [first._replace(setting=setting) for setting in SETTINGS[side]]
        return self._at_best_rate(min(runs, key=lambda run: self._predicted_seconds(run, mbit)))

    def ours(self, exchange: str, mbit: int) -> Run:
        """Return a run with an exchange: at DDP's rate where it is exact, else at that of compressed local SGD."""
        is_exact = mbit == TASKS[self._task].links[0] if exchange == AUTO else "name: sync" in exchange
        return self.best("ddp" if is_exact else "ours", mbit)._replace(side="ours", setting=exchange)


def next_tuning_run(tasks: Sequence[str], sides: Sequence[str], rows: Sequence[Mapping[str, str]]) -> Run | None:
    """Return the next run that tuning needs, or None."""
    try:
        for task in tasks:
            for side in sides:
                for mbit in TASKS[task].links:
                    Tuning(task, rows).best(side, mbit)
    except UntunedError as error:
        return error.run
    return None


def timed_runs(
    tuning: Tuning, mbit: int, sides: Sequence[str], exchanges: Sequence[str], seeds: Sequence[int]
) -> Iterator[Run]:
    """Yield the timed runs of a task on a link, seed by seed. One rank needs no link, and runs with the fastest."""
    runs = [tuning.best(side, mbit) for side in sides if side != "ours"]
    runs += [tuning.ours(exchange, mbit) for exchange in exchanges if "ours" in sides]
    for seed in seeds:
        for run in runs:
            if run.side != "single" or mbit == TASKS[run.task].links[0]:
                yield run._replace(seed=seed, mbit=mbit)
