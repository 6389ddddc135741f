"""An error of the file system is not taken for a missing file."""

import errno
import os

import pytest

from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.finished_record import read_finished_record
from structlearn.hpc.run_folder import (
    CHECKPOINTS_DIR,
    MANIFEST_FILE,
    RECORD_FILE,
    complete_checkpoints,
    has_results,
    is_resumable,
)
from structlearn.hpc.runtime import io_retry
from structlearn.hpc.script.checkpoints import _next_number
from structlearn.jobs.ranks.start_training import is_done_without_checkpoint
from structlearn.jobs.sweep.search.stored import has_search
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


def fail_below(monkeypatch, folder, *functions, code=errno.EIO):
    """Let functions of `os` fail for the paths below a folder, as they do while its server is away."""

    def failing(original):
        def call(path, *args, **options):
            if str(path).startswith(f"{folder}/"):
                raise OSError(code, os.strerror(code))
            return original(path, *args, **options)

        return call

    for name in functions:
        monkeypatch.setattr(os, name, failing(getattr(os, name)))


@pytest.mark.parametrize(
    "ask",
    [
        pytest.param(is_resumable, id="checkpoint"),
        pytest.param(has_results, id="results"),
        pytest.param(load_frozen_config, id="configuration"),
        pytest.param(_next_number, id="checkpoint of a script"),
        pytest.param(lambda folder: has_search(SweepFolder(folder)), id="search"),
        pytest.param(lambda folder: SweepFolder(folder).has_removed("0123456789ab"), id="run of a sweep"),
    ],
)
def test_what_cannot_be_looked_up_is_not_missing(tmp_path, monkeypatch, ask):
    checkpoint = tmp_path / CHECKPOINTS_DIR / "step-000000007-epoch-00001"
    checkpoint.mkdir(parents=True)
    (checkpoint / MANIFEST_FILE).touch()
    with monkeypatch.context() as patch:
        fail_below(patch, tmp_path, "stat", "lstat")
        with pytest.raises(OSError, match="Input/output error"):
            ask(tmp_path)


def test_a_record_that_cannot_be_looked_up_may_be_complete(tmp_path, monkeypatch):
    monkeypatch.setattr(io_retry, "RETRY_DELAYS_S", ())
    with monkeypatch.context() as patch:
        fail_below(patch, tmp_path, "stat")
        with pytest.raises(io_retry.UnreadableFileError):
            read_finished_record(tmp_path / RECORD_FILE)


def test_a_file_in_place_of_a_folder_has_no_results(tmp_path):
    (tmp_path / "file").touch()
    assert not has_results(tmp_path / "file")
    assert not has_results(tmp_path / "missing")


@pytest.mark.parametrize("private", range(3))
def test_a_private_checkpoint_hides_no_other(tmp_path, monkeypatch, private):
    folders = [tmp_path / CHECKPOINTS_DIR / f"step-{step}" for step in range(3)]
    for folder in folders:
        folder.mkdir(parents=True)
        (folder / MANIFEST_FILE).touch()
    with monkeypatch.context() as patch:
        fail_below(patch, folders.pop(private), "stat", code=errno.EACCES)
        assert sorted(complete_checkpoints(tmp_path)) == folders


def test_a_finished_run_whose_record_cannot_be_looked_up_is_not_trained_again(tmp_path, monkeypatch):
    (tmp_path / "status.json").write_text('{"state": "done"}')
    (tmp_path / RECORD_FILE).touch()
    assert is_done_without_checkpoint(tmp_path)
    with monkeypatch.context() as patch:
        fail_below(patch, tmp_path, "stat")
        with pytest.raises(OSError, match="Input/output error"):
            is_done_without_checkpoint(tmp_path)
