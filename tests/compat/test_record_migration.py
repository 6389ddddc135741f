"""The attributes and settings of an earlier release's record are read in today's form."""

import json
import math

import pytest

from structlearn.analysis.grouping import differing_columns
from structlearn.analysis.records.config_columns import config_columns
from structlearn.migrations.record import upgrade_attributes, upgrade_record
from structlearn.migrations.stored_scores import upgrade_scores


def upgraded(attributes, config, steps=(2, 4), losses=None):
    epochs = {"epoch": range(1, len(steps) + 1), "step": steps, "valid_loss": losses or [1.0] * len(steps)}
    return upgrade_record(attributes, config, {"epochs": epochs})[0]


@pytest.mark.parametrize(
    ("stored", "devices"),
    [
        ({"versions": '{"hardware": "GPU T4"}'}, '["GPU T4"]'),
        ({"versions": '{"hardware": "GPU T4"}', "devices": '["GPU A100"]'}, '["GPU A100"]'),
        ({"versions": "{}"}, None),
        ({"versions": "cut sh"}, None),
    ],
)
def test_the_hardware_stands_in_for_missing_devices(stored, devices):
    assert upgrade_attributes(stored).get("devices") == devices


@pytest.mark.parametrize(
    ("stored", "config", "axis"),
    [
        ({}, {"steps": None}, "epochs"),
        ({}, {"steps": 4}, "steps"),
        ({}, {"steps": 4, "tokens": 64}, "tokens"),
        ({"axis": "epochs"}, {"steps": 4}, "epochs"),
        ({"logged": "{}"}, {"steps": 4}, None),
    ],
)
def test_a_missing_axis_follows_from_the_length(stored, config, axis):
    assert upgraded(stored, config).get("axis") == axis


@pytest.mark.parametrize(("data", "flag"), [({"name": "tabular"}, 1), ({"name": "mnist"}, None), ("text", None)])
def test_the_kind_of_data_tells_whether_the_root_is_the_users(data, flag):
    assert upgraded({}, {"data": data}).get("has_user_root") == flag


@pytest.mark.parametrize(
    ("stored", "answer", "steps", "losses", "expected"),
    [
        ({}, "last", [1, 2, 4, 6], None, True),
        ({}, "last", [2, 4, 5], None, False),
        ({}, "last", [1, 2, 4, 6], [math.nan, 1.0, 1.0, 1.0], False),
        ({}, "best", [1, 2, 4, 6], None, None),
        ({"other_evaluations": False}, "last", [1, 2, 4, 6], None, False),
    ],
)
def test_uneven_evaluations_are_those_of_a_shorter_run(stored, answer, steps, losses, expected):
    attributes = upgraded({"shared_beginning": json.dumps({"run": "a", **stored})}, {"answer": answer}, steps, losses)
    assert json.loads(attributes["shared_beginning"]).get("other_evaluations") is expected


def test_neither_the_reader_nor_the_encoding_tells_settings_apart():
    sections = [{"legacy_reader": True}, {"legacy_reader": False}, {"encoding": "cp1252"}, {"encoding": "utf-8"}]
    runs = config_columns([{"data": {"name": "tabular", **section}} for section in sections])
    assert "config.data.legacy_reader" not in runs
    assert differing_columns(runs.assign(world_size=1)) == []


def test_a_stored_score_without_its_origin_has_an_unknown_one():
    known = {"name": "test_f1", "samples": 7, "samples_checksum": "ab", "code": {"name": "m:f", "files": []}}
    unknown = {"name": "test_f1", "samples": 0, "samples_checksum": "", "code": None}
    assert upgrade_scores([{"name": "test_f1"}, known]) == [unknown, known]
