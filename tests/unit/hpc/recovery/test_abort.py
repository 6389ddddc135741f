"""The end of a run that cannot go on: its exit code, its message, its status."""

import json
import os
import socket
import subprocess
import sys
import time
from functools import partial

import pytest
from waiting import PATIENCE_S

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.files.heartbeat import is_any_process_gone
from structlearn.hpc.recovery import abort
from structlearn.hpc.recovery.abort import abort_all_ranks, exit_on_device_failure
from structlearn.hpc.runtime.errors import RankTimeoutError, RunError


class Leaving(SingleProcess):
    """Two ranks, the other of which is gone."""

    rank, size = 1, 2

    def is_rank_failure(self, error):
        return isinstance(error, ConnectionError)


GONE = ConnectionError("read failed")
CASES = [  # (what went wrong, is there a checkpoint, the exit code, the state, words of the message)
    (
        GONE,
        True,
        75,
        "stopped",
        ["another rank, or the network to it, is gone (ConnectionError: read failed)", "again"],
    ),
    (GONE, False, 1, "failed", ["is gone"]),
    (ConnectionError("process_vm_readv failed (errno 1)"), False, 1, "failed", ["MPIR_CVAR_CH4_CMA_ENABLE=0"]),
    (ConnectionError("process_vm_readv failed (errno 14)"), False, 1, "failed", ["is gone"]),
    (RankTimeoutError("waited 3 s"), True, 75, "stopped", ["waited 3 s. No response from rank 0", "again"]),
    (RankTimeoutError("waited 3 s"), False, 1, "failed", ["waited 3 s"]),
    (RunError("the disk is full"), True, 1, "failed", ["the disk is full"]),
    (ValueError("a mistake"), True, 1, "failed", ["ValueError: a mistake"]),
]


@pytest.mark.parametrize(("error", "checkpoint", "code", "state", "words"), CASES)
def test_what_ends_a_run_decides_whether_it_can_go_on(error, checkpoint, code, state, words, tmp_path, capsys):
    (tmp_path / "logs").mkdir()
    if checkpoint:
        (tmp_path / "checkpoints" / "step-00000001").mkdir(parents=True)
        (tmp_path / "checkpoints" / "step-00000001" / "manifest.json").touch()
    config = validate_config({"run_dir": str(tmp_path)})
    assert abort_all_ranks(error, config, Leaving(), holding=True) == code
    status = json.loads((tmp_path / "status.json").read_text())
    assert status["state"] == state
    said = capsys.readouterr().err
    for word in words:
        assert word in said
        assert word in status["error"]
    assert said.startswith("structlearn: rank 1: ")
    kept = (tmp_path / "logs" / "rank-0001.err").exists()
    assert kept == (not isinstance(error, RunError))  # nobody foresaw it


@pytest.mark.parametrize(("later_s", "kept"), [(-600, "a mistake"), (600, "is gone")])
def test_the_first_error_of_a_start_stays_in_the_status(later_s, kept, tmp_path):
    config = validate_config({"run_dir": str(tmp_path)})
    abort_all_ranks(ValueError("a mistake"), config, Leaving(), holding=True)
    abort_all_ranks(GONE, config, Leaving(), holding=True, began=time.time() + later_s)
    assert kept in json.loads((tmp_path / "status.json").read_text())["error"]


def test_a_rank_that_is_lost_is_gone_for_mpi_a_moment_before_it_is_for_the_kernel(tmp_path, capsys, monkeypatch):
    (tmp_path / "logs").mkdir()
    victim = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    now, describe = time.time(), abort.describe_last_heartbeats
    for rank, pid in ((0, victim.pid), (1, os.getpid())):
        sign = {"rank": rank, "pid": pid, "host": socket.gethostname(), "heartbeat": now, "doing": "training"}
        (tmp_path / "logs" / f"rank-{rank:04d}.json").write_text(json.dumps(sign))

    def look_then_kill(run_dir):
        is_gone = is_any_process_gone(run_dir)
        victim.kill()
        return is_gone

    monkeypatch.setattr(abort, "is_any_process_gone", look_then_kill)
    monkeypatch.setattr(abort, "describe_last_heartbeats", partial(describe, clock=lambda: now))
    monkeypatch.setattr(abort, "PROCESS_EXIT_WAIT_S", PATIENCE_S)
    abort_all_ranks(GONE, validate_config({"run_dir": str(tmp_path)}), Leaving(), holding=True)
    victim.wait()
    assert f"rank 0 ({socket.gethostname()}, pid {victim.pid}): training at start, 0 s ago; that process is gone" in (
        capsys.readouterr().err
    )


def test_a_device_that_fails_ends_all_ranks_where_they_cannot_go_on_without_one():
    """Only ranks of Open MPI with ULFM can: see tests/parallel/test_survival.py."""
    exit_on_device_failure(MemoryError("no room"), validate_config({}), Leaving())
