"""Processes that a run leaves behind are found by the folder that they name, and killed."""

import subprocess
import sys
from pathlib import Path

import pytest
from waiting import PATIENCE_S, wait_until

from tests.stress import leftover_processes

psutil = pytest.importorskip("psutil")
SLEEP = "import time; time.sleep(600)"


@pytest.fixture
def left(monkeypatch):
    monkeypatch.setattr(leftover_processes, "ORPHAN_S", 0.3)
    return leftover_processes


def start(*words, **environment):
    process = subprocess.Popen([sys.executable, *words], env=environment)
    # Popen returns a moment before the kernel shows the new command line.
    wait_until(lambda: process.poll() is not None or Path(f"/proc/{process.pid}/cmdline").read_bytes())
    return process


def test_a_command_that_ends_leaves_nothing(left, tmp_path):
    command = start("-c", "raise SystemExit(3)", str(tmp_path))
    end = left.wait_for_command(command, tmp_path, 60.0)
    assert (end.hang, end.orphans, command.returncode) == (False, 0, 3)


def test_a_command_that_hangs_is_killed(left, tmp_path):
    command = start("-c", SLEEP, f"--run_dir={tmp_path}")
    end = left.wait_for_command(command, tmp_path, 0.2)
    assert (end.hang, end.orphans) == (True, 0)
    assert command.returncode == -9


@pytest.mark.parametrize("by", ["command line", "one word of it", "environment"])
def test_what_outlives_a_command_is_counted_and_killed(left, tmp_path, by):
    words = {"command line": [str(tmp_path)], "one word of it": [f"sh -c 'run {tmp_path} 2'"], "environment": []}[by]
    orphan = start("-c", SLEEP, *words, **({"RUN": str(tmp_path)} if by == "environment" else {}))
    other = start("-c", SLEEP, f"{tmp_path}0", RUN=f"{tmp_path}0")
    try:
        assert [process.pid for process in left.find_processes(tmp_path, "RUN")] == [orphan.pid]
        end = left.wait_for_command(start("-c", ""), tmp_path, 60.0, "RUN")
        assert (end.hang, end.orphans) == (False, 1)
        assert orphan.wait(PATIENCE_S) == -9
        assert other.poll() is None
    finally:
        orphan.kill()
        other.kill()
        other.wait()
