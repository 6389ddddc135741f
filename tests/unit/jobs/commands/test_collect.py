"""``structlearn collect``: nothing is lost, gaps are listed, and analysis reads the file like the folder."""

import json
import os
import subprocess
import sys
from dataclasses import fields, replace
from functools import cache
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest
import yaml

from structlearn.arguments.secrets import stand_in
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import config_to_yaml, validate_config
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.training_runs import SweepRun
from structlearn.jobs.sweep.state import collected_file
from structlearn.jobs.sweep.state.attempts import Attempt, append_attempt
from structlearn.jobs.sweep.state.run_states import read_run_states
from structlearn.jobs.sweep.state.stored_file import StoredFile
from structlearn.jobs.sweep.state.strip_paths import strip_folders
from structlearn.jobs.sweep.state.sweep_folder import Submission, SweepFolder

pytestmark = pytest.mark.cpu("it only reads records")

COLUMNS = {
    "epochs": {
        "epoch": int, "step": int, "seconds": float, "train_loss": float, "valid_loss": float, "valid_accuracy": float,
        "test_loss": float, "test_accuracy": float, "parameters": int, "lr": float,
    },
    "exchange": {
        "rank": int, "sent": int, "received": int, "skipped": int, "bytes_sent": int, "mass": float,
        "seconds_blocked": float,
    },
    "profile": dict.fromkeys(
        ("data", "forward", "backward", "optimizer", "exchange", "evaluate", "checkpoint"), float
    ),
}  # fmt: skip


def write_record(path: Path, run: SweepRun, epochs: int, state: str = "done", **options: Any) -> None:
    """A record as a run writes it."""
    rng = np.random.default_rng(run.config.seed)
    with h5py.File(path, "w", libver=("v110", "v110")) as file:
        texts = {"run_id": f"of-{run.id}", "config": config_to_yaml(run.config), "versions": '{"python": "3"}'}
        texts |= {"state": state, "ended_by": "epochs" if state == "done" else ""}
        file.attrs["schema_version"], file.attrs["world_size"], file.attrs["answer_epoch"] = 1, 2, epochs
        for name, text in texts.items():
            file.attrs[name] = np.bytes_(text.encode())
        for group, columns in COLUMNS.items():
            rows = 2 if group == "exchange" else epochs
            for name, kind in columns.items():
                values = np.arange(1, rows + 1) if kind is int else rng.random(rows)
                file.create_dataset(f"{group}/{name}", data=values, **({"fletcher32": True} | options))
        file["epochs/lr"].attrs["unit"] = np.bytes_(b"none")


@pytest.fixture
def folder(tmp_path: Path) -> SweepFolder:
    """A sweep whose runs are of all kinds: run10 has never begun."""
    sweep = SweepFolder(tmp_path / "rates.v2")
    config = validate_config({"epochs": 3})
    names = [f"run{number}" for number in (2, 1, 3, 4, 5, 6, 7, 8, 10)]
    runs = [
        SweepRun(name, f"lr={number}", replace(config, run_dir=str(sweep.path / name), seed=number), Resources())
        for number, name in enumerate(names)
    ]
    sweep.add_runs(runs)
    sweep.append_submission(Submission(1.0, "debug", {f"debug-{run.id}": [run.id] for run in runs}))
    for run in runs[:-1]:
        freeze_config(run.config)
    for run in runs[:4]:
        write_record(sweep.run_dir(run.id) / "record.h5", run, 3)
        status(sweep, run.id, state="done", epoch=3, epochs=3)
        append_attempt(sweep.run_dir(run.id), Attempt("1", 0, 1, 75, "stopped", "a signal, naïve"))
        append_attempt(sweep.run_dir(run.id), Attempt("2", 1, 2, 0, "done"))
    write_record(sweep.run_dir("run5") / "record.h5", runs[4], 2, "running", compression="gzip", chunks=(2,))
    status(sweep, "run5", state="failed", epoch=2, epochs=3, error="rank 1: it broke\nand more")
    write_record(sweep.run_dir("run6") / "record.h5", runs[5], 1, "stopped")
    status(sweep, "run6", state="stopped", epoch=1, epochs=3)
    status(sweep, "run7", state="failed", epochs=3, error="no data")  # before its first record
    write_record(sweep.run_dir("run8") / "record.h5", runs[7], 3)
    status(sweep, "run8", state="done", epoch=3, epochs=3)
    return sweep


