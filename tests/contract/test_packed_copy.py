"""The packed copy gives what HDF5 gives, and never outlives a change of the file."""

import io
import json
import math

import h5py
import numpy as np
import pandas as pd
import pytest
import torch

from structlearn.analysis import RecordError, load
from structlearn.analysis.records import storage as reader
from structlearn.hpc.config.loading import config_to_yaml, validate_config
from structlearn.hpc.files import record_packed_copy as writer
from structlearn.hpc.files.record import COLUMNS, Record
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.training_runs import SweepRun
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


def contents(seed=0, epochs=3, **attributes):
    """A record with every group."""
    record, rng = Record(), np.random.default_rng(seed)
    record.alrao.rates = {name: torch.tensor(rng.random(2)) for name in ("z", "a.10", "a/b", "a.2", "é")}
    record.alrao.kept_rates = {name: rates[:1] for name, rates in record.alrao.rates.items()}
    for epoch in range(1, epochs + 1):
        for name, columns in COLUMNS.items():
            floats = [rng.random(), rng.random(), math.nan, math.inf]
            record[name].append(**{key: epoch if kind is int else rng.choice(floats) for key, kind in columns.items()})
        record.alrao.append(epoch, rng.random(2).tolist(), 0, epoch)
        record.structure.append({"größe": 9 - epoch, "b": 4}, "pruning", f"{epoch:016x}", 0)
        level = {key: {"größe": 9 - epoch, "b": epoch} for key in ("kept", "live", "guarded", "factors")}
        record.sparsity.append(epoch, {"größe": 9, "b": 4}, level)
        record.changes.append(epoch, 2**60 + 1, "epochs", "", "a\nb")
    config = validate_config({"seed": seed, "run_dir": "1e-3", "penalties": [{"name": "l2", "strength": 1e-7}]})
    usual = {"run_id": "abc", "config": config_to_yaml(config), "versions": "{}", "world_size": 2, "state": "running"}
    return record.contents({**usual, "ended_by": "", **attributes})


def write_scores(run_dir):
    score = {"name": "test_f1", "value": 0.5, "mode": "max", "epoch": 1, "definition": "a", "trained_on": 0}
    with h5py.File(run_dir / "record.h5") as file:
        scores = [score | {"seconds": seconds} for seconds in file["epochs/seconds"][:1].tolist()]
    (run_dir / "scores.json").write_text(json.dumps({"scores": scores}))


@pytest.fixture
def sweep(tmp_path):
    folder = SweepFolder(tmp_path / "s")
    folder.add_runs([SweepRun(name, name, validate_config({}), Resources()) for name in "abcd"])  # d has not begun
    for seed, (name, epochs) in enumerate({"a": 3, "b": 1, "c": 0}.items()):
        folder.run_dir(name).mkdir(exist_ok=True)
        contents(seed, epochs).write(folder.run_dir(name) / "record.h5")
        (folder.run_dir(name) / "status.json").write_text(json.dumps({"state": "failed", "error": name}))
        (folder.run_dir(name) / "inference.json").write_text(json.dumps({"epochs": 3, "ms": 2}))
        write_scores(folder.run_dir(name))
    return folder.path


def collected(sweep):
    collect_sweep(sweep, None, as_json=True)
    return sweep.with_suffix(".h5")


def by_hdf5(source):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reader, "PACKED_MAGIC", b"another")
        patch.setattr("structlearn.analysis.records.storage.unpack_entries", None)
        return load(source)


def by_copy(source):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("structlearn.analysis.records.reader.Hdf5Record", None)
        patch.setattr("yaml.load", None)
        return load(source)


def assert_equal(ours, theirs):
    assert ours.problems == theirs.problems == []
    for name, frame in vars(theirs).items():
        if isinstance(frame, pd.DataFrame):
            assert len(frame) or name == "missing"  # only a sweep plans runs
            pd.testing.assert_frame_equal(getattr(ours, name), frame, check_exact=True)
    assert repr(ours.runs.to_dict()) == repr(theirs.runs.to_dict())  # 1 is not 1.0, and None is not NaN


def test_all_four_ways_give_the_same_frames(sweep):
    file, expected = collected(sweep), by_hdf5(sweep)
    for found in (by_copy(sweep), by_copy(file), by_hdf5(file)):
        assert_equal(found, expected)


def test_collect_packs_records_that_have_no_copy(sweep):
    for file in sweep.glob("*/record.h5"):
        file.write_bytes(file.read_bytes().partition(writer.PACKED_MAGIC)[0])
    assert_equal(by_copy(collected(sweep)), load(sweep))


