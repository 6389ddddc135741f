"""Which folders count as the plan of a sweep."""

import json

import pytest

from structlearn.analysis.records.discovery import scan_runs


@pytest.mark.parametrize("has_plan", [True, False])
def test_a_folder_of_runs_that_is_named_sweep_is_not_read_as_a_plan(tmp_path, caplog, has_plan):
    run = tmp_path / "sweep" / "run1"
    run.mkdir(parents=True)
    (run / "record.h5").touch()
    if has_plan:
        (tmp_path / "sweep" / "runs.json").write_text(json.dumps({"runs": {"run2": {"label": "seed=2"}}}))
    assert list(scan_runs(tmp_path).planned) == [tmp_path / "run2"] * has_plan
    assert scan_runs(tmp_path / "sweep").planned == {}
    assert not caplog.records
