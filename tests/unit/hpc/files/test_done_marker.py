"""A finished run reports its result without restarting, unless a restart could give another result."""

import json
import os
from functools import partial

import pytest

from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.files import done_marker

ROWS = "a,b,class\n" + "".join(f"{row % 7},{row % 5},{row % 2}\n" for row in range(200))


@pytest.fixture
def start(train, tmp_path):
    (tmp_path / "table.csv").write_text(ROWS)
    return partial(train, "--data.name", "tabular", "--data.root", "table.csv", "--run_dir", "run", "--json")


@pytest.mark.parametrize("ranks", ["1", pytest.param("2", marks=pytest.mark.parallel)])
def test_the_result_is_that_of_the_run(ranks, start):
    first, again = (start("--epochs", "2", "--ranks", ranks) for _ in range(2))
    assert "starting" not in again.stderr
    assert again.returncode == 0
    assert json.loads(again.stdout) == json.loads(first.stdout)
    assert first.stderr.endswith(again.stderr.partition("\n")[2])
    assert json.loads(start("--epochs", "3").stdout)["epochs"] == 3


def test_other_samples_of_the_same_size_and_date_are_noticed(start, tmp_path):
    start("--epochs", "1")
    table = tmp_path / "table.csv"
    before = table.stat()
    table.write_text(ROWS.replace("\n3,", "\n9,"))
    os.utime(table, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert "the samples are not those" in start("--epochs", "1").stderr


@pytest.mark.parametrize("file", ["record.h5", "status.json", "checkpoints/*/shared.h5", "logs/seal"])
def test_a_damaged_file_is_repaired_by_a_restart(file, start, tmp_path):
    start("--epochs", "2")
    max((tmp_path / "run").glob(file)).write_bytes(b"\xff")
    again = start("--epochs", "2")
    assert again.returncode == 0, again.stderr
    assert "starting" in again.stderr
    assert "starting" not in start("--epochs", "2").stderr


def test_own_code_and_many_files_have_no_done_marker(tmp_path, monkeypatch):
    assert not done_marker.fingerprint_inputs(resolve_config({"model": {"name": "mine:build"}}))
    images = resolve_config({"data": {"name": "images", "root": str(tmp_path)}})
    (tmp_path / "cats").mkdir()
    before = done_marker.fingerprint_inputs(images)
    (tmp_path / "cats" / "one.png").touch()
    assert done_marker.fingerprint_inputs(images) not in {before, ""}
    monkeypatch.setattr(done_marker, "MAX_FILES", 2)
    assert not done_marker.fingerprint_inputs(images)


def test_a_file_under_another_key_than_root_is_noticed(tmp_path, monkeypatch):
    monkeypatch.setattr(done_marker, "locate_data_files", lambda _: {})
    config = resolve_config({"data": {"name": "mnist-m", "backgrounds": str(tmp_path)}})
    before = done_marker.fingerprint_inputs(config)
    (tmp_path / "photo.jpg").touch()
    assert done_marker.fingerprint_inputs(config) not in {before, ""}
