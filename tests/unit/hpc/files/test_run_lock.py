"""One run at a time in a folder."""

import fcntl
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.files import run_lock
from structlearn.hpc.files.run_lock import lock_run_dir
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import is_locked
from structlearn.hpc.runtime.errors import ConfigError, RunError

ROOT = Path(__file__).parents[4]

HOLD = """
import sys, time
from pathlib import Path
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.files.run_lock import lock_run_dir
with lock_run_dir(Path(sys.argv[1]), SingleProcess()):
    print("held", flush=True)
    time.sleep(60)
"""


@pytest.fixture(autouse=True)
def _impatient(monkeypatch):
    monkeypatch.setattr(run_lock._acquire_lock, "__defaults__", (0.3,))


@pytest.fixture
def holder(tmp_path):
    """Another process that trains in the folder."""
    process = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(tmp_path)], stdout=subprocess.PIPE, text=True,
        env=os.environ | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"},
    )  # fmt: skip
    assert process.stdout.readline() == "held\n"
    yield process
    process.kill()
    process.wait()
    process.stdout.close()


@pytest.fixture
def taken(tmp_path):
    """The folder's lock, held by somebody."""
    descriptor = os.open(tmp_path / ".lock", os.O_RDWR | os.O_CREAT)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    yield
    os.close(descriptor)


def test_a_second_process_is_refused_until_the_first_is_killed(tmp_path, holder):
    with (
        pytest.raises(RunError, match="another process is training in this folder"),
        lock_run_dir(tmp_path, SingleProcess()),
    ):
        raise AssertionError("two runs in one folder")
    holder.kill()
    assert holder.wait() == -9
    with lock_run_dir(tmp_path, SingleProcess()):
        pass


def test_one_whose_meeting_fails_lets_go_of_the_folder(tmp_path):
    """A rank that is lost while the others take over its folder: those who are left try again."""

    class Lost(SingleProcess):
        def all_gather(self, value, what):
            raise RuntimeError("a rank is lost")

    with pytest.raises(RuntimeError, match="a rank is lost"), lock_run_dir(tmp_path, Lost()):
        raise AssertionError("it never comes so far")
    with lock_run_dir(tmp_path, SingleProcess()):
        pass


def test_a_run_waits_a_moment_for_one_that_is_just_ending(tmp_path, monkeypatch):
    monkeypatch.setattr(run_lock._acquire_lock, "__defaults__", (30.0,))
    descriptor = os.open(tmp_path / ".lock", os.O_RDWR | os.O_CREAT)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    tries = []

    def sleep(seconds: float) -> None:
        tries.append(seconds)
        os.close(descriptor)

    monkeypatch.setattr(run_lock.time, "sleep", sleep)
    with lock_run_dir(tmp_path, SingleProcess()):
        assert len(tries) == 1


def test_the_folder_is_made_where_there_is_none(tmp_path):
    with lock_run_dir(tmp_path / "new" / "run", SingleProcess()):
        assert (tmp_path / "new" / "run").is_dir()


def test_the_lock_is_released_at_the_end_and_after_an_error(tmp_path):
    with lock_run_dir(tmp_path, SingleProcess()):
        pass
    with pytest.raises(ValueError, match="the run failed"), lock_run_dir(tmp_path, SingleProcess()):
        raise ValueError("the run failed")
    with lock_run_dir(tmp_path, SingleProcess()):
        pass


def test_two_folders_do_not_disturb_each_other(tmp_path, taken):
    with lock_run_dir(tmp_path / "other", SingleProcess()):
        pass


def open_files() -> int:
    return len(list(Path("/proc/self/fd").glob("*")))


def test_no_file_stays_open_when_the_lock_is_refused(tmp_path, taken):
    before = open_files()
    for _ in range(2):
        with pytest.raises(RunError), lock_run_dir(tmp_path, SingleProcess()):
            pass
    assert open_files() == before


