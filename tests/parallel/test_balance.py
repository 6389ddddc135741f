"""Ranks that take unequal shares of a step's batches train the model that plain sync trains."""

from pathlib import Path

import pytest

from structlearn.analysis import load
from structlearn.analysis.report import report

pytestmark = [pytest.mark.parallel, pytest.mark.cpu]
PROGRAM = str(Path(__file__).parent / "programs" / "balance_bodies.py")
GROUPS = {
    "loaders": "augmented host dataset images stream resumed_stream ticket",
    "methods": "summed alrao budget closure float16 powersgd statistics synchronized_batch_norm",
    "decisions": "fewer_ranks waits_and_compilation warns",
}


def test_the_weights_are_those_of_plain_sync_across_changes_and_a_resume(ranks, tmp_path):
    done = ranks(3, PROGRAM, str(tmp_path), "resume", "weighted")
    assert done.returncode == 0, done.stderr
    records = load(tmp_path / "resume")
    assert set(records.shares["run"]) == {"balanced"}
    assert records.shares.query("step == 9")["seconds_per_batch"].tolist() == [1, 1, 4]
    assert records.runs["exchange_used"].nunique() == 2


@pytest.mark.slow
@pytest.mark.parametrize("group", GROUPS)
def test_it_holds_beside_other_features(group, ranks, tmp_path):
    done = ranks(3, PROGRAM, str(tmp_path), *GROUPS[group].split())
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_a_report_tells_declared_measured_and_equal_shares_apart(ranks, tmp_path):
    done = ranks(3, PROGRAM, str(tmp_path / "runs"), "declared", "host")
    assert done.returncode == 0, done.stderr
    assert load(tmp_path / "runs").runs["exchange_used"].nunique() == 3
    assert "balanced by given shares" in report(tmp_path / "runs", tmp_path / "out").read_text()