def status(sweep: SweepFolder, run: str, **values: Any) -> None:
    (sweep.run_dir(run) / "status.json").write_text(json.dumps(values, indent=1) + "\n", encoding="utf-8")


def cut(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-200])


def told(folder: SweepFolder, out: Path, capsys: pytest.CaptureFixture[str]) -> dict[str, Any]:
    """What --json says of a sweep in which something is missing."""
    capsys.readouterr()
    assert collect_sweep(folder.path, out, as_json=True) == 1
    found: dict[str, Any] = json.loads(capsys.readouterr().out)
    return found


def assert_same(ours: Any, theirs: Any) -> None:
    """Equal in everything that h5py shows: values, types, layout, filters, attributes; and in what is below."""
    assert dict(ours.attrs).keys() == dict(theirs.attrs).keys()
    for name, value in theirs.attrs.items():
        assert ours.attrs[name] == value
        assert ours.attrs.get_id(name).dtype == theirs.attrs.get_id(name).dtype
    if isinstance(theirs, h5py.Dataset):
        np.testing.assert_array_equal(ours[()], theirs[()])
        for name in (
            "dtype",
            "shape",
            "maxshape",
            "chunks",
            "compression",
            "compression_opts",
            "fletcher32",
            "shuffle",
        ):
            assert getattr(ours, name) == getattr(theirs, name), (theirs.name, name)
        return
    assert list(ours) == list(theirs)
    for name in theirs:
        assert_same(ours[name], theirs[name])


# --- what is in the file -------------------------------------------------------------------------------


def test_every_record_is_there_as_it_was(folder, tmp_path, capsys) -> None:
    said = told(folder, tmp_path / "all.h5", capsys)
    assert (said["runs"], said["records"]) == (9, 7)
    with h5py.File(tmp_path / "all.h5", "r") as file:
        for name in ("run1", "run2", "run5", "run6"):
            with h5py.File(folder.run_dir(name) / "record.h5", "r") as record:
                assert_same(file[name]["record.h5"], record["/"])


def test_what_belongs_to_a_run_is_beside_its_record(folder, tmp_path) -> None:
    collect_sweep(folder.path, tmp_path / "all.h5", as_json=False)
    with h5py.File(tmp_path / "all.h5", "r") as file:
        group = file["run1"]
        starts = [json.loads(line) for line in group["attempts.jsonl"]]
        assert [(start["how"], start["reason"]) for start in starts] == [("stopped", "a signal, naïve"), ("done", "")]
        for name in ("config.yaml", "status.json", "attempts.jsonl"):
            assert b"\n".join(group[name][()]) + b"\n" == (folder.run_dir("run1") / name).read_bytes()
        for name in ("runs.json", "submissions.jsonl"):
            assert b"\n".join(file["sweep"][name][()]) + b"\n" == (folder.metadata / name).read_bytes()
        assert (group.attrs["label"], group.attrs["state"], group.attrs["reason"]) == (b"lr=1", b"done", b"")
        assert group.attrs["bytes"] == (folder.run_dir("run1") / "record.h5").stat().st_size
        assert file["run5"].attrs["error"] == b"rank 1: it broke"


def test_strip_paths_removes_the_folders_and_keeps_the_records(folder, tmp_path) -> None:
    origin = {"folder": f'{tmp_path}/a "b"', "environment": f"{tmp_path}/.venv", "python": "3"}
    folder.append_submission(Submission(2.0, "debug", {}, origin))
    out = tmp_path / "all.h5"
    collect_sweep(folder.path, out, as_json=False, strip_paths=True)
    assert bytes(tmp_path) not in out.read_bytes()
    with h5py.File(out) as file, h5py.File(folder.run_dir("run1") / "record.h5") as record:
        expected = yaml.safe_load(record.attrs["config"]) | {"run_dir": "run1"}
        assert yaml.safe_load(file["run1/record.h5"].attrs["config"]) == expected
        assert yaml.safe_load(b"\n".join(file["run1/config.yaml"]))["run_dir"] == "run1"
        assert json.loads(file["sweep/submissions.jsonl"][-1])["origin"] == origin | {"folder": "", "environment": ""}
        for name in record:
            assert_same(file["run1/record.h5"][name], record[name])


