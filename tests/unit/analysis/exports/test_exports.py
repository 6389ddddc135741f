"""Exports, read back by the programs that they are made for."""

import hashlib
import json
import sys
from dataclasses import replace

import h5py
import numpy as np
import pandas as pd
import pytest
from wandb_stand_in import synced

from structlearn.analysis import exports, load
from structlearn.analysis.exports.history import iter_histories


@pytest.fixture
def records(tmp_path, write_run, config_of):
    """A run with all kinds of curves, one that has failed, and one without an epoch."""
    config = config_of(data__root="/home/somebody/images/", data__files=["~/somebody/a.csv", "own/b.csv"], note="=1+é")
    with h5py.File(write_run(tmp_path / "my runs/a", config=config, answer_epoch=2), "a") as file:
        file["epochs/valid_loss"][1:] = np.nan, np.inf
        file["steps/step"], file["steps/loss"] = [20, 40, 30, 50], [4.0, 3.0, 2.0, 1.0]
        file["structure/widths"], file["structure/layers"] = [[8, 4], [6, 3], [5, 3]], ["x.0", "x.1"]
        file["alrao/posterior"], file["alrao/step"] = [[0.25, 0.75]], [40]
        file["alrao/heads_lost"], file["alrao/units_lost"] = [0], [3]
    write_run(tmp_path / "my runs/deep/b", config=config_of(seed=1, optimizer__lr=0.5), state="running")
    (tmp_path / "my runs/deep/b/status.json").write_text('{"state": "failed", "error": "on the host of somebody"}')
    write_run(tmp_path / "my runs/c", epochs=0, state="stopped")
    return load(tmp_path / "my runs")


def expected_curves(records):
    """Some curves of run a, by their axis and name."""
    epochs = records.epochs.query("run == 'a'").set_index("epoch")
    return {
        ("epoch", "epochs/test_accuracy"): list(epochs["test_accuracy"].items()),
        ("epoch", "epochs/valid_loss"): [(1, epochs["valid_loss"][1]), (3, np.inf)],
        ("epoch", "width/x.0"): [(1, 8), (2, 6), (3, 5)],
        ("step", "steps/loss"): [(20, 4), (40, 3), (41, 2), (61, 1)],
        ("step", "posterior/1"): [(40, 0.75)],
    }


def test_csv_has_every_frame_to_the_last_digit(records, tmp_path):
    folder = exports.write(records, "csv", tmp_path)
    read = {file.stem: pd.read_csv(file, dtype=object) for file in folder.iterdir()}
    assert read.keys() == vars(records).keys() - {"name", "problems", "study"}
    for name, frame in read.items():
        assert list(frame) == list(getattr(records, name))
        numbers = getattr(records, name).select_dtypes("number")
        np.testing.assert_array_equal(frame[list(numbers)].map(float).astype(float), numbers)
    assert read["runs"]["config.note"][0] == "'=1+é"


def test_tensorboard_reads_curves_and_hyperparameters_once(records, tmp_path):
    pytest.importorskip("tensorboard")
    from tensorboard.backend.event_processing.event_multiplexer import EventMultiplexer
    from tensorboard.plugins.hparams import metadata

    exports.write(records, "tensorboard", tmp_path)
    read = EventMultiplexer().AddRunsFromDirectory(str(exports.write(records, "tensorboard", tmp_path))).Reload()
    assert set(read.Runs()) == {"a", "deep/b", "c"}
    for (_, name), points in expected_curves(records).items():
        assert [(each.step, each.value) for each in read.Scalars("a", name)] == [(x, np.float32(y)) for x, y in points]
    assert np.diff([each.wall_time for each in read.Scalars("a", "epochs/lr")]) == pytest.approx([1.25, 1.25])
    assert read.Scalars("a", "result/test_accuracy")[0].value == np.float32(records.epochs["test_accuracy"][1])
    content = read.PluginRunToTagToContent("hparams")["deep/b"][metadata.SESSION_START_INFO_TAG]
    settings = metadata.parse_session_start_info_plugin_data(content).hparams
    assert (settings["optimizer.lr"].number_value, settings["model.widths"].string_value) == (0.5, "[64, 32]")
    assert "note" not in settings


