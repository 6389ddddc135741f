"""A sweep whose files a scratch disk has deleted, or that has moved with its inputs."""

import os
import shutil
from pathlib import Path

import h5py
import pytest

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config, load_frozen_config, resolve_run_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.finished_record import read_finished_record
from structlearn.hpc.run import train_run
from structlearn.hpc.run_folder import INPUTS_FILE, RECORD_FILE, STATUS_FILE, has_finished, read_status
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.jobs.commands.retry import retry_runs
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.ranks.start_training import is_done_without_checkpoint
from structlearn.jobs.sweep.file.expansion import load_sweep
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

SMALL = {"epochs": 1, "data": {"name": "digits", "train_size": 64}, "model": {"name": "mlp", "widths": [8]}}


def train(config):
    freeze_config(config)
    assert train_run(config, SingleProcess(), StopRequest(), progress="none") == 0


def tuning(base):
    model = SMALL["model"] | {"weights": str(base)}
    return SMALL | {"model": model, "regularizers": [{"name": "distill", "teacher": str(base)}]}


def sweep_file(project, base="base"):
    path = project / "sweep.yaml"
    path.write_text(repr(tuning(project / base) | {"run_dir": str(project / "tuned")}))
    return path


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    project = tmp_path_factory.mktemp("scratch")
    train(resolve_run_config(SMALL | {"run_dir": str(project / "base")}))
    (run,) = load_sweep(sweep_file(project)).runs
    SweepFolder(project / "tuned").add_runs([run])
    train(run.config)
    return project.rename(project.with_name(f"{project.name}-moved")), run.id


@pytest.fixture
def run_dir(trained, tmp_path):
    """The sweep's run, in a project that has moved to `tmp_path`."""
    shutil.copytree(trained[0], tmp_path, dirs_exist_ok=True)
    return tmp_path / "tuned" / trained[1]


@pytest.mark.parametrize("lost", [None, INPUTS_FILE, STATUS_FILE, "config.yaml", "../sweep/runs.json"])
def test_a_moved_sweep_stays_done(run_dir, tmp_path, capsys, lost):
    if lost:
        (run_dir / lost).unlink()
    submit_sweep(sweep_file(tmp_path), [], "debug", dry_run=True, as_json=False)
    out, err = capsys.readouterr()
    assert "nothing to submit" in out
    assert "is taken for the moved" in err


def test_weights_are_recognized_by_their_content(run_dir, tmp_path):
    (tmp_path / "base").rename(tmp_path / "renamed")
    train(resolve_run_config(SMALL | {"run_dir": str(tmp_path / "base"), "seed": 1}))
    assert load_sweep(sweep_file(tmp_path, "renamed")).runs[0].id == run_dir.name
    assert load_sweep(sweep_file(tmp_path, "base")).runs[0].id != run_dir.name


def test_a_moved_run_resumes_with_its_identity_and_the_recorded_paths(run_dir, tmp_path):
    values, before = tuning(tmp_path / "base") | {"run_dir": str(run_dir)}, load_frozen_config(run_dir)
    assert compute_run_id(resolve_run_config(values)) == compute_run_id(before)
    train(resolve_run_config(values | {"epochs": 2}))
    finished = read_finished_record(run_dir / RECORD_FILE)
    assert finished.status["epoch"] == 2
    assert finished.config.count(before.model.weights) == 2


def test_a_record_alone_keeps_a_run_done_and_is_not_overwritten(run_dir):
    status, record = read_status(run_dir), (run_dir / RECORD_FILE).read_bytes()
    for path in filter(Path.is_file, list(run_dir.rglob("*"))):
        if path.name != RECORD_FILE:
            path.unlink()
    for key in ("state", "ended_by", "epoch", "step", "test_accuracy", "valid_loss", "parameters"):
        assert read_status(run_dir)[key] == status[key]
    assert is_done_without_checkpoint(run_dir)
    with pytest.raises(ConfigError, match="has the complete record"):
        train(resolve_run_config(tuning(run_dir.parents[1] / "base") | {"run_dir": str(run_dir)}))
    assert (run_dir / RECORD_FILE).read_bytes() == record