@pytest.mark.parametrize("parent", ["/home/zoë: #1", "/a long name" * 20], ids=["quoted", "folded"])
def test_a_stripped_run_dir_stays_text_and_the_users_paths_stay(parent: str) -> None:
    config = {"data": {"root": "/data/x"}, "run_dir": f"{parent}/012345", "seed": 1}
    stripped = strip_folders("config", yaml.safe_dump(config).encode())
    assert yaml.safe_load(stripped) == config | {"run_dir": "012345"}


def test_a_stripped_sweep_file_names_no_directory_preset_or_secret(folder, tmp_path) -> None:
    values = {"directory": "/data/x", "run_dir": "/home/me/a", "api_key": "hunter2"}
    stored = StoredFile(True, "/home/me/a", values, "/home/me/site.yaml", "/home/me", {})
    name = stored.save(folder)
    folder.tuning_file.write_text(json.dumps({"cells": [], "files": [stored._asdict()]}))
    (folder.stored_files / "damaged.json").write_text('{"directory": "/home/me')
    collect_sweep(folder.path, tmp_path / "all.h5", as_json=False, strip_paths=True)
    with h5py.File(tmp_path / "all.h5") as file:
        copies = [json.loads(file[f"sweep/files/{name}.json"][0]), *json.loads(file["sweep/tuning.json"][0])["files"]]
        assert file["sweep/files/damaged.json"][0] == b""
    expected = StoredFile(True, "a", values | {"run_dir": "a", "api_key": stand_in(values["api_key"])}, "", "", {})
    assert [StoredFile(**copy) for copy in copies] == [expected] * 2


def test_the_table_has_all_runs_in_their_order(folder, tmp_path) -> None:
    cut(folder.run_dir("run8") / "record.h5")
    collect_sweep(folder.path, tmp_path / "all.h5", as_json=False)
    with h5py.File(tmp_path / "all.h5", "r") as file:
        table = {name: column[()].tolist() for name, column in file["sweep/runs"].items()}
    assert table["id"] == [b"run2", b"run1", b"run3", b"run4", b"run5", b"run6", b"run7", b"run8", b"run10"]
    assert table["state"] == [*[b"done"] * 4, b"failed", b"stopped", b"failed", b"done", b"new"]
    assert table["record"] == [*[b"here"] * 6, b"missing", b"unreadable", b"missing"]
    assert table["epoch"] == [3, 3, 3, 3, 2, 1, 0, 3, 0]
    assert table["reason"][:7] == [
        *[b""] * 4, b"as far as epoch 2 of 3: rank 1: it broke", b"as far as epoch 1 of 3", b"no record: no data",
    ]  # fmt: skip
    assert table["reason"][7].startswith(b"record.h5 cannot be read (Unable to")
    assert table["reason"][8] == b"no record"


# --- what is missing -----------------------------------------------------------------------------------


def damaged_data(path: Path) -> None:
    """A column whose checksum does not fit."""
    with h5py.File(path, "r") as file:
        place = file["epochs/test_loss"].id.get_chunk_info(0).byte_offset
    content = bytearray(path.read_bytes())
    content[place] ^= 1
    path.write_bytes(content)


def foreign(path: Path) -> None:
    path.unlink()
    with h5py.File(path, "w") as file:
        file["x"] = 1


def pipe(path: Path) -> None:
    path.unlink()
    os.mkfifo(path)


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (cut, "record.h5 cannot be read (Unable to synchronously open file"),
        (lambda path: path.write_bytes(b""), "record.h5 cannot be read ("),
        (lambda path: path.write_text("no HDF5, but a text that is longer"), "record.h5 cannot be read ("),
        (damaged_data, "record.h5 cannot be read ("),
        (foreign, "record.h5 cannot be read (an HDF5 file of something else"),
        (Path.unlink, "no record"),
        (pipe, "record.h5 cannot be read (not a regular file)"),
    ],
)
def test_a_record_that_cannot_be_read_is_named_and_the_others_are_there(
    damage, reason, folder, tmp_path, capsys
) -> None:
    damage(folder.run_dir("run8") / "record.h5")
    said = told(folder, tmp_path / "all.h5", capsys)
    (run8,) = [each for each in said["missing"] if each["id"] == "run8"]
    missing = "missing" if damage is Path.unlink else "unreadable"
    assert (run8["state"], run8["record"], run8["label"]) == ("done", missing, "lr=7")
    assert run8["reason"].startswith(reason)
    assert said["records"] == 6
    with h5py.File(tmp_path / "all.h5", "r") as file:
        assert "record.h5" not in file["run8"]
        assert file["run1/record.h5/epochs/epoch"][:].tolist() == [1, 2, 3]


