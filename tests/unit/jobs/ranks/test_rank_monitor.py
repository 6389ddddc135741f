"""Which rank ended first, and that none is left."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import psutil
import pytest
from waiting import PATIENCE_S, wait_until

from structlearn.jobs.ranks.mpi_launch import HOST, RankMonitor

Processes = list["subprocess.Popen[bytes]"]


@pytest.fixture
def processes() -> Iterator[Processes]:
    """Three that do nothing."""
    started = [subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"]) for _ in range(3)]
    yield started
    for process in started:
        process.kill()
        process.wait()


def sign(run_dir: Path, rank: int, pid: int, heartbeat: float, host: str = HOST) -> None:
    (run_dir / "logs").mkdir(exist_ok=True)
    text = {"rank": rank, "pid": pid, "host": host, "heartbeat": heartbeat, "doing": "training", "step": 10 * rank}
    (run_dir / "logs" / f"rank-{rank:04d}.json").write_text(json.dumps(text))


def settle(monitor: RankMonitor, looks: int = 2) -> None:
    """Wait until the watch has begun and completed so many looks. Before each, it asks whether it is closed."""
    with patch.object(monitor._closed, "is_set", wraps=monitor._closed.is_set) as asked:
        wait_until(lambda: asked.call_count > looks)


@pytest.mark.parametrize("killed", [0, 1, 2])
def test_the_rank_that_was_killed_is_named_though_the_others_follow(
    killed: int, processes: Processes, tmp_path: Path
) -> None:
    with RankMonitor(tmp_path, 3) as monitor:
        for rank, process in enumerate(processes):
            sign(tmp_path, rank, process.pid, time.time())
        settle(monitor)
        assert str(monitor) == "a rank"
        processes[killed].kill()
        processes[killed].wait()
        settle(monitor)
        for process in processes:
            process.kill()
            process.wait()
    pid = processes[killed].pid
    assert str(monitor) == f"rank {killed} ({HOST}, pid {pid}), last seen training at step {10 * killed},"


def test_signs_of_an_earlier_start_name_nobody(processes: Processes, tmp_path: Path) -> None:
    sign(tmp_path, 0, processes[0].pid, time.time() - 100)
    with RankMonitor(tmp_path, 3) as monitor:
        settle(monitor)
        processes[0].kill()
        processes[0].wait()
        settle(monitor)
    assert str(monitor) == "a rank"


def test_ranks_that_never_gave_a_sign_are_not_waited_for(tmp_path: Path) -> None:
    with RankMonitor(tmp_path, 3) as monitor:
        pass
    assert str(monitor) == "a rank"


@pytest.mark.parametrize("stopped", [False, True])
def test_no_rank_is_left_when_their_command_is_over(stopped: bool, processes: Processes, tmp_path: Path) -> None:
    with RankMonitor(tmp_path, 3) as monitor:
        for rank, process in enumerate(processes):
            sign(tmp_path, rank, process.pid, time.time())
            if stopped:
                process.send_signal(signal.SIGSTOP)
        settle(monitor)
        processes[0].kill()  # the watch goes on after the first
        settle(monitor)
    assert [process.poll() for process in processes] == [-signal.SIGKILL] * 3


def test_a_rank_that_gives_its_first_sign_after_another_ended_is_ended_too(
    processes: Processes, tmp_path: Path
) -> None:
    with RankMonitor(tmp_path, 3) as monitor:
        sign(tmp_path, 0, processes[0].pid, time.time())
        settle(monitor)
        processes[0].kill()
        processes[0].wait()
        settle(monitor)
        sign(tmp_path, 1, processes[1].pid, time.time())
        settle(monitor)
    assert processes[1].poll() == -signal.SIGKILL
    assert str(monitor).startswith("rank 0 ")
    assert processes[2].poll() is None


def test_a_process_of_another_machine_with_the_same_number_is_left_alone(processes: Processes, tmp_path: Path) -> None:
    with RankMonitor(tmp_path, 3) as monitor:
        sign(tmp_path, 0, processes[0].pid, time.time(), "elsewhere")
        settle(monitor)
    assert processes[0].poll() is None


@pytest.mark.parametrize("patience_s", [None, 0.2])
def test_ranks_that_do_not_end_after_the_first_are_ended_unless_they_may_go_on(
    patience_s: float | None, processes: Processes, tmp_path: Path
) -> None:
    """One that has stopped would keep mpiexec, and so the command, for ever."""
    with RankMonitor(tmp_path, 3, patience_s) as monitor:
        for rank, process in enumerate(processes):
            sign(tmp_path, rank, process.pid, time.time())
        processes[1].send_signal(signal.SIGSTOP)
        settle(monitor)
        assert processes[2].poll() is None
        processes[0].kill()
        processes[0].wait()
        if patience_s is None:
            settle(monitor, looks=20)
        else:
            for process in processes[1:]:
                process.wait(PATIENCE_S)
        assert [process.poll() is None for process in processes[1:]] == [patience_s is None] * 2


def test_ranks_of_another_command_in_the_same_folder_are_left_alone(tmp_path: Path) -> None:
    """They train there; this command has come too late, and will be told so."""
    program = (
        "from subprocess import DEVNULL, Popen\n"
        "print(Popen(['sleep', '600'], stdout=DEVNULL, stderr=DEVNULL, start_new_session=True).pid)"
    )
    pid = int(subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout)
    try:
        with RankMonitor(tmp_path, 2) as monitor:
            sign(tmp_path, 0, pid, time.time())
            settle(monitor)
        assert psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
        assert str(monitor) == "a rank"
    finally:
        os.kill(pid, signal.SIGKILL)


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs Linux's /proc")
def test_no_descriptor_stays_open(processes: Processes, tmp_path: Path) -> None:
    before = len(list(Path("/proc/self/fd").iterdir()))
    with RankMonitor(tmp_path, 3) as monitor:
        for rank, process in enumerate(processes):
            sign(tmp_path, rank, process.pid, time.time())
        settle(monitor)
    assert len(list(Path("/proc/self/fd").iterdir())) == before
