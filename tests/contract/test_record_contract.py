"""What a run writes is what the analysis reads: the two state the record's form apart from each other."""

import json
import math
from functools import cache

import pytest
import yaml

from structlearn.analysis import load
from structlearn.analysis.grouping import differing_columns
from structlearn.analysis.records import record_schema
from structlearn.analysis.records.config_columns import config_columns
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.identity import added_key_defaults, run_identity
from structlearn.hpc.config.loading import (
    config_from_stored,
    config_to_dict,
    config_to_yaml,
    validate_config,
)
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.files import record as written
from structlearn.hpc.files.record import Record
from structlearn.migrations import record_settings


def test_both_know_the_settings_that_older_records_lack():
    """What a report assumes for a key that a released record lacks is what the run resumes with."""
    files = [
        {"data": {"name": "text", "root": "a"}, "exchange": {"name": "persyn"}, "optimizer": {"name": "alrao"}},
        {"data": {"name": "tabular", "root": "a"}, "exchange": {"name": "downpour", "tau": 1}},
        {"data": {"name": "images", "root": "a"}},
    ]
    pruned = flatten_keys(config_to_dict(config_from_stored({"pruning": {"name": "norm"}})))
    stored = [flatten_keys(config_to_dict(config_from_stored(each))) for each in files]
    values = pruned | stored[2] | stored[1] | stored[0]
    assert {key: values[key] for key in record_settings.NEWER} == record_settings.NEWER
    for name, newer in record_settings.NEWER_IN_LISTS.items():
        key = "regularizers" if name in {"shade", "dropconnect", "variational"} else "penalties"
        (section,) = config_to_dict(config_from_stored({key: [{"name": name}]}))[key]
        assert {each: section[each] for each in newer} == newer
        for ignored in newer.keys() & record_settings.INSTEAD.keys():
            instead = record_settings.INSTEAD[ignored]
            config = validate_config({key: [{"name": name, instead: ["a"] if instead == "layers" else 0.5}]})
            assert ignored not in run_identity(config)[key][0]


def test_reports_pool_records_across_an_added_key_and_a_new_set_of_defaults():
    config = validate_config({"optimizer": {"name": "adam"}})
    old, added = config_to_dict(config), added_key_defaults(config)
    del old["defaults_version"]
    added["optimizer.name=adam"]["optimizer.amsgrad"] = False  # as a later version would write them
    added[""]["later"] = {"name": "auto"}

    def differing(*later):
        new = [
            old | {"defaults_version": 9, "later": {"name": "auto"}, "optimizer": old["optimizer"] | each}
            for each in later
        ]
        return differing_columns(config_columns([old, *new], ["", json.dumps(added)]).assign(world_size=1))

    assert differing({"amsgrad": False}) == []
    assert differing({"amsgrad": False}, {"amsgrad": True}) == ["config.optimizer.amsgrad"]


def test_a_run_without_parameter_groups_does_not_get_those_of_another_run():
    configs = [validate_config({"optimizer": {"groups": each}}) for each in ([], [{"match": "head", "lr": 0.1}])]
    runs = config_columns([*map(config_to_dict, configs)], [json.dumps(added_key_defaults(each)) for each in configs])
    assert runs["config.optimizer.groups.0.match"].isna().tolist() == [True, False]
    rows = runs[["config.optimizer.groups.0.name", "config.optimizer.groups.0.lr"]].to_dict("records")
    assert SettingLabels().settings(rows) == ["no groups", "lr 0.1"]


def test_reports_compare_sections_in_lists_as_identities_do():
    sections = {
        "penalties": [{"name": "l2", "strength": 1e-4}, {"name": "l1", "share": 0.5}, {"name": "l1", "share": 1.0}],
        "regularizers": [{"name": "shade"}, {"name": "shade", "logits": True}, {"name": "dropconnect"}],
    }
    config = validate_config(sections)
    values = config_to_dict(config)
    for shade in values["regularizers"][:2]:
        del shade["factors"]  # a later key, which `added_keys` covers
    for key in sections:
        assert record_settings._as_before(values[key]) == run_identity(config)[key]


@pytest.mark.parametrize("lacking", [["factors"], ["factors", "logits"]])
def test_reports_pool_records_across_a_key_added_in_a_list(lacking):
    config = validate_config({"regularizers": [{"name": "shade"}]})
    old, new = config_to_dict(config), config_to_dict(config)
    for key in lacking:
        del old["regularizers"][0][key]
    columns = config_columns([old, new], ["", json.dumps(added_key_defaults(config))])
    assert differing_columns(columns.assign(world_size=1)) == []


@pytest.fixture
def run_dir(tmp_path):
    """A run of two ranks and three epochs that never trained."""
    record = Record()
    record.selected_epoch = 2
    for epoch in (1, 2, 3):
        record["epochs"].append(
            epoch=epoch, step=10 * epoch, seconds=1.5 * epoch, train_loss=1 / epoch, valid_loss=2 / epoch,
            valid_accuracy=math.nan, test_loss=3 / epoch, test_accuracy=0.1 * epoch, parameters=100, lr=0.05,
            valid_top5_accuracy=math.nan, test_top5_accuracy=0.2 * epoch,
        )  # fmt: skip
        widths = {"features.0": 9 - epoch, "features.3": 4}
        record.structure.append(widths, "pruning", f"{epoch:016x}", int(epoch == 3))
        record["profile"].append(**{phase: epoch + place / 4 for place, phase in enumerate(written.COLUMNS["profile"])})
        record["steps"].append(step=10 * epoch, loss=1 / epoch)
    for rank in (0, 1):
        record["exchange"].append(
            rank=rank, sent=5, received=6, skipped=7, bytes_sent=2**40, mass=0.5, seconds_blocked=0.25
        )
    attributes = {
        "run_id": "abc", "config": config_to_yaml(Config()), "versions": '{"python": "3"}', "world_size": 2,
        "state": "done", "ended_by": "epochs",
    }  # fmt: skip
    folder = tmp_path / "run"
    folder.mkdir()
    record.write(folder / record_schema.RECORD_FILE, attributes)
    return folder


