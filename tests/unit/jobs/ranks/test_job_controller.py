"""The job controller: restarts, giving up after repeated failures, and stop signals."""

import json
import os
import signal
import sys
import threading
import time
from pathlib import Path

import pytest

from structlearn.hpc.run_folder import read_status, try_lock_folder
from structlearn.jobs.ranks import job_controller as module
from structlearn.jobs.ranks.job_controller import JobController
from structlearn.jobs.sweep.state.attempts import (
    ATTEMPTS_FILE,
    CANCELLED,
    Attempt,
    append_attempt,
    append_mark,
    failed_repeatedly,
    read_attempts,
)
from structlearn.jobs.sweep.state.provenance import code_version

# Ranks that end as their run's folder says, line by line: one line for each start.
RANKS = """
import json, os, pathlib, signal, sys, time
here = pathlib.Path(sys.argv[1])
lines = (here / "script").read_text().splitlines()
word, *rest = (lines[0] if lines else "done").split()
(here / "script").write_text("\\n".join(lines[1:]))
started = here / "started"
started.write_text(str(int(started.read_text() or 0) + 1 if started.exists() else 1))
def say(**status):
    (here / "status.json").write_text(json.dumps({"heartbeat": time.time(), **status}))
UNTIL_SEEN = f"import os, time\\nwhile not os.path.exists({str(here / 'seen')!r}): time.sleep(0.01)"
def checkpoint(name):
    folder = here / "checkpoints" / name
    folder.mkdir(parents=True)
    (folder / "manifest.json").write_text("{}")
if word == "done":
    say(state="done")
elif word == "fail":
    say(state="failed", error=" ".join(rest), exit_code=1)
    sys.exit(1)
elif word == "usage":
    say(state="failed", error="a bad key", exit_code=2)
    sys.exit(2)
elif word == "killed":
    os.kill(os.getpid(), signal.SIGKILL)
elif word == "unheard":
    os.kill(os.getpid(), signal.SIGUSR2)
elif word == "further":
    checkpoint(rest[0])
    say(state="stopped", error="a rank is gone", exit_code=75)
    sys.exit(75)
elif word == "hangs":  # as srun, which waits for a node that was lost
    checkpoint("step-000000003-epoch-00001")
    say(state="stopped", error="rank 1 does not answer", exit_code=75)
    signal.signal(signal.SIGTERM, signal.SIG_IGN if rest else signal.SIG_DFL)
    time.sleep(1000)
elif word == "orphaned":
    import socket, subprocess
    rank = subprocess.Popen([sys.executable, "-S", "-c", UNTIL_SEEN])
    say(state="running", host=socket.gethostname(), pid=rank.pid)
    rank.wait()
    time.sleep(1000)
elif word == "says":
    print("srun: error: something\\n", " ".join(rest), os.getpid())
    print("srun: error: task 0 exited", flush=True)
    sys.exit(1)
elif word == "silent":
    (here / f"silent-{os.getpid()}").touch()
    time.sleep(1000)
elif word == "mute":  # as srun, after a rank that MPI's start has ended on this node; others were on one that is lost
    import subprocess
    package = here / "structlearn" / "hpc"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package.parent / "__init__.py").touch()
    (package / "rank.py").write_text(UNTIL_SEEN)
    subprocess.run([sys.executable, "-m", "structlearn.hpc.rank", str(here)], cwd=here, env={})
    time.sleep(1000)
elif word == "elsewhere":
    import socket
    say(state="running", host=socket.gethostname(), pid=2**22 + 1)
    time.sleep(1)
    say(state="done")
elif word == "until":
    asked = []
    signal.signal(signal.SIGUSR1, lambda *_: asked.append(1))
    say(state="running")
    while not asked:
        time.sleep(0.01)
    checkpoint("step-000000007-epoch-00001")
    say(state="stopped", ended_by="signal")
    sys.exit(75)
"""


@pytest.fixture(autouse=True)
def _hurry(monkeypatch) -> None:
    monkeypatch.setattr(module, "RESTART_DELAY_S", 0.01)


@pytest.fixture
def in_step(monkeypatch) -> None:
    """Tell a rank when it has been seen, and shorten the wait for a heartbeat only in a start that stays silent."""
    have_ranks_ended, usual_s = module.RunProcess._have_ranks_ended, module.FIRST_HEARTBEAT_S

    def look(self) -> bool:
        is_silent = (self._run_dir / f"silent-{self._child.pid}").exists()
        monkeypatch.setattr(module, "FIRST_HEARTBEAT_S", 0.5 if is_silent else usual_s)
        ended = have_ranks_ended(self)
        if self._seen:
            (self._run_dir / "seen").touch()
        return ended

    monkeypatch.setattr(module.RunProcess, "_have_ranks_ended", look)


@pytest.fixture
def run_of(tmp_path):
    def make(*script: str, name: str = "run") -> Path:
        folder = tmp_path / name
        folder.mkdir()
        (folder / "script").write_text("\n".join(script))
        return folder

    return make


