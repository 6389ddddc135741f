"""Folders stay exclusive between machines that do not see each other's flocks. Here each open file is on its own."""

import errno
import fcntl
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from structlearn.hpc import run_folder
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.files.run_lock import lock_run_dir
from structlearn.hpc.locks import flock, lease
from structlearn.hpc.locks.atomic_write import append_line
from structlearn.hpc.locks.lease import Lease
from structlearn.hpc.run_folder import CONFIG_FILE, LOCK_FILE, is_locked, mark_starting, process_state, try_lock_folder
from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.doctor import lock_check
from structlearn.jobs.sweep.state import sweep_folder as sweeps

OWNER = """
import fcntl, sys, time
from pathlib import Path
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc import run_folder
from structlearn.hpc.locks import lease
from structlearn.hpc.files.run_lock import lock_run_dir
lease.HEARTBEAT_S, here, comm = 0.02, Path(sys.argv[1]), SingleProcess()
{before}
with lock_run_dir(here, comm):
    print("held", flush=True)
    input()
    {then}
"""
SECOND_RANK = """
(here / ".lock").write_text("mark")
class Second(SingleProcess):
    rank = 1
    def all_gather(self, value, what):
        return [[None, "mark"] if what.startswith("lock") else "mark", value]
comm = Second()
"""
NO_FLOCK = "fcntl.flock = lambda *_: open('/')"


def refuse(number):
    def call(*_):
        raise OSError(number, os.strerror(number))

    return call


@pytest.fixture
def apart(monkeypatch):
    monkeypatch.setattr(fcntl, "flock", lambda *_: None)
    monkeypatch.setattr(flock, "lock_scope", lambda *_, **__: os.urandom(8).hex())
    monkeypatch.setattr(lease, "HEARTBEAT_S", 0.02)
    monkeypatch.setattr(lease, "POLL_S", 0.002)


@pytest.fixture
def hurry(monkeypatch):
    """Shortens the waits; called once the owner is silent, so that a slow machine does not matter."""
    return lambda: [monkeypatch.setattr(lease, name, 0.1) for name in ("PRESUMED_DEAD_S", "TAKEOVER_S")]


@pytest.fixture
def owner(tmp_path, cold):
    """Starts a process that holds the folder."""
    made = []

    def start(before="", then="pass"):
        line, pipe = [sys.executable, "-c", OWNER.format(before=before, then=then), tmp_path], subprocess.PIPE
        made.append(subprocess.Popen(line, stdin=pipe, stdout=pipe, stderr=pipe, text=True, env=cold))
        assert made[-1].stdout.readline() == "held\n"
        return made[-1]

    yield start
    for process in made:
        with process:
            process.kill()


def left_behind(path: Path) -> Path:
    token = path / ".lock.owner" / "far-1-a-0"
    token.parent.mkdir(parents=True)
    token.touch()
    (path / LOCK_FILE).touch()
    return token


def files(path: Path):
    return {each: each.is_file() and each.read_bytes() for each in path.rglob("*")}


@pytest.mark.parametrize("ahead_s", [-86400, 0, 86400])
def test_an_owner_holds_the_folder_until_it_is_killed_whatever_its_clock(ahead_s, tmp_path, owner, apart, hurry):
    process = owner(f"time.time = lambda real=time.time: real() + {ahead_s}")
    assert is_locked(tmp_path)
    with try_lock_folder(tmp_path) as ours:
        assert not ours
    process.kill()
    process.wait(30)
    hurry()
    with lock_run_dir(tmp_path, SingleProcess()):
        pass
    assert list(files(tmp_path)) == [tmp_path / LOCK_FILE]


@pytest.mark.parametrize("has_flock", [True, False])
def test_an_owner_killed_on_this_machine_is_replaced_at_the_first_attempt(has_flock, tmp_path, owner, monkeypatch):
    process = owner("" if has_flock else NO_FLOCK)
    if not has_flock:
        monkeypatch.setattr(fcntl, "flock", refuse(errno.ENOSYS))
    with Lease(tmp_path / LOCK_FILE) as mine:
        assert not mine.try_acquire()
        process.kill()
        process.wait(30)
        assert mine.try_acquire()


def test_silent_owners_are_watched_together_and_nothing_is_changed(tmp_path, hurry, monkeypatch):
    run_dirs = [left_behind(tmp_path / name).parents[1] for name in "abc"]
    before = files(tmp_path)
    hurry()
    run_folder.watch_locks(run_dirs)
    assert not is_locked(run_dirs[-1])
    monkeypatch.setattr(time, "sleep", lambda _: pytest.fail("a second wait"))
    assert not any(map(is_locked, run_dirs))
    assert files(tmp_path) == before


@pytest.mark.parametrize("dead", [True, False])
def test_a_listing_that_is_out_of_date_takes_nothing_from_the_next_owner(dead, tmp_path, apart, monkeypatch):
    names = [left_behind(tmp_path).name] if dead else []
    monkeypatch.setattr(lease, "_observe_tokens", lambda _: lease._Observation(names, 1e9, renewed=False))
    with Lease(tmp_path / LOCK_FILE) as quick, Lease(tmp_path / LOCK_FILE) as slow:
        assert (quick.try_acquire(), slow.try_acquire(), quick.is_still_held()) == (True, False, True)
    assert list(files(tmp_path)) == [tmp_path / LOCK_FILE]


