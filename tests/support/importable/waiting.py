"""Waits that do not depend on the machine's speed."""

import subprocess
import time
from collections.abc import Callable

import psutil
import pytest

PATIENCE_S = 120.0
"""Only a test that fails waits this long. A process that a test expects to be killed must sleep for longer."""


def wait_until(condition: Callable[[], object]) -> None:
    """Return as soon as the condition holds."""
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f"the condition has not held within {PATIENCE_S:g} s"
        time.sleep(0.005)


def is_sleep_command(process: subprocess.Popen) -> bool:
    """Whether a script has reached its ``exec sleep``."""
    return psutil.Process(process.pid).name() == "sleep"


def start_timeouts_when(monkeypatch: pytest.MonkeyPatch, hangs: Callable[[subprocess.Popen], object]) -> None:
    """Start the timeout of each subprocess only once it hangs, so that no short timeout hits one that is just slow."""
    communicate = subprocess.Popen.communicate

    def communicate_later(process, *arguments, **options):
        wait_until(lambda: process.poll() is not None or hangs(process))
        return communicate(process, *arguments, **options)

    monkeypatch.setattr(subprocess.Popen, "communicate", communicate_later)


class SimulatedClock:
    """Stands in for the module ``time``. Only ``sleep`` advances ``monotonic``, and returns at once."""

    def __init__(self) -> None:
        self._now = 1000.0

    def monotonic(self) -> float:
        return self._now

    def time(self) -> float:
        return time.time()

    def sleep(self, seconds: float) -> None:
        self._now += seconds