def test_a_run_without_its_record_is_lost_until_its_checkpoint_restores_it(run_dir, tmp_path, capsys):
    before = read_finished_record(run_dir / RECORD_FILE).status
    (run_dir / RECORD_FILE).unlink()
    assert (read_status(run_dir)["state"], has_finished(run_dir)) == ("lost", True)
    submit_sweep(sweep_file(tmp_path), [], "debug", dry_run=True, as_json=False)
    assert "the record of 1 finished run is missing" in capsys.readouterr().err
    train(load_sweep(sweep_file(tmp_path)).runs[0].config)
    assert read_finished_record(run_dir / RECORD_FILE).status == before


def test_a_run_with_an_empty_record_is_not_done(run_dir):
    (run_dir / RECORD_FILE).write_bytes(b"")
    assert read_status(run_dir)["state"] == "lost"


DAMAGE = {
    "cut in the superblock": lambda content: content[:20],
    "cut in the HDF5 part": lambda content: content[:3000],
    "cut in the copy's header": lambda content: content[: content.index(b"SLPACK1") + 3],
    "cut in the checksum": lambda content: content[:-1],
    "only zeros": lambda content: bytes(len(content)),
    "zeros at the end": lambda content: content[:3000].ljust(len(content), b"\0"),
    "zeros in the middle": lambda content: content[:3000] + bytes(4096) + content[7096:],
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_run_with_a_damaged_record_is_not_done(run_dir, damage):
    record = run_dir / RECORD_FILE
    record.write_bytes(DAMAGE[damage](record.read_bytes()))
    if damage != "zeros in the middle":  # all others are found without reading the whole file
        os.utime(record, (0, 0))
    assert (read_status(run_dir)["state"], has_finished(run_dir)) == ("lost", True)
    (run_dir / STATUS_FILE).unlink()
    assert read_status(run_dir).get("state") != "done"


def test_a_whole_record_needs_no_hdf5_and_an_edited_one_stays_done(run_dir, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(h5py, "File", lambda *_, **__: pytest.fail("the record was opened with h5py"))
        (run_dir / RECORD_FILE).touch()
        assert read_status(run_dir)["state"] == "done"
    with h5py.File(run_dir / RECORD_FILE, "r+") as file:
        file["epochs/train_loss"][0] = 1
    assert read_status(run_dir)["state"] == "done"


@pytest.mark.parametrize("command", ["submit", "retry"])
def test_a_damaged_record_is_restored_and_kept_aside(run_dir, tmp_path, command):
    record = run_dir / RECORD_FILE
    before, cut = read_finished_record(record).status, record.read_bytes()[:-1]
    record.write_bytes(cut)
    if command == "submit":
        assert submit_sweep(sweep_file(tmp_path), [], "debug", dry_run=False, as_json=False) == 0
    else:
        load_sweep(sweep_file(tmp_path)).runs[0].freeze()  # the project has moved
        assert retry_runs(run_dir.parent, "debug", failed=False) == 0
    assert (read_status(run_dir)["state"], read_finished_record(record).status) == ("done", before)
    assert [path.read_bytes() for path in run_dir.glob("logs/damaged-*")] == [cut]


def test_a_complete_record_is_kept_if_only_an_earlier_checkpoint_is_left(tmp_path):
    config = resolve_run_config(SMALL | {"run_dir": str(tmp_path), "epochs": 2, "checkpoint": {"min_interval_s": 0}})
    train(config)
    record = (tmp_path / RECORD_FILE).read_bytes()
    shutil.rmtree(max(tmp_path.glob("checkpoints/step-*")))
    train(config)
    assert [path.read_bytes() for path in tmp_path.glob("logs/record-*.h5")] == [record]