class Second(SingleProcess):
    """A rank that is not the first: it hears what rank 0 found, and what it has written into the folder."""

    rank, size = 1, 2

    def __init__(self, problem: str | None, mark: str) -> None:
        self.of_rank_0 = {"lock the run folder": [problem, mark], "look for the run folder": mark}

    def all_gather(self, value, what):
        return [self.of_rank_0[what], value]


def test_only_the_first_rank_locks_and_all_of_them_refuse(tmp_path, taken):
    (tmp_path / ".lock").write_text("mark")  # it does not take the lock, though another has it
    with lock_run_dir(tmp_path, Second(None, "mark")):
        pass
    with pytest.raises(RunError, match="taken"), lock_run_dir(tmp_path, Second("taken", "")):
        raise AssertionError("this rank must not go on")


@pytest.mark.parametrize("there", [True, False])
def test_a_rank_that_does_not_see_the_folder_of_the_first_refuses(there, tmp_path, monkeypatch):
    """Another folder of the same name, or none: after some patience, for a network file system may be late."""
    folder = tmp_path / "run"
    if there:
        folder.mkdir()
        (folder / ".lock").write_text("of another run")
    clock = iter(range(100))
    monkeypatch.setattr(run_lock.time, "monotonic", lambda: float(next(clock)))
    monkeypatch.setattr(run_lock.time, "sleep", lambda _: None)
    with pytest.raises(ConfigError, match="rank 1 does not see"), lock_run_dir(folder, Second(None, "mark")):
        raise AssertionError("this rank must not go on")


def test_a_file_system_without_locks_costs_no_wait(tmp_path, monkeypatch):
    def unsupported(*_):
        raise OSError(95, "Operation not supported")

    def wait(_):
        raise AssertionError("a lock that there is not will not come free")

    monkeypatch.setattr(fcntl, "flock", unsupported)
    monkeypatch.setattr(run_lock.time, "sleep", wait)
    with lock_run_dir(tmp_path, SingleProcess()):
        assert (tmp_path / ".lock").exists()


def test_an_excluded_rank_neither_writes_nor_excludes_the_others(tmp_path):
    (tmp_path / ".lock").write_text("mark\nearlier 1")
    with lock_run_dir(tmp_path, Second(None, "mark"), owns_process=False):
        run_lock.exclude_ranks(tmp_path, [10])
        write_atomically(tmp_path / "status.json", "before")
        run_lock.exclude_ranks(tmp_path, [1, 10])  # as the other side does
        with pytest.raises(RunError, match="cut off"):
            write_atomically(tmp_path / "status.json", "after")
        with pytest.raises(RunError, match="cut off"):
            run_lock.exclude_ranks(tmp_path, [0])
    assert (tmp_path / "status.json").read_text() == "before"
    assert (tmp_path / ".lock").read_text() == "mark\nearlier 1\nmark 10\nmark 1"


def test_survivors_take_over_although_the_lost_rank_0_keeps_its_flock(tmp_path, holder):
    with lock_run_dir(tmp_path, Second(None, (tmp_path / ".lock").read_text()), owns_process=False):
        run_lock.exclude_ranks(tmp_path, [0])
        with lock_run_dir(tmp_path, SingleProcess(), owns_process=False, takes_over=True):
            write_atomically(tmp_path / "status.json", "of the survivors")
            holder.kill()
            holder.wait()
            assert is_locked(tmp_path)


def test_a_wait_for_a_silent_holder_is_announced_once(tmp_path, monkeypatch, capsys):
    clock, acquire = SimpleNamespace(now=0.0), run_lock.Lease.try_acquire

    def sleep(_):
        clock.now += run_lock.TAKEOVER_S / 10

    def acquire_after_silence(lease, **options):
        return acquire(lease, **options) if clock.now >= run_lock.TAKEOVER_S else None

    monkeypatch.setattr(run_lock, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=sleep))
    monkeypatch.setattr(run_lock.Lease, "try_acquire", acquire_after_silence)
    with lock_run_dir(tmp_path, SingleProcess()):
        [notice] = capsys.readouterr().err.splitlines()
    assert str(tmp_path) in notice
    assert "heartbeat" in notice
