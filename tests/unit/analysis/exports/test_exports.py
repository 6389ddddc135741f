"""Exports, read back by the programs that they are made for."""

import gzip
import json
import os
import subprocess
import sys
import threading
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import h5py
import numpy as np
import pandas as pd
import pytest

from structlearn.analysis import exports, load
from structlearn.analysis.exports import wandb_files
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
    assert read.keys() == vars(records).keys() - {"name", "problems"}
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


class Service(BaseHTTPRequestHandler):
    """As much of the service of Weights & Biases as `wandb sync` needs. It notes what it is sent."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        sent = json.loads(gzip.decompress(body) if self.headers["Content-Encoding"] == "gzip" else body)
        self.server.sent.append((self.path, sent))
        given, data = sent.get("variables") or {}, {}
        if "upsertBucket" in sent.get("query", ""):
            project = {"name": "p", "entity": {"name": "e"}}
            data = {"upsertBucket": {"bucket": {"id": given["name"], "name": given["name"], "project": project}}}
        elif "createRunFiles" in sent.get("query", ""):
            files = [{"name": name, "uploadUrl": f"http://{self.headers['Host']}/file"} for name in given["files"]]
            data = {"createRunFiles": {"runID": "r", "uploadHeaders": [], "files": files}}
        self.answer({"data": data})

    def do_PUT(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.answer({})

    def answer(self, values):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(values).encode())


def synced(folder, home):
    """Run `wandb sync` against a server in this process. Return all that was sent of each run, by its name."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Service) as server:
        server.sent, address = [], f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        env = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
        env |= dict.fromkeys(("WANDB_BASE_URL", "HTTP_PROXY", "HTTPS_PROXY"), address)
        env |= dict.fromkeys(("WANDB_X_DISABLE_STATS", "WANDB_X_DISABLE_MACHINE_INFO"), "true")
        env |= {"HOME": str(home), "WANDB_API_KEY": "0" * 40, "WANDB_ERROR_REPORTING": "false"}
        try:
            line = [sys.executable, "-P", "-m", "wandb", "sync", *folder.glob("offline-run-*")]
            done = subprocess.run(line, env=env, cwd=home, capture_output=True, text=True, timeout=300, check=False)
        finally:
            server.shutdown()
    assert done.returncode == 0, done.stderr
    assert "ERROR" not in done.stderr
    runs = {}
    for path, sent in server.sent:
        if "upsertBucket" in sent.get("query", ""):
            given = {key: value for key, value in sent["variables"].items() if value is not None}
            run = runs.setdefault(given["name"], {"project": given["project"]})
            run |= given | {"project": run["project"]}
        elif path.endswith("/file_stream"):
            run = runs[path.split("/")[-2]]
            for name, part in sent.pop("files", {}).items():
                run.setdefault(name, [])[part["offset"] :] = map(json.loads, part["content"])
            run |= sent
    return {run["displayName"]: run for run in runs.values()}


@pytest.mark.slow
def test_wandb_sync_sends_curves_settings_and_results(records, tmp_path):
    pytest.importorskip("wandb")
    records.runs["config.long"] = long = "over several blocks " * 4000
    first = {file.name for file in exports.write(records, "wandb", tmp_path).glob("*/*")}
    runs = synced(exports.write(records, "wandb", tmp_path), tmp_path)
    assert {f"run-{run['name']}.wandb" for run in runs.values()} == first
    assert {name: run["exitcode"] for name, run in runs.items()} == {"a": 0, "deep/b": 1, "c": 0}
    run, config = runs["a"], json.loads(runs["a"]["config"])
    metrics = config["_wandb"]["value"]["m"]  # by the numbers of their fields: 1 is the name, 5 the axis
    axes = {each["1"].replace("\\.", "."): metrics[each["5"] - 1]["1"] for each in metrics if "5" in each}
    for (axis, name), points in expected_curves(records).items():
        assert [(row[axis], row[name]) for row in run["wandb-history.jsonl"] if name in row] == points
        assert axes[name] == axis
    assert run["wandb-summary.json"][-1]["result/test_accuracy"] == records.epochs["test_accuracy"][1]
    assert [config[key]["value"] for key in ("optimizer.lr", "note", "long")] == [0.1, "=1+é", long]
    assert (run["project"], run["tags"]) == ("my_runs", ["done"])
    assert not run.keys() & {"host", "commit", "repo"}
    assert tmp_path.name not in str(runs)


