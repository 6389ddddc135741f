"""Progress display of a run: a bar on a terminal, plain lines elsewhere. A failing output does not end the run."""

import math
import os
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, TextIO, cast

from structlearn.hpc.runtime.console import SafeOutput, format_loss, print_line, redraw_last_line

if TYPE_CHECKING:  # a job without a terminal starts sooner without rich
    from rich.console import Console

TERMINAL_VARIABLE: Final = "STRUCTLEARN_TERMINAL"
"""Environment variable in which the launcher describes the terminal that shows the ranks' output: its width and its
device, from which later widths are read; or 0 if there is no terminal.

The ranks cannot find out themselves: MPICH gives them a pipe even if the output goes to a terminal, and Open MPI a
terminal even if it goes to a file.
"""

LINE_EVERY_S: Final = 30.0
BAR_EVERY_S: Final = 1.0
"""Training waits 3 to 4 ms while the bar is drawn, so this keeps its cost below 0.5 % of a run."""
EPOCHS_SHOWN: Final = 50
"""Number of first epochs that each get a line, however short they are."""
EPOCH_EVERY_S: Final = 1.0
"""Minimum seconds between two lines of later epochs."""
MIN_STEPS_FOR_ETA: Final = 10
"""Steps needed to estimate the time left."""
MIN_SECONDS_FOR_ETA: Final = 10.0
"""Seconds after which fewer steps are enough for that, but at least one."""
MIN_BAR_WIDTH: Final = 10
"""Minimum width of the bar itself, in characters. Numbers are left out to make room for it."""


class ProgressDisplay:
    """Display for the engine's messages to the user. Only rank 0 shows anything."""

    def due(self) -> bool:
        """Return whether to show the step now. The call is cheap; a step's loss is only fetched to be shown."""
        return False

    def step(self, epoch: int, step: int, loss: float) -> None:
        """Show a step: epoch from 1, step of the run, its loss."""

    def epoch(self, line: str, epoch: int, step: int) -> None:
        """Show the line of a finished epoch."""

    def message(self, text: str) -> None:
        """Show a message to the user."""

    def close(self) -> None:
        """Leave the terminal as it was."""


class SilentDisplay(ProgressDisplay):
    """Display that shows nothing, for the other ranks."""


class TeeDisplay(ProgressDisplay):
    """Shows everything on several displays, each at its own pace."""

    def __init__(self, *displays: ProgressDisplay) -> None:
        self._displays = displays

    def due(self) -> bool:
        """Return whether any display is due."""
        return any(display.due() for display in self._displays)

    def step(self, epoch: int, step: int, loss: float) -> None:
        """Show a step on the displays that are due."""
        for display in self._displays:
            if display.due():
                display.step(epoch, step, loss)

    def epoch(self, line: str, epoch: int, step: int) -> None:
        """Show an epoch's line."""
        for display in self._displays:
            display.epoch(line, epoch, step)

    def message(self, text: str) -> None:
        """Show a message."""
        for display in self._displays:
            display.message(text)

    def close(self) -> None:
        """Close the displays."""
        for display in self._displays:
            display.close()


class RateEstimator:
    """Estimates samples per second since the last reading, and the time left; nan until there are enough steps.

    A first reading after only a few steps restarts the clock: loading libraries and choosing kernels made these steps
    many times slower than later ones. With `tokens_per_step`, the rate counts tokens in place of samples.
    """

    def __init__(self, steps: int, samples_per_step: int, first_step: int, tokens_per_step: int | None = None) -> None:
        self.steps, self._per_step = steps, tokens_per_step or samples_per_step
        self.unit = "tokens" if tokens_per_step else "samples"
        self._start = self._last_time = time.monotonic()
        self._first = self._last_step = first_step
        self._read = False
        self._rate = math.nan

    def read(self, step: int) -> tuple[float, float]:
        """Return (the rate per second since the last reading, seconds left at the average speed so far)."""
        now = time.monotonic()
        if not self._read and step > self._first:
            self._read = True
            if step - self._first < MIN_STEPS_FOR_ETA:
                self._start = self._last_time = now
                self._first = self._last_step = step
        if step > self._last_step and now > self._last_time:
            self._rate = (step - self._last_step) * self._per_step / (now - self._last_time)
            self._last_time, self._last_step = now, step
        steps, seconds = step - self._first, now - self._start
        enough = steps >= MIN_STEPS_FOR_ETA or (steps > 0 and seconds >= MIN_SECONDS_FOR_ETA)
        return self._rate, seconds / steps * (self.steps - step) if enough else math.nan


