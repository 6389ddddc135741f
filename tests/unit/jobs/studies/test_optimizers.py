"""The benchmark of optimizers ships what its experiment has measured. test_studies.py trains its variants."""

import json
from pathlib import Path

import pandas as pd
import pytest

from structlearn.jobs.commands import submit
from structlearn.jobs.commands.init_study import write_study
from tests.support.study_data import write_study_data

RESULTS = Path(__file__).parents[4] / "experiments/methods/optimizers/results"


@pytest.fixture
def stored_rows(tmp_path, monkeypatch):
    """Return a function that submits only an added variant, starts no job, and returns the stored published rows."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STRUCTLEARN_DATA", str(tmp_path / "data"))
    monkeypatch.setattr(submit, "submit_runs", lambda *_: [])
    write_study_data(tmp_path / "data", full_counts=True)
    write_study("optimizers", None, force=False)
    study = Path("optimizers.yaml")
    study.write_text(study.read_text().replace("# Mine:", "Mine:").replace("mine:Optimizer", "rmsprop"))

    def submit_mine(*overrides):
        submit.submit_sweep(study, overrides, "debug", dry_run=False, as_json=True, only=["variant=Mine"])
        stored = Path("runs/optimizers/sweep/published.json")
        return json.loads(stored.read_text())["rows"] if stored.exists() else []

    return submit_mine


def test_an_added_variant_gets_all_measured_losses_and_no_times_also_with_a_proxy(stored_rows):
    rows = stored_rows("--sweep.tuning.proxy", "{steps: 10}")
    shipped = {(row["variant"], row["point"]["model.name"].upper()): (row["scores"], row["spreads"]) for row in rows}
    measured = pd.read_csv(RESULTS / "table.csv").query("score == 'test_loss'").round(3)
    assert len(shipped) == 9 * 5
    assert shipped == {
        (row.setting, row.column.upper()): ({"test_loss": row.mean}, {"test_loss": row.std})
        for row in measured.itertuples()
    }


def test_longer_runs_are_not_shown_beside_our_values(stored_rows):
    assert stored_rows("--steps", "1200") == []


def test_each_winner_lies_inside_the_values_that_were_tried():
    tuning = pd.read_csv(RESULTS / "tuning.csv").query("trials > 0")
    assert len(tuning) == 7 * 5
    for cell in tuning.itertuples():
        for key, (low, high) in json.loads(cell.tried).items():
            assert low < json.loads(cell.chosen)[key] < high