@pytest.mark.slow
def test_wandb_reads_messages_that_end_anywhere_near_the_end_of_a_block(records, tmp_path):
    message = pytest.importorskip("wandb.proto.wandb_internal_pb2").Record

    def row(step, length):
        items = [{"key": "text", "value_json": json.dumps("x" * length)}, {"key": "_step", "value_json": str(step)}]
        return message(history={"item": items, "step": {"num": step}}).SerializeToString()

    messages, lengths = [message(run={"run_id": "a", "display_name": "a", "project": "p"}).SerializeToString()], []
    for left in range(10):
        lengths.append(20_000 + -(len(wandb_files._frame_as_log([*messages, row(left, 20_000)])) + left) % 32768)
        messages.append(row(left, lengths[-1]))
        assert -len(wandb_files._frame_as_log(messages)) % 32768 == left
    (tmp_path / "offline-run-a").mkdir()
    content = wandb_files._frame_as_log([*messages, message(exit={}).SerializeToString()])
    (tmp_path / "offline-run-a/run-a.wandb").write_bytes(content)
    assert [len(each["text"]) for each in synced(tmp_path, tmp_path)["a"]["wandb-history.jsonl"]] == lengths


def test_settings_keep_the_last_part_of_a_path(records):
    settings = next(iter_histories(records)).settings
    assert (settings["data.root"], settings["data.files"]) == ("images/", '["a.csv", "own/b.csv"]')
    records.runs["config.weights"] = ["/a/net.pt", "/b/net.pt", "/a/net.pt"]
    assert [run.settings["weights"] for run in iter_histories(records)] == ["net.pt", "net.pt (2)", "net.pt"]


@pytest.mark.parametrize("kind", ["tensorboard", "wandb"])
def test_an_export_is_offline_names_no_folder_and_replaces_only_its_own_files(records, tmp_path, kind, monkeypatch):
    pytest.importorskip(kind)
    exports.check_export_kind(kind)
    monkeypatch.setattr("socket.socket.__init__", None)
    monkeypatch.setattr("subprocess.Popen.__init__", None)
    folder = exports.write(records, kind, tmp_path / "out")
    content = b"".join(file.read_bytes() for file in folder.rglob("*.*"))
    assert b"images/" in content
    assert b"somebody" not in content
    assert tmp_path.name.encode() not in content
    others = {folder / "a/events.out.tfevents.1.host", folder / "offline-run-1-x/run-x.wandb"}
    for file in others:
        file.parent.mkdir(exist_ok=True)
        file.touch()
    exports.write(replace(records, runs=records.runs[:1].assign(run="../x")), kind, tmp_path / "out")
    (new,) = others ^ set(folder.parent.rglob("*.*"))
    assert new.is_relative_to(folder)


def test_errors_say_what_to_do(records, tmp_path, monkeypatch):
    with pytest.raises(exports.ExportError, match="got 'excel'; allowed: tensorboard, wandb, csv"):
        exports.write(records, "excel", tmp_path)
    (tmp_path / "csv").touch()
    with pytest.raises(exports.ExportError, match=r"csv cannot be written .*choose another folder"):
        exports.write(records, "csv", tmp_path)
    monkeypatch.setitem(sys.modules, "wandb.proto.wandb_internal_pb2", None)
    with pytest.raises(exports.ExportError, match=r"pip install 'structlearn\[wandb\]'"):
        exports.write(records, "wandb", tmp_path)
    assert not (tmp_path / "wandb").exists()