def command(run_dir: Path) -> list[str]:
    return [sys.executable, "-S", "-c", RANKS, str(run_dir)]


def made(*folders: Path) -> int:
    return JobController(folders, command, "12_3")()


def starts(folder: Path) -> int:
    return int((folder / "started").read_text()) if (folder / "started").exists() else 0


def test_a_run_that_is_done_is_not_started_again(run_of) -> None:
    folder = run_of("done")
    assert made(folder) == 0
    assert made(folder) == 0
    assert starts(folder) == 1
    (only,) = read_attempts(folder)
    assert (only.job, only.code, only.how, only.reason) == ("12_3", 0, "done", "")
    assert only.began <= only.ended <= time.time()


def test_what_may_have_been_chance_is_started_again(run_of) -> None:
    folder = run_of("fail the disk is full", "killed", "done")
    assert made(folder) == 0
    assert [each.how for each in read_attempts(folder)] == ["failed", "failed", "done"]


@pytest.mark.parametrize(
    ("word", "reason"),
    [
        ("fail the loss is nan", "the loss is nan"),
        ("killed", "code 137"),
        ("says libmpi is missing", "libmpi is missing"),
    ],
)
def test_three_failures_alike_are_the_end(run_of, word, reason) -> None:
    folder = run_of(*[word] * 9)
    assert made(folder) == 1
    assert starts(folder) == 3
    assert all(reason in each.reason for each in read_attempts(folder))
    assert reason in read_status(folder)["error"]
    assert made(folder) == 1  # nor is it started again by another job
    assert starts(folder) == 3


def test_a_run_that_gets_further_each_time_may_fail_often(run_of) -> None:
    places = [f"step-{step:09d}-epoch-00001" for step in range(1, 6)]
    folder = run_of(*[f"further {place}" for place in places], "done")
    assert made(folder) == 0
    assert [each.place for each in read_attempts(folder)] == [*places, places[-1]]


@pytest.mark.parametrize(("steps", "gives_up"), [((90, 90, 90), True), ((90, 80, 85), True), ((90, 80, 95), False)])
def test_new_checkpoints_are_no_progress_if_the_run_gets_no_further(steps, gives_up) -> None:
    attempts = [Attempt("1", 0, 0, 1, "failed", "bad", f"step-{n}", step=step) for n, step in enumerate(steps)]
    assert failed_repeatedly(attempts) is gives_up


@pytest.mark.parametrize(("errors", "gives_up"), [("ababa", True), ("abab", False), ("abcde", False), ("aa a", False)])
def test_errors_that_alternate_count_as_repeated_unless_a_stop_lies_between(errors, gives_up) -> None:
    attempts = [Attempt("1", 0, 0, 1, "stopped" if error == " " else "failed", error) for error in errors]
    assert failed_repeatedly(attempts) is gives_up


def test_a_mistake_in_the_configuration_is_not_tried_again(run_of) -> None:
    folder = run_of("usage", "done")
    assert made(folder) == 1
    assert starts(folder) == 1


def test_other_runs_are_made_whatever_becomes_of_one(run_of) -> None:
    bad, good = run_of("usage", name="bad"), run_of("done", name="good")
    assert made(bad, good) == 1
    assert read_status(good)["state"] == "done"


@pytest.mark.parametrize("number", [signal.SIGUSR2, signal.SIGTERM, signal.SIGUSR1])
def test_a_signal_stops_the_run_and_leaves_the_others_for_later(run_of, number) -> None:
    first, second = run_of("until", "done", name="first"), run_of("done", name="second")

    def tell() -> None:
        while read_status(first).get("state") != "running":
            time.sleep(0.01)
        os.kill(os.getpid(), number)

    thread = threading.Thread(target=tell)
    thread.start()
    assert made(first, second) == 75
    thread.join()
    assert (starts(first), starts(second)) == (1, 0)
    assert [(each.how, each.place) for each in read_attempts(first)] == [("stopped", "step-000000007-epoch-00001")]
    assert made(first, second) == 0
    assert (starts(first), starts(second)) == (2, 1)


def test_a_stop_before_the_ranks_listen_is_a_stop(run_of) -> None:
    """SLURM's --signal goes to the ranks of a step, also to those that are still loading Python."""
    folder = run_of("unheard", "done")
    assert made(folder) == 75
    assert [(each.code, each.how) for each in read_attempts(folder)] == [(140, "stopped")]
    assert read_status(folder)["state"] == "stopped"
    assert made(folder) == 0


def test_stops_do_not_count_as_failures(run_of) -> None:
    folder = run_of("done")
    for _ in range(5):
        append_attempt(folder, Attempt("1", 0.0, 1.0, 75, "stopped"))
    assert made(folder) == 0


