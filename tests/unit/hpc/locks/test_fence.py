"""A run that has lost its folder changes nothing in it."""

import pytest

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.files.checkpoints import tensorfile
from structlearn.hpc.files.checkpoints.manager import CheckpointManager
from structlearn.hpc.locks.fence import write_fence
from structlearn.hpc.run_folder import read_status, try_lock_folder
from structlearn.jobs.ranks.start_training import _write_final_status


def test_a_checkpoint_during_which_the_folder_is_lost_is_neither_completed_nor_removed(tmp_path, monkeypatch):
    checkpoints, write, found = CheckpointManager(tmp_path, SingleProcess(), "id", 1), tensorfile.write_state, []
    checkpoints.save(1, 0, {}, {})

    def suspended(*arguments):
        entry = write(*arguments)
        found.extend(sorted(tmp_path.rglob("*")))
        return entry

    def check():
        if found:
            raise SystemExit

    monkeypatch.setattr(tensorfile, "write_state", suspended)
    with write_fence(check), pytest.raises(SystemExit):
        checkpoints.save(2, 0, {}, {})
    assert sorted(tmp_path.rglob("*")) == found


def test_a_launcher_leaves_the_status_to_the_run_that_holds_the_folder(tmp_path):
    with try_lock_folder(tmp_path):
        _write_final_status(tmp_path, "failed", "", 1, patience_s=0)
    assert read_status(tmp_path) == {}
    _write_final_status(tmp_path, "failed", "", 1)
    assert read_status(tmp_path)["state"] == "failed"