@pytest.mark.slow
def test_wandb_sync_sends_curves_settings_and_results(records, tmp_path, monkeypatch):
    pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_RUN_GROUP", "of the user's shell")
    runs = synced(exports.write(records, "wandb", tmp_path), tmp_path)
    assert runs["a"]["name"] == "structlearn_" + hashlib.sha256(b"id-a a").hexdigest()[:16]
    assert {name: run["exitcode"] for name, run in runs.items()} == {"a": 0, "deep/b": 1, "c": 0}
    run, config = runs["a"], json.loads(runs["a"]["config"])
    metrics = config["_wandb"]["value"]["m"]  # by the numbers of their fields: 1 is the name, 5 the axis
    axes = {each["1"].replace("\\.", "."): metrics[each["5"] - 1]["1"] for each in metrics if "5" in each}
    for (axis, name), points in expected_curves(records).items():
        assert [(row[axis], row[name]) for row in run["wandb-history.jsonl"] if name in row] == points
        assert axes[name] == axis
    assert run["wandb-summary.json"][-1]["result/test_accuracy"] == records.epochs["test_accuracy"][1]
    assert [config[key]["value"] for key in ("optimizer.lr", "note")] == [0.1, "=1+é"]
    assert (run["project"], run["tags"]) == ("my_runs", ["done"])
    times = [row["_timestamp"] for row in run["wandb-history.jsonl"] if "epoch" in row]
    assert np.diff(times) == pytest.approx([1.25, 1.25])
    assert not {key: run[key] for key in ("host", "commit", "repo", "groupName") if run.get(key)}
    assert tmp_path.name not in str(runs)


def test_settings_keep_the_last_part_of_a_path(records):
    settings = next(iter_histories(records)).settings
    assert (settings["data.root"], settings["data.files"]) == ("images/", '["a.csv", "own/b.csv"]')
    records.runs["config.weights"] = ["/a/net.pt", "/b/net.pt", "/a/net.pt"]
    assert [run.settings["weights"] for run in iter_histories(records)] == ["net.pt", "net.pt (2)", "net.pt"]
    records.runs["config.command"] = "/opt/bin/python own/train.py --data=/home/somebody/x {lr}"
    assert next(iter_histories(records)).settings["command"] == "python own/train.py --data=x {lr}"


@pytest.mark.parametrize("kind", ["tensorboard", "wandb"])
def test_an_export_is_offline_names_no_folder_and_replaces_only_its_own_files(records, tmp_path, kind, monkeypatch):
    pytest.importorskip(kind)
    exports.check_export_kind(kind)
    monkeypatch.setattr("socket.socket.__init__", None)
    (tmp_path / "scratch").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "scratch"))
    folder = exports.write(records, kind, tmp_path / "out")
    content = b"".join(file.read_bytes() for file in folder.rglob("*.*"))
    assert b"images/" in content
    assert b"somebody" not in content
    assert tmp_path.name.encode() not in content
    assert sys.prefix.encode() not in content
    assert not list((tmp_path / "scratch").iterdir())
    others = {folder / "a/events.out.tfevents.1.host", folder / "offline-run-1-x/run-x.wandb"}
    for file in others:
        file.parent.mkdir(exist_ok=True)
        file.touch()
    exports.write(replace(records, runs=records.runs[:1].assign(run="../x")), kind, tmp_path / "out")
    new, *beside = sorted(others ^ set(folder.parent.rglob("*.*")))
    assert beside in ([], [new.with_suffix(".wandb.syncstate")])  # wandb 0.29 writes two files for a run
    assert new.is_relative_to(folder)


def test_errors_say_what_to_do(records, tmp_path, monkeypatch):
    with pytest.raises(exports.ExportError, match="got 'excel'; allowed: tensorboard, wandb, csv"):
        exports.write(records, "excel", tmp_path)
    (tmp_path / "csv").touch()
    with pytest.raises(exports.ExportError, match=r"csv cannot be written .*choose another folder"):
        exports.write(records, "csv", tmp_path)
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(exports.ExportError, match=r"pip install 'structlearn\[wandb\]'"):
        exports.write(records, "wandb", tmp_path)
    assert not (tmp_path / "wandb").exists()
