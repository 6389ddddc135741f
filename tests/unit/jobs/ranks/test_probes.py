"""Subprocesses with a timeout: they return in time or are killed, and leave no process behind."""

import sys
from pathlib import Path

import psutil
import pytest
from waiting import PATIENCE_S, start_timeouts_when, wait_until

from structlearn.jobs.ranks.probes import (
    FILES_PROBE,
    MPI_PROBE,
    RANK_PROBE,
    TORCH_PROBE,
    CommandResult,
    python_command,
    run_with_timeout,
)


def program(text: str) -> list[str]:
    return [sys.executable, "-c", text]


def test_an_answer_is_what_was_printed() -> None:
    assert run_with_timeout(program("print('here')"), 20) == CommandResult(ok=True, out="here\n", problem="")


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("import sys; print('so', file=sys.stderr); sys.exit('far')", "far"),
        ("print('out'); raise SystemExit(3)", "out"),
        ("raise SystemExit(3)", "exit code 3"),
        ("raise ValueError('bad')", "ValueError: bad"),
        ("import os; os.kill(os.getpid(), 9)", "exit code -9"),
    ],
)
def test_a_problem_is_its_last_line(text: str, problem: str) -> None:
    answer = run_with_timeout(program(text), 20)
    assert (answer.ok, answer.problem) == (False, problem)


def test_a_program_that_is_not_there_is_a_problem() -> None:
    assert (
        run_with_timeout(["/nowhere/at-all"], 5).problem
        == "/nowhere/at-all cannot be started (No such file or directory)"
    )


def test_bytes_that_are_no_text_do_not_matter() -> None:
    assert run_with_timeout(program("import os; os.write(1, b'\\xff')"), 20) == CommandResult(
        ok=True, out="\ufffd", problem=""
    )


def test_who_does_not_answer_is_ended_with_all_that_he_started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where neither listens to a polite word, and a child holds the pipe open for longer than a test may take."""
    text = f"""
import os, signal, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
child = os.fork()
if child:
    open({str(tmp_path / "pids")!r}, "w").write(f"{{os.getpid()}} {{child}}")
time.sleep(900)
"""
    start_timeouts_when(monkeypatch, lambda _: (tmp_path / "pids").exists() and (tmp_path / "pids").read_text())
    answer = run_with_timeout(program(text), 1.5)
    assert answer == CommandResult(ok=False, out="", problem="no response within 1.5 s")
    pids = [int(pid) for pid in (tmp_path / "pids").read_text(encoding="utf-8").split()]
    wait_until(lambda: not any(map(alive, pids)))


def alive(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_a_program_ends_itself_when_nobody_else_does() -> None:
    answer = run_with_timeout(python_command("import time; time.sleep(600)", limit_s=1), PATIENCE_S)
    assert answer.problem == "exit code -14"  # SIGALRM


@pytest.mark.parametrize("text", [TORCH_PROBE, MPI_PROBE, RANK_PROBE, FILES_PROBE])
def test_the_programs_are_programs(text: str) -> None:
    compile(python_command(text, 5)[-1], "program", "exec")