def test_the_analysis_reads_every_number_that_was_written(run_dir):
    records = load(run_dir)
    assert not records.problems
    assert records.epochs["epoch"].tolist() == [1, 2, 3]
    assert records.epochs["test_accuracy"].tolist() == [0.1 * epoch for epoch in (1, 2, 3)]
    assert records.epochs["valid_accuracy"].isna().all()
    assert records.epochs["test_top5_accuracy"].tolist() == [0.2 * epoch for epoch in (1, 2, 3)]
    assert records.exchange["rank"].tolist() == [0, 1]
    assert records.exchange["bytes_sent"].tolist() == [2**40] * 2
    assert records.profile["checkpoint"].tolist() == [
        epoch + list(written.COLUMNS["profile"]).index("checkpoint") / 4 for epoch in (1, 2, 3)
    ]
    assert records.steps["loss"].tolist() == [1 / epoch for epoch in (1, 2, 3)]
    assert records.structure["width"].tolist() == [8, 4, 7, 4, 6, 4]
    assert records.structure["layer"].tolist() == ["features.0", "features.3"] * 3
    assert records.pruning["phase"].tolist() == ["pruning"] * 3
    assert records.pruning["digest"].tolist() == [f"{epoch:016x}" for epoch in (1, 2, 3)]
    assert records.pruning["floor"].tolist() == [0, 0, 1]
    (run,) = records.runs.to_dict("records")
    assert run["answer_epoch"] == 2
    assert run["test_accuracy"] == 0.1 * 2
    assert run["test_top5_accuracy"] == 0.2 * 2
    assert run["run_id"] == "abc"
    assert run["state"] == "done"
    assert run["world_size"] == 2
    assert run["config.model.name"] == Config().model.name


def test_every_column_of_the_reader_is_one_of_the_writer_with_its_type():
    kinds = {int: "integer", float: "float"}
    ours = {
        name: {column: kinds[kind] for column, kind in columns.items()} for name, columns in written.COLUMNS.items()
    }
    required = {
        name: columns | record_schema.OPTIONAL_COLUMNS.get(name, {})
        for name, columns in record_schema.REQUIRED_GROUPS.items()
    }
    required["epochs"] |= dict.fromkeys(record_schema.STRENGTH_COLUMNS, "float")
    optional = {name: dict(record_schema.OPTIONAL_GROUPS[name]) for name in written.OPTIONAL_TABLES}
    optional["steps"] |= dict.fromkeys(record_schema.STEP_COLUMNS, "float")
    assert ours == required | optional
    assert set().union(
        *record_schema.OPTIONAL_COLUMNS.values(), record_schema.STRENGTH_COLUMNS, record_schema.STEP_COLUMNS
    ) == {
        *set().union(*written.OPTIONAL_COLUMNS.values()),
        "valid_top5_accuracy",
        "test_top5_accuracy",
    }


def test_version_and_name_of_the_file_agree():
    from structlearn.hpc.run_folder import RECORD_FILE

    assert written.SCHEMA_VERSION in record_schema.SCHEMA_VERSIONS
    assert RECORD_FILE == record_schema.RECORD_FILE


def test_a_record_without_an_epoch_can_be_read(tmp_path):
    """A run may be stopped before its first epoch ends."""
    folder = tmp_path / "run"
    folder.mkdir()
    attributes = {
        "run_id": "abc", "config": config_to_yaml(Config()), "versions": "{}", "world_size": 1,
        "state": "stopped", "ended_by": "signal",
    }  # fmt: skip
    Record().write(folder / record_schema.RECORD_FILE, attributes)
    records = load(folder)
    assert len(records.epochs) == 0
    assert records.runs["state"].tolist() == ["stopped"]


def test_a_damaged_record_is_refused_and_never_read_wrong(run_dir, monkeypatch):
    monkeypatch.setattr("yaml.safe_load", cache(yaml.safe_load))  # most texts are whole, and the same each time
    file = run_dir / record_schema.RECORD_FILE
    content, whole = file.read_bytes(), load(run_dir)
    refused = 0
    for place in range(0, len(content), 101):
        damaged = bytearray(content)
        damaged[place] ^= 1 << place % 8
        file.write_bytes(damaged)
        try:
            found = load(run_dir)
        except record_schema.RecordError:
            refused += 1
            continue
        for name in ("epochs", "exchange", "profile", "steps", "runs"):  # a byte that nothing hangs on
            assert getattr(found, name).equals(getattr(whole, name))
    assert refused > len(content) / 101 / 2


def test_analysis_takes_runs_that_differ_in_free_keys_for_repetitions():
    from structlearn.analysis.grouping import _PER_RUN_COLUMNS, SEED_COLUMN
    from structlearn.hpc.config.identity import NON_IDENTITY_KEYS

    assert {f"config.{key}" for key in NON_IDENTITY_KEYS} | {SEED_COLUMN} == _PER_RUN_COLUMNS


def test_workers_are_a_setting_only_where_a_script_has_that_key():
    import pandas as pd

    from structlearn.analysis.grouping import setting_columns

    runs = pd.DataFrame({"config.data.workers": [1, 2]})
    assert "config.data.workers" not in setting_columns(runs)
    assert "config.data.workers" in setting_columns(runs.assign(**{"config.command": "python train.py"}))