class ThrottledDisplay(ProgressDisplay, ABC):
    """A display that selects the epoch lines to show: all in a short run, one a second in a long run of short epochs.

    The last line withheld is kept, so that the next message can be printed below the epoch that it is about.
    """

    def __init__(self, rate: RateEstimator, epochs: int | None) -> None:
        self._rate, self._epochs = rate, epochs
        self._next_step_at = self._next_epoch_at = 0.0
        self._epochs_shown, self._withheld = 0, ""

    def due(self) -> bool:
        """Return whether to show a step: half a minute after the last line, or on a bar once a second."""
        return time.monotonic() >= self._next_step_at

    def epoch(self, line: str, epoch: int, step: int) -> None:
        """Print the epoch's line, or withhold it."""
        now, self._withheld = time.monotonic(), line
        if self._epochs_shown < EPOCHS_SHOWN or now >= self._next_epoch_at:
            self._epochs_shown += 1
            self._next_epoch_at = now + EPOCH_EVERY_S
            self._print_withheld()

    def message(self, text: str) -> None:
        """Print a line now."""
        self._print_withheld()
        self._print(text)

    def close(self) -> None:
        """Print the last epoch's line if it was withheld."""
        self._print_withheld()

    def _print_withheld(self) -> None:
        line, self._withheld = self._withheld, ""
        self._print(line)

    @abstractmethod
    def _print(self, text: str) -> None:
        """Print a line, unless it is empty."""


class LineDisplay(ThrottledDisplay):
    """Display of plain lines: one for each epoch (see :class:`ThrottledDisplay`), and some within a long epoch.

    Args:
        out: the stream to write to.
        rate: the speed of the run.
        epochs: number of epochs of the run; None: its progress is counted in steps.
    """

    def __init__(self, out: TextIO, rate: RateEstimator, epochs: int | None) -> None:
        super().__init__(rate, epochs)
        self._out = out
        self._next_step_at = time.monotonic() + LINE_EVERY_S

    def step(self, epoch: int, step: int, loss: float) -> None:
        """Print a line with the step's loss."""
        rate, left = self._rate.read(step)
        position = f"epoch {epoch}/{self._epochs}  step {step}" if self._epochs else f"step {step}/{self._rate.steps}"
        line = f"{position}  loss {format_loss(loss)}"
        self.message(f"{line}{self._format_rate(rate)}{_format_time_left(left)}")

    def epoch(self, line: str, epoch: int, step: int) -> None:
        """Print the epoch's line, or withhold it."""
        rate, left = self._rate.read(step)
        if self._rate.unit == "tokens":
            line += self._format_rate(rate)
        last = epoch >= self._epochs if self._epochs else step >= self._rate.steps
        super().epoch(line if last else f"{line}{_format_time_left(left)}", epoch, step)

    def _format_rate(self, rate: float) -> str:
        return "" if math.isnan(rate) else f"  {rate:,.0f} {self._rate.unit}/s"

    def _print(self, text: str) -> None:
        if text:
            print_line(text, self._out)
            self._next_step_at = time.monotonic() + LINE_EVERY_S