def test_what_is_missing_is_told_and_is_the_exit_code(folder, tmp_path, capsys) -> None:
    (folder.path / "by_hand").mkdir()
    (folder.run_dir("run1") / "record.h5").rename(folder.path / "by_hand" / "record.h5")
    out = tmp_path / "all.h5"
    assert collect_sweep(folder.path, out, as_json=False) == 1
    assert capsys.readouterr().out == (
        f"{out}: 6 of 9 records, {out.stat().st_size:,} bytes\n"
        "without a record: 3 runs\n"
        "  run1  lr=1  done  no record\n"
        "  run7  lr=6  failed  no record: no data\n"
        "  run10  lr=8  new  no record\n"
        "not done: 2 runs\n"
        "  run5  lr=4  failed  as far as epoch 2 of 3: rank 1: it broke\n"
        "  run6  lr=5  stopped  as far as epoch 1 of 3\n"
        "skipped, because they are not part of the sweep: by_hand\n"
    )


def test_a_whole_sweep_is_a_success_and_lies_beside_its_folder(folder, tmp_path, capsys, monkeypatch) -> None:
    path = folder.metadata / "runs.json"
    listed = json.loads(path.read_text())["runs"]
    path.write_text(json.dumps({"runs": {name: listed[name] for name in ("run1", "run2")}}))
    for name in ("run3", "run4", "run5", "run6", "run8"):
        (folder.run_dir(name) / "record.h5").unlink()
    assert collect_sweep(folder.path, None, as_json=False) == 0
    out = tmp_path / "rates.v2.h5"
    assert capsys.readouterr().out == f"{out}: 2 of 2 records, {out.stat().st_size:,} bytes\n"
    monkeypatch.chdir(folder.path)
    out.unlink()
    assert collect_sweep(Path(), None, as_json=False) == 0
    assert out.exists()


def test_a_paused_run_is_missing_only_without_its_record(folder, tmp_path, capsys, monkeypatch) -> None:
    states = [replace(each, kind="paused") if each.id == "run6" else each for each in read_run_states(folder, {})]
    monkeypatch.setattr("structlearn.jobs.commands.collect.query_run_states", lambda _: states)
    assert [each["id"] for each in told(folder, tmp_path / "all.h5", capsys)["missing"]] == ["run5", "run7", "run10"]
    (folder.run_dir("run6") / "record.h5").unlink()
    run6 = told(folder, tmp_path / "all.h5", capsys)["missing"][1]
    assert (run6["id"], run6["reason"]) == ("run6", "no record")


def test_many_runs_are_named_in_the_file(tmp_path, capsys) -> None:
    folder = SweepFolder(tmp_path / "s")
    config = validate_config({})
    folder.add_runs([SweepRun(f"{number:03}", "same", config, Resources()) for number in range(150)])
    assert collect_sweep(folder.path, None, as_json=False) == 1
    assert "  and 110 more; --json and the file's /sweep/runs list them all\n" in capsys.readouterr().out
    assert len(told(folder, tmp_path / "s.h5", capsys)["missing"]) == 150
    with h5py.File(tmp_path / "s.h5", "r") as file:
        assert len(file["sweep/runs/id"]) == 150


# --- while a run is being written ----------------------------------------------------------------------

WRITER = """
import sys, time
import h5py, numpy as np
path, mode = sys.argv[1:]
with h5py.File(path, "r") as file:
    content = {name: file[name][()] for group in file for name in [f"{group}/{each}" for each in file[group]]}
    attributes = dict(file.attrs)
with h5py.File(path, "w", libver="latest") as file:
    for name, value in attributes.items():
        file.attrs[name] = value
    columns = {
        name: file.create_dataset(name, data=values, maxshape=(None,), chunks=(64,), fletcher32=True)
        for name, values in content.items()
    }
    if mode == "swmr":
        file.swmr_mode = True
    file.flush()
    print("begun", flush=True)
    for row in range(100_000):
        for name, column in columns.items():
            if name.startswith("epochs"):
                column.resize((len(column) + 1,))
                column[-1] = len(column)
                column.flush()
        if mode == "plain":
            file.flush()
        time.sleep(0.001)
"""


