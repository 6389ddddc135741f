"""A run that has lost its folder changes nothing in it."""

import pytest

from structlearn.hpc.comm.alone import Alone
from structlearn.hpc.config.fence import fenced
from structlearn.hpc.config.folder import held, read_status
from structlearn.hpc.files import tensorfile
from structlearn.hpc.files.checkpoint import Checkpoints
from structlearn.jobs.ranks.train import _note_end


def test_a_checkpoint_during_which_the_folder_is_lost_is_neither_completed_nor_removed(tmp_path, monkeypatch):
    checkpoints, write, found = Checkpoints(tmp_path, Alone(), "id", 1, print), tensorfile.write, []
    checkpoints.save(1, 0, {}, {})

    def suspended(*arguments):
        entry = write(*arguments)
        found.extend(sorted(tmp_path.rglob("*")))
        return entry

    def check():
        if found:
            raise SystemExit

    monkeypatch.setattr(tensorfile, "write", suspended)
    with fenced(check), pytest.raises(SystemExit):
        checkpoints.save(2, 0, {}, {})
    assert sorted(tmp_path.rglob("*")) == found


def test_a_launcher_leaves_the_status_to_the_run_that_holds_the_folder(tmp_path):
    with held(tmp_path):
        _note_end(tmp_path, "failed", "", 1, patience_s=0)
    assert read_status(tmp_path) == {}
    _note_end(tmp_path, "failed", "", 1)
    assert read_status(tmp_path)["state"] == "failed"