class BarDisplay(ThrottledDisplay):
    """A progress bar over all steps of the run; finished epochs scroll away above it.

    Args:
        console: where to draw.
        rate: the speed of the run.
        epochs: number of epochs of the run; None: its progress is counted in steps.
        steps: number of steps of the run.
        first_step: number of steps already made.
        device: the terminal that tells the width; empty: the console knows it.
    """

    def __init__(
        self, console: "Console", rate: RateEstimator, epochs: int | None, steps: int, first_step: int, device: str = ""
    ) -> None:
        from rich.progress import BarColumn, Progress, ProgressColumn, TextColumn, TimeElapsedColumn

        super().__init__(rate, epochs)
        self._device = device
        self._columns: dict[str, ProgressColumn] = {
            "epoch": TextColumn("epoch {task.fields[epoch]}/{task.fields[epochs]}"),
            "bar": BarColumn(bar_width=None),
            "share": TextColumn("{task.percentage:>3.0f}%"),
            "step": TextColumn("step {task.completed:.0f}"),
            "loss": TextColumn("loss {task.fields[loss]}"),
            "rate": TextColumn(f"{{task.fields[rate]}} {rate.unit}/s"),
            "elapsed": TimeElapsedColumn(),
            "left": TextColumn("{task.fields[left]} left"),
        }
        if epochs is None:
            del self._columns["step"]
            self._columns["epoch"] = TextColumn("step {task.completed:.0f}/{task.total:.0f}")
        self._progress = Progress(
            console=console,
            transient=True,
            auto_refresh=False,  # no thread beside the training: the loop refreshes
        )
        self._task = self._progress.add_task(
            "", total=steps, completed=first_step, epoch=1, epochs=epochs, loss="-", rate="-", left="-"
        )
        with self._redraw():
            self._progress.start()

    def step(self, epoch: int, step: int, loss: float) -> None:
        """Move the bar."""
        rate, left = self._rate.read(step)
        self._progress.update(
            self._task,
            completed=step,
            epoch=epoch,
            loss=f"{format_loss(loss)}",
            rate="?" if math.isnan(rate) else f"{rate:,.0f}",
            left=format_duration(left),
        )
        with self._redraw():
            self._progress.refresh()
        self._next_step_at = time.monotonic() + BAR_EVERY_S

    def close(self) -> None:
        """Remove the bar."""
        super().close()
        with self._redraw():
            self._progress.stop()

    def _print(self, text: str) -> None:
        if text:
            console = self._progress.console
            with self._redraw():
                console.print(wrap_fields(text, console.width), highlight=False, markup=False, emoji=False)

    @contextmanager
    def _redraw(self) -> Iterator[None]:
        """Draw the bar as wide as the terminal is now, with the numbers for which there is room."""
        console = self._progress.console
        if width := _terminal_width(self._device):
            console.width = width
        shown, (task,) = dict(self._columns), self._progress.tasks
        sizes = {name: console.measure(column(task)).maximum for name, column in shown.items()} | {"bar": MIN_BAR_WIDTH}
        for name in ("step", "elapsed", "rate", "left", "loss", "share"):
            if sum(sizes[each] + 1 for each in shown) > console.width:
                shown.pop(name, None)
        self._progress.columns = tuple(shown.values())
        with redraw_last_line(console.file):
            yield


def _terminal_width(device: str) -> int:
    """Return the current width of a terminal; 0 if it is unknown."""
    try:
        descriptor = os.open(device, os.O_RDONLY | os.O_NOCTTY)
    except OSError:
        return 0
    try:
        return os.get_terminal_size(descriptor).columns
    except OSError:
        return 0
    finally:
        os.close(descriptor)


def open_display(
    style: str,
    *,
    epochs: int | None,
    steps: int,
    first_step: int,
    samples_per_step: int,
    out: TextIO | None,
    tokens_per_step: int | None = None,
) -> ProgressDisplay:
    """Return the display for rank 0 of a run.

    Args:
        style: auto (a bar on a terminal, lines elsewhere), bar, plain or none.
        epochs: number of epochs of the run; None: its progress is counted in steps.
        steps: number of steps of the run.
        first_step: number of steps already made.
        samples_per_step: samples of all ranks together.
        out: the stream to write to; None if there is none.
        tokens_per_step: tokens of all ranks together; None if they are not fixed.
    """
    if style == "none" or out is None:
        return SilentDisplay()
    width, _, device = os.environ.get(TERMINAL_VARIABLE, "").partition(" ")
    theirs = "OMPI_COMM_WORLD_SIZE" in os.environ  # Open MPI's own launcher: isatty() of a rank says nothing
    on_terminal = width != "0" if width else out.isatty() and not theirs
    rate = RateEstimator(steps, samples_per_step, first_step, tokens_per_step)
    if style == "bar" or (style == "auto" and on_terminal):
        from rich.console import Console

        file = cast("TextIO", SafeOutput(out))  # rich would end the program over a closed pipe
        console = Console(
            force_jupyter=False, file=file, force_terminal=True, width=(int(width) or None) if width.isdigit() else None
        )
        return BarDisplay(console, rate, epochs, steps, first_step, device)
    return LineDisplay(out, rate, epochs)


def format_duration(seconds: float) -> str:
    """Format seconds for people: 45 s, 3:20, 2:05:09."""
    if not math.isfinite(seconds):
        return "?"
    whole = max(0, round(seconds))
    if whole < 60:
        return f"{whole} s"
    hours, rest = divmod(whole, 3600)
    return f"{hours}:{rest // 60:02d}:{rest % 60:02d}" if hours else f"{rest // 60}:{rest % 60:02d}"


def _format_time_left(seconds: float) -> str:
    """Return the time left as the end of a line; empty if it is unknown or under a second."""
    return f"  {format_duration(seconds)} left" if seconds >= 1 else ""


def wrap_fields(line: str, width: int) -> str:
    """Break a line into rows of a given width, but only at the two spaces between its fields."""
    first, *fields = line.split("  ")
    rows = [first]
    for field in fields:
        if len(rows[-1]) + 2 + len(field) <= width:
            rows[-1] += f"  {field}"
        else:
            rows.append(f"    {field}")
    return "\n".join(rows)