def test_a_history_that_was_broken_off_is_read(run_of) -> None:
    folder = run_of()
    one = Attempt("1", 0.0, 1.0, 1, "failed", "why", "step-000000001-epoch-00001")
    append_attempt(folder, one)
    with (folder / ATTEMPTS_FILE).open("a") as file:
        file.write(json.dumps({"job": "2"})[:-3] + "\n[1]\n")
    append_attempt(folder, one)
    assert read_attempts(folder) == [one, one]
    with (folder / ATTEMPTS_FILE).open("a") as file:
        file.write('{"job": "3", "be')  # cut off: the next line is a line of its own
    assert not failed_repeatedly(read_attempts(folder))
    append_attempt(folder, one)
    assert failed_repeatedly(read_attempts(folder))


@pytest.mark.parametrize("how", ["", " deaf"])
def test_a_command_that_outlives_its_ranks_is_ended_and_the_job_goes_back(run_of, monkeypatch, how) -> None:
    monkeypatch.setattr(module, "LINGER_S", 0.2)
    monkeypatch.setattr(module, "POLL_S", 0.1)
    monkeypatch.setattr(module, "KILL_DELAY_S", 0.3)
    folder = run_of(f"hangs{how}", "done")
    assert JobController([folder], command, "12_3", is_healthy=lambda _: False)() == 75
    (only,) = read_attempts(folder)
    assert (only.how, only.reason, only.place) == ("failed", "rank 1 does not answer", "step-000000003-epoch-00001")
    assert made(folder) == 0


@pytest.mark.usefixtures("in_step")
def test_a_command_whose_rank_0_is_gone_without_a_word_is_ended(run_of, monkeypatch) -> None:
    monkeypatch.setattr(module, "LINGER_S", 0.2)
    monkeypatch.setattr(module, "POLL_S", 0.1)
    folder = run_of("orphaned", "done")
    assert made(folder) == 0
    assert [each.how for each in read_attempts(folder)] == ["failed", "done"]


@pytest.mark.usefixtures("in_step")
def test_a_command_whose_ranks_ended_before_their_first_sign_of_life_is_ended(run_of, monkeypatch) -> None:
    monkeypatch.setattr(module, "LINGER_S", 0.2)
    monkeypatch.setattr(module, "POLL_S", 0.1)
    folder = run_of("mute", "done")
    assert made(folder) == 0
    assert [each.how for each in read_attempts(folder)] == ["failed", "done"]


@pytest.mark.usefixtures("in_step")
def test_ranks_that_never_come_are_not_waited_for(run_of, monkeypatch) -> None:
    monkeypatch.setattr(module, "LINGER_S", 0.2)
    monkeypatch.setattr(module, "POLL_S", 0.1)
    folder = run_of("silent", "done")
    assert made(folder) == 0
    assert [each.how for each in read_attempts(folder)] == ["failed", "done"]


def test_ranks_in_another_container_are_let_be(run_of, monkeypatch) -> None:
    monkeypatch.setattr(module, "LINGER_S", 0.0)
    monkeypatch.setattr(module, "POLL_S", 0.01)
    folder = run_of("elsewhere", "done")
    assert made(folder) == 0
    assert starts(folder) == 1


def test_a_run_that_is_cancelled_stops_and_the_others_are_made(run_of) -> None:
    first, second, third = run_of("until", name="1"), run_of("done", name="2"), run_of("done", name="3")
    append_mark(third, CANCELLED)

    def tell() -> None:
        while read_status(first).get("state") != "running":
            time.sleep(0.01)
        append_mark(first, CANCELLED)

    thread = threading.Thread(target=tell)
    thread.start()
    assert made(first, second, third) == 0
    thread.join()
    assert [each.how for each in read_attempts(first)] == ["cancelled", "stopped"]
    assert (starts(first), starts(second), starts(third)) == (1, 1, 0)


def test_a_run_that_another_job_was_made_for_is_left_alone(run_of) -> None:
    mine, others = run_of("done", name="mine"), run_of("done", name="others")
    assert JobController([others, mine], command, "12_3", owns_run=lambda run_dir: run_dir == mine)() == 0
    assert (starts(mine), starts(others)) == (1, 0)


def test_a_start_is_noted_with_the_code_that_made_it(run_of) -> None:
    folder = run_of("done")
    made(folder)
    assert read_attempts(folder)[0].code_version == code_version()


def test_no_run_is_started_when_the_jobs_time_is_nearly_over(run_of) -> None:
    folder = run_of("done")
    assert JobController([folder], command, "12_3", seconds=0.0)() == 75
    assert starts(folder) == 0


def test_a_run_that_somebody_else_makes_is_left_for_later(run_of, monkeypatch) -> None:
    monkeypatch.setattr(module, "UNLOCK_TIMEOUT_S", 0.3)
    folder = run_of("done")
    with try_lock_folder(folder) as mine:
        assert mine
        assert made(folder) == 75
    assert (starts(folder), read_attempts(folder)) == (0, [])
    assert made(folder) == 0
    assert starts(folder) == 1


def test_a_job_whose_time_was_extended_goes_on(run_of) -> None:
    folder = run_of("elsewhere")
    assert JobController([folder], command, "12_3", seconds=0.0, extension=[3600.0].pop)() == 0
    assert [each.how for each in read_attempts(folder)] == ["done"]