@pytest.mark.parametrize(
    "change",
    [
        {"structure/layers": ["of variable", "length"]},
        {"epochs/test_top5_accuracy": h5py.SoftLink("lr")},
        {"epochs/lr": np.array([1, 2, 3], ">f4")},
        {f"steps/{name}": np.ones(writer.MAX_PACKED_BYTES // 16, kind) for name, kind in COLUMNS["steps"].items()},
    ],
)
def test_unusual_records_are_collected_among_the_others(sweep, change):
    with h5py.File(sweep / "a/record.h5", "r+") as file:
        for name, value in change.items():
            del file[name]
            file[name] = value
    assert_equal(load(collected(sweep)), by_hdf5(sweep))


@pytest.mark.parametrize("config", ["a: 2020-01-01", "a: {null: 1}", "a: .nan", "a: .inf", "a: 1e-3", "{a: 1, a: 2}"])
def test_a_config_means_what_its_yaml_means(tmp_path, config):
    contents(config=config).write(tmp_path / "record.h5")
    write_scores(tmp_path)
    assert_equal(load(tmp_path), by_hdf5(tmp_path))


@pytest.mark.parametrize("keep", [False, True])
@pytest.mark.parametrize("collection", [False, True])
def test_an_edit_is_seen_even_if_the_copy_stays(sweep, collection, keep):
    path, record = (collected(sweep), "a/record.h5") if collection else (sweep / "a/record.h5", "/")
    before, mark, rest = path.read_bytes().partition(writer.PACKED_MAGIC)
    with h5py.File(path, "r+") as file:
        file[record]["epochs/lr"][0] = 42
    if keep:
        path.write_bytes(path.read_bytes()[: len(before)] + mark + rest)
    assert load(path).epochs["lr"][0] == 42
    if not collection:
        assert by_copy(collected(sweep)).epochs["lr"][0] == 42


@pytest.mark.parametrize(
    "spoil",
    [
        lambda record: record.attributes.update(schema_version=2),
        lambda record: record.attributes.update(run_id=3),
        lambda record: record.attributes.update(config="a: [1"),
        lambda record: record.attributes.update(config="[1]"),
        lambda record: record.groups.pop("exchange"),
        lambda record: record.groups["steps"].clear(),
        lambda record: record.groups["epochs"].update(step=np.ones(3)),
        lambda record: record.groups["epochs"].update(lr=np.ones(2)),
        lambda record: record.groups["epochs"].update(epoch=np.arange(3)),
        lambda record: record.groups["structure"].pop("layers"),
    ],
)
def test_a_bad_record_gets_the_same_error_from_its_copy(tmp_path, spoil):
    spoil(record := contents())
    record.write(tmp_path / "record.h5")
    assert writer.extract_packed_copy((tmp_path / "record.h5").read_bytes())
    with pytest.raises(RecordError) as ours:
        load(tmp_path)
    with pytest.raises(RecordError) as theirs:
        by_hdf5(tmp_path)
    assert str(ours.value) == str(theirs.value)


@pytest.mark.parametrize(
    "copy_in", [writer.extract_packed_copy, lambda content: reader.read_packed_copy(io.BytesIO(content))]
)
def test_no_changed_byte_leaves_the_copy_valid_and_a_cut_is_an_error(sweep, copy_in):
    content = (sweep / "c/record.h5").read_bytes()
    end = content.index(writer.PACKED_MAGIC)
    assert copy_in(content) == content[end + 16 : -4]
    for place in {*range(len(content))} - {*range(end + 8, end + 16)}:  # another length may look like a cut
        damaged = bytearray(content)
        damaged[place] ^= 1 << place % 8
        assert not copy_in(bytes(damaged))
    for length in range(end + 1, len(content)):
        with pytest.raises(ValueError, match="truncated file"):
            copy_in(content[:length])


def test_a_record_that_is_large_or_holds_objects_gets_no_copy():
    assert writer.pack_record({"run_id": "abc"}, {"a": np.zeros(writer.MAX_PACKED_BYTES, "u1")})
    assert not writer.pack_record({"run_id": "abc"}, {"a": np.zeros(writer.MAX_PACKED_BYTES + 1, "u1")})
    assert not writer.pack_record({"run_id": "abc"}, {"a": np.array(["of variable", "length"], object)})
    assert not writer.pack_record({"run_id": ["abc"]}, {"a": np.zeros(2)})