@pytest.fixture
def writing(folder):
    """Starts a process that has the record of run6 open, and adds to it."""
    started = []

    def start(mode: str) -> None:
        line = [sys.executable, "-c", WRITER, str(folder.run_dir("run6") / "record.h5"), mode]
        started.append(subprocess.Popen(line, stdout=subprocess.PIPE, text=True))
        assert started[0].stdout.readline() == "begun\n"
        status(folder, "run6", state="running", epoch=1, epochs=3, heartbeat=2e9)

    yield start
    for process in started:
        process.kill()
        process.communicate()


def test_a_record_that_grows_is_copied_as_far_as_it_is(folder, tmp_path, capsys, writing) -> None:
    writing("swmr")
    lengths = []
    for _ in range(5):
        said = told(folder, tmp_path / "all.h5", capsys)
        (run6,) = [each for each in said["missing"] if each["id"] == "run6"]
        assert (run6["state"], run6["record"], run6["reason"]) == ("running", "here", "as far as epoch 1 of 3")
        with h5py.File(tmp_path / "all.h5", "r") as file:
            epoch = file["run6/record.h5/epochs/epoch"][:]
            assert epoch.tolist() == list(range(1, len(epoch) + 1))
            assert all(np.all(column[1:] > 0) for column in file["run6/record.h5/epochs"].values())
            assert file["run6/record.h5"].attrs["state"] == b"stopped"
            assert file["run6"].attrs["state"] == b"running"
        lengths.append(len(epoch))
    assert lengths == sorted(lengths)


def test_a_record_that_cannot_be_copied_while_it_grows_is_named(folder, tmp_path, capsys, writing) -> None:
    writing("plain")
    said = told(folder, tmp_path / "all.h5", capsys)
    (run6,) = [each for each in said["missing"] if each["id"] == "run6"]
    assert (run6["state"], run6["record"]) == ("running", "unreadable")
    assert "cannot be read" in run6["reason"]
    assert said["records"] == 6


# --- where it goes -------------------------------------------------------------------------------------


def test_collecting_again_replaces_the_file(folder, tmp_path, capsys) -> None:
    out = tmp_path / "new" / "all.h5"
    assert told(folder, out, capsys)["records"] == 7
    (folder.run_dir("run8") / "record.h5").unlink()
    assert told(folder, out, capsys)["records"] == 6
    assert sorted(path.name for path in out.parent.iterdir()) == ["all.earlier-1.h5", "all.h5"]


