"""With inferred marks, a stored record selects the epochs that its release has selected."""

import json

import pytest

from structlearn._compat.unmarked_records import read_marks
from structlearn.analysis.records.reader import parse_yaml
from structlearn.arguments.selected_epoch import select_rows, training_rule
from structlearn.jobs.sweep.state.reselection import read_record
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
        selections = select_rows(rule, groups["epochs"], read_marks(config, groups))
        found[file] = groups["epochs"]["epoch"][selections[-1].row]
        stored[file] = attributes["answer_epoch"]
    assert stored
    assert found == stored
