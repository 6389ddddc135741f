"""Runs that several variants share."""

from pathlib import Path

from structlearn.analysis.records.listed_rows import copy_shared_runs
from structlearn.analysis.records.reader import RunRecord


def test_each_further_variant_gets_a_numbered_copy_of_a_shared_run():
    further = (((1, "B"), ""), ((2, "C"), ""))
    run = RunRecord(Path("record.h5"), "", 0, {}, {}, {}, variant=(0, "A"), shared_with=further)
    runs, copies = copy_shared_runs({"run": run})
    assert {name: copy.variant[1] for name, copy in runs.items()} == {"run": "A", "run~2": "B", "run~3": "C"}
    assert copies == {("run", "B"): "run~2", ("run", "C"): "run~3"}
