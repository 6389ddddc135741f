"""With inferred marks, a stored record selects the epochs that its release has selected."""

import json

import pytest

from structlearn.analysis.records.reader import parse_yaml
from structlearn.arguments.selected_epoch import select_rows, training_rule
from structlearn.hpc.files.record_reader import read_record
from structlearn.migrations.record_marks import read_marks
from tests.compat.archive import RELEASES


@pytest.mark.parametrize("release", sorted(RELEASES.glob("[0-9]*")), ids=lambda release: release.name)
def test_a_stored_record_selects_its_stored_epochs(release, unpacked):
    found, stored = {}, {}
    for file in unpacked(release).rglob("record.h5"):
        attributes, groups = read_record(file)
        config = parse_yaml(attributes["config"])
        if "logged" in attributes or not attributes.get("answer_epoch"):
            continue
        answer = config.get("answer", "best" if "structure" in groups else "last")
        rule = training_rule(answer, attributes.get("monitor", ""), json.loads(attributes.get("metrics", "{}")))
        selections = select_rows(rule, groups["epochs"], groups["marks"])
        found[file] = groups["epochs"]["epoch"][selections[-1].row]
        stored[file] = attributes["answer_epoch"]
    assert stored
    assert found == stored


@pytest.mark.parametrize("evaluation", [{"every_steps": 4}, {"every_steps": None}])
def test_levels_whose_length_is_given_in_steps(evaluation):
    config = {"epochs": 10, "steps": 10, "evaluation": evaluation}
    tables = {"epochs": {"epoch": range(1, 7), "step": [4, 8, 10, 14, 18, 20]}, "sizes": {"size": [0.5, 0.1]}}
    assert read_marks(config, tables)["level"] == [0, 0, 0, 1, 1, 1]