def test_a_collecting_that_is_broken_off_leaves_the_file_as_it_was(folder, tmp_path, monkeypatch) -> None:
    out = tmp_path / "new" / "all.h5"
    collect_sweep(folder.path, out, as_json=False)
    before = out.read_bytes()
    monkeypatch.setattr(collected_file, "_write_runs_table", lambda *_: (_ for _ in ()).throw(KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        collect_sweep(folder.path, out, as_json=False)
    assert out.read_bytes() == before
    assert [path.name for path in out.parent.iterdir()] == ["all.h5"]


def test_places_that_cannot_take_the_file(folder, tmp_path) -> None:
    with pytest.raises(ConfigError, match=r"--out: .* is a folder; give the name of a file, such as .*records\.h5"):
        collect_sweep(folder.path, tmp_path, as_json=False)
    record = folder.run_dir("run1") / "record.h5"
    before = record.read_bytes()
    with pytest.raises(ConfigError, match="exists and was not written by collect; choose another name, or remove it"):
        collect_sweep(folder.path, record, as_json=False)
    assert record.read_bytes() == before
    with pytest.raises(RunError, match=r"cannot be written \(.*\); free some space, or choose another --out"):
        collect_sweep(folder.path, record / "all.h5", as_json=False)
    with pytest.raises(ConfigError, match="contains no sweep"):
        collect_sweep(folder.run_dir("run1"), None, as_json=False)


def test_a_full_disk_is_told_and_leaves_nothing(folder, tmp_path, monkeypatch) -> None:
    import resource

    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (20_000, limits[1]))
    try:
        with pytest.raises(RunError, match=r"all\.h5 cannot be written \(File too large\)"):
            collect_sweep(folder.path, tmp_path / "new" / "all.h5", as_json=False)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert list((tmp_path / "new").iterdir()) == []


# --- analysis ------------------------------------------------------------------------------------------


@pytest.fixture
def load() -> Any:
    pytest.importorskip("pandas")
    from structlearn.analysis import load

    return load


def frames(records: Any) -> dict[str, Any]:
    found = {field.name: getattr(records, field.name) for field in fields(records)}
    return {name: value for name, value in found.items() if name not in {"name", "problems", "study"}}


def test_analysis_reads_the_file_as_it_reads_the_folder(folder, tmp_path, load) -> None:
    import pandas as pd

    cut(folder.run_dir("run8") / "record.h5")
    collect_sweep(folder.path, tmp_path / "rates.v2.h5", as_json=False)
    theirs, ours = load(folder.path), load(tmp_path / "rates.v2.h5")
    assert ours.runs["run"].tolist() == ["run1", "run2", "run3", "run4", "run5", "run6"]
    assert ours.runs["state"].tolist() == ["done"] * 4 + ["failed", "stopped"]
    for name, frame in frames(theirs).items():
        pd.testing.assert_frame_equal(getattr(ours, name), frame)
    assert ours.name == theirs.name == "rates.v2"
    assert [problem.path.relative_to(tmp_path / "rates.v2.h5") for problem in ours.problems] == [
        problem.path.relative_to(folder.path) for problem in theirs.problems
    ]
    assert {"run7", "run8"} <= set(ours.missing["run"]) == folder.runs().keys() - set(ours.runs["run"])
    lost, damaged = ours.problems
    assert lost.got == theirs.problems[0].got == "no record; status.json says: failed (no data)"
    assert damaged.got.startswith("left out when it was collected: record.h5 cannot be read (")


def test_a_run_whose_group_cannot_be_opened_is_reported(folder, tmp_path, load) -> None:
    collect_sweep(folder.path, tmp_path / "all.h5", as_json=False)
    with h5py.File(tmp_path / "all.h5", "a") as file:
        del file["run7"]
        file["run7"] = h5py.SoftLink("/nowhere")
    assert [problem.path.parent.name for problem in load(tmp_path / "all.h5").problems] == ["run7"]


@pytest.mark.slow
@pytest.mark.usefixtures("one_layout")
def test_a_report_of_the_file_is_that_of_the_folder(folder, tmp_path, load) -> None:
    pytest.importorskip("matplotlib")
    from structlearn.analysis.report import report

    (folder.run_dir("run7") / "status.json").unlink()
    collect_sweep(folder.path, tmp_path / "rates.v2.h5", as_json=False)
    ours = report(tmp_path / "rates.v2.h5", tmp_path / "ours").parent
    theirs = report(folder.path, tmp_path / "theirs").parent
    assert sorted(path.name for path in ours.iterdir()) == sorted(path.name for path in theirs.iterdir())
    for path in theirs.iterdir():
        if path.suffix != ".pdf":
            assert (ours / path.name).read_bytes() == path.read_bytes(), path.name


def test_inference_times_count_if_they_are_of_the_last_epoch(folder, tmp_path, load) -> None:
    times = {"epochs": 3, "device": "a CPU", "ms": 0.5, "batch": 256, "batch_ms": 4.0}
    odd = {"epochs": 3, "ms": "fast", "batch": 10**400, "batch_ms": -1}
    stale = {"run2": times | {"epochs": 2}, "run8": times | {"answer_epoch": 2}}
    for run, values in {"run1": times | {"answer_epoch": 3}, "run3": odd, "run4": [], **stale}.items():
        (folder.run_dir(run) / "inference.json").write_text(json.dumps(values, indent=1))
    collect_sweep(folder.path, tmp_path / "all.h5", as_json=False)
    for source in (folder.path, tmp_path / "all.h5"):
        columns = load(source).runs.filter(like="inference_")
        assert columns.iloc[0].to_dict() == {f"inference_{key}": times[key] for key in times.keys() - {"epochs"}}
        assert columns.pop("inference_device").tolist()[1:] == [""] * 6
        assert columns.iloc[1:].isna().all(axis=None)


def test_files_and_folders_are_loaded_together(folder, tmp_path, load, monkeypatch) -> None:
    other = SweepFolder(tmp_path / "other")
    run = SweepRun("run1", "", replace(validate_config({}), run_dir=str(other.run_dir("run1")), seed=9), Resources())
    freeze_config(run.config)
    write_record(other.run_dir("run1") / "record.h5", run, 2)
    (folder.run_dir("run8") / "record.h5").unlink()
    collect_sweep(folder.path, tmp_path / "rates.h5", as_json=False)
    monkeypatch.chdir(tmp_path)
    both = load(["rates.h5", tmp_path / "other"])
    assert both.name == tmp_path.name
    assert both.runs["run"].tolist() == [*[f"rates.h5/run{number}" for number in range(1, 7)], "other/run1"]
    assert both.epochs.groupby("run")["epoch"].count()["other/run1"] == 2
    twice = load(["rates.h5", folder.path])  # the same runs again
    assert len(twice.runs) == 6
    assert next(problem.got for problem in twice.problems if "a copy of" in problem.got).endswith("run1/record.h5")
    alone = load([tmp_path / "other"])
    assert alone.runs["run"].tolist() == ["run1"]


def test_files_that_analysis_does_not_take(folder, tmp_path, load) -> None:
    from structlearn.analysis import RecordError

    out = tmp_path / "all.h5"
    collect_sweep(folder.path, out, as_json=False)
    with pytest.raises(RecordError, match=r"all\.h5/run7/record\.h5: no record; status\.json says: failed \(no data\)"):
        load(out, strict=True)
    with h5py.File(out, "r+") as file:
        file.attrs["collected_version"] = 2
    with pytest.raises(RecordError, match="collected_version 2; allowed: 1; read it with the version"):
        load(out)
    empty = SweepFolder(tmp_path / "empty")
    empty.add_runs([SweepRun("a", "", validate_config({}), Resources())])
    collect_sweep(empty.path, None, as_json=False)
    with pytest.raises(RecordError, match="a collected file without any record; its table names 1 runs"):
        load(tmp_path / "empty.h5")
    cut(out)
    with pytest.raises(RecordError, match="not readable as HDF5"):
        load(out)


@pytest.mark.slow
def test_a_damaged_file_is_refused_and_never_read_wrong(folder, tmp_path, load, monkeypatch) -> None:
    from structlearn.analysis import RecordError

    monkeypatch.setattr("yaml.load", cache(yaml.load))  # most texts are whole, and the same each time
    out = tmp_path / "all.h5"
    collect_sweep(folder.path, out, as_json=False)
    content, whole = out.read_bytes(), load(out)

    @cache
    def without(name: str, runs: frozenset[str]) -> Any:
        frame = frames(whole)[name]
        return frame[~frame["run"].isin(runs)].reset_index(drop=True)

    refused = 0
    for place in range(0, len(content), 997):
        damaged = bytearray(content)
        damaged[place] ^= 1 << place % 8
        out.write_bytes(damaged)
        try:
            found = load(out)
        except RecordError:
            refused += 1
            continue
        bad = {problem.path.parent.name for problem in found.problems}
        refused += len(bad) > 1
        assert bad <= set(found.missing["run"])
        for name, frame in frames(found).items():  # a byte that nothing hangs on
            if name == "missing":
                continue
            expected = without(name, frozenset(bad))
            assert frame.equals(expected) or frame.astype(object).equals(expected.astype(object)), (place, name)
    assert refused > len(content) / 997 / 4


def test_writer_and_reader_agree_on_names() -> None:
    pytest.importorskip("pandas")
    from structlearn.analysis.records import record_schema
    from structlearn.hpc.run_folder import RECORD_FILE, STATUS_FILE
    from structlearn.hpc.trained import latency

    assert (collected_file.VERSION_ATTRIBUTE, RECORD_FILE, STATUS_FILE) == (
        record_schema.COLLECTED_ATTRIBUTE,
        record_schema.RECORD_FILE,
        record_schema.STATUS_FILE,
    )
    assert collected_file.INFERENCE_FILE == record_schema.INFERENCE_FILE == latency.LATENCY_FILE
    assert collected_file.VERSION in record_schema.COLLECTED_VERSIONS


def test_a_file_with_the_last_copy_of_a_record_is_kept(folder, tmp_path):
    out = tmp_path / "all.h5"
    for _ in range(2):
        collect_sweep(folder.path, out, as_json=True)
    assert not list(tmp_path.glob("all.earlier*"))
    for number, run in enumerate(sorted(collected_file.collected_ids(out))[:2], 1):
        before = out.read_bytes()
        (folder.path / run / "record.h5").unlink()
        collect_sweep(folder.path, out, as_json=True)
        assert (tmp_path / f"all.earlier-{number}.h5").read_bytes() == before
        assert run not in collected_file.collected_ids(out)
    assert len(list(tmp_path.glob("all.earlier*"))) == 2