def test_a_renaming_that_is_made_but_reported_as_failed_counts(tmp_path, monkeypatch):
    monkeypatch.setattr(Path, "rename", lambda old, new: [old.replace(new), old.replace(new)])
    with try_lock_folder(tmp_path) as ours:
        assert ours.is_still_held()


@pytest.mark.parametrize("before", ["", SECOND_RANK], ids=["rank 0", "rank 1"])
@pytest.mark.parametrize("then", ["run_folder.write_final_status(here, 'failed', '', 1)", "raise TimeoutError"])
def test_a_run_that_was_suspended_and_replaced_writes_nothing(before, then, tmp_path, owner, apart, hurry):
    process = owner(before, then)
    process.send_signal(signal.SIGSTOP)
    hurry()
    with lock_run_dir(tmp_path, SingleProcess()):
        pass
    found = files(tmp_path)
    process.send_signal(signal.SIGCONT)
    assert "another process has taken this folder" in process.communicate("\n", 30)[1]
    assert (process.returncode, files(tmp_path)) == (1, found)


def test_one_command_submits_and_one_that_was_replaced_notes_nothing(tmp_path, apart, monkeypatch):
    monkeypatch.setattr(sweeps, "LOCK_TIMEOUT_S", 0)
    sweep = sweeps.SweepFolder(tmp_path)
    with sweep.locked(), Lease(sweep.metadata / LOCK_FILE) as other:
        with pytest.raises(RunError, match="has been submitting"), sweep.locked():
            pass
        assert other.acquire(30, force=True)
        time.sleep(lease.HEARTBEAT_S)
        with pytest.raises(RunError, match="has taken this sweep"):
            sweep.append_submission(sweeps.Submission(0, "slurm", {}))
    assert sweep.submissions() == []


def test_ranks_that_start_are_seen_from_another_machine(tmp_path, apart):
    (tmp_path / CONFIG_FILE).touch()
    with mark_starting(tmp_path):
        assert process_state(tmp_path) == "starting"
    assert process_state(tmp_path) == ""


def test_no_line_is_lost_where_each_machine_writes_at_the_end_that_it_has_seen(tmp_path, apart, monkeypatch):
    def write(descriptor, content):
        end = os.fstat(descriptor).st_size
        time.sleep(0.001)
        return os.pwrite(descriptor, content, end)

    monkeypatch.setattr(os, "O_APPEND", 0)
    monkeypatch.setattr(os, "write", write)
    lines = [f"{number:03}" for number in range(200)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda line: append_line(tmp_path / "lines", line), lines))
    assert sorted((tmp_path / "lines").read_text().split()) == lines
    assert len(files(tmp_path)) == 1


def test_a_folder_on_a_full_disk_can_be_held(tmp_path, monkeypatch):
    monkeypatch.setattr(Path, "mkdir", refuse(errno.EDQUOT))
    with try_lock_folder(tmp_path) as ours, try_lock_folder(tmp_path) as theirs:
        assert (ours.is_still_held(), theirs) == (True, None)


def test_nothing_is_removed_behind_a_link(tmp_path):
    token = left_behind(tmp_path / "elsewhere")
    (tmp_path / ".lock.owner").symlink_to(token.parent)
    with Lease(tmp_path / LOCK_FILE) as mine, pytest.raises(NotADirectoryError):
        mine.try_acquire(force=True)
    assert token.exists()


@pytest.mark.parametrize(
    ("kind", "options", "scope"),
    [
        ("nfs4", "rw,local_lock=none", "nfs4"), ("nfs", "nolock,local_lock=all", ""), ("nfs", "local_lock=flock", ""),
        ("lustre", "rw,flock", "lustre"), ("lustre", "rw,localflock", ""), ("beegfs", "rw", ""), ("xfs", "rw", "disk"),
    ],
)  # fmt: skip
def test_flock_is_trusted_only_where_the_mount_promises_it(kind, options, scope):
    assert flock.shared_mount_scope(kind, set(options.split(","))) == scope


@pytest.mark.parametrize(
    ("system_flock", "trusted", "second", "status", "words"),
    [
        (fcntl.flock, True, "", "ok", "flock holds between n0 and n1"),
        (lambda *_: None, False, "", "ok", "flock does not hold between n0 and n1; the owner's heartbeats"),
        (refuse(errno.ENOSYS), False, "", "ok", "flock is not supported"),
        (lambda *_: None, True, "", "fail", "both ranks have got this folder"),
        (fcntl.flock, True, "unseen", "fail", "cannot be locked on n1"),
    ],
)
def test_doctor_says_what_holds(system_flock, trusted, second, status, words, tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", system_flock)
    monkeypatch.setattr(flock, "lock_scope", lambda descriptor, **_: "all" if trusted else str(descriptor))
    barrier = threading.Barrier(2, timeout=30)
    with ThreadPoolExecutor(2) as pool:
        tried = pool.map(lock_check.try_locks, [tmp_path, tmp_path / second], [0, 1], [barrier.wait] * 2)
    (found,) = lock_check.lock_findings([{"node": f"n{rank}", "locks": each} for rank, each in enumerate(tried)])
    assert (found.status, "after 30 s" in found.finding) == (status, not trusted)
    assert words in found.finding
