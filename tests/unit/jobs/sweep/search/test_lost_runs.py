"""Halving and TPE keep the scores of runs that lose their files. Only the best run needs its record."""

import shutil

import pytest

from structlearn.jobs.clusters.backends import query_run_states
from tests.unit.jobs.sweep.search.test_search import Lab

SEARCHES = {
    "tpe": {"runs": 4},
    "halving": {"runs": 9, "sampler": "random", "halving": {}},
    "both": {"runs": 9, "halving": {}},
}


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return Lab(tmp_path, monkeypatch)


def read_best(lab, capsys):
    about = lab.status(capsys, as_json=True)
    return about["halving" if "halving" in about else "search"]["best"]


@pytest.mark.parametrize("lost", ["record", "folder"])
@pytest.mark.parametrize("search", SEARCHES)
def test_only_the_best_run_trains_again_after_a_purge(lab, capsys, search, lost):
    lab.send(**SEARCHES[search])
    counts, best, starts = lab.finish(), read_best(lab, capsys), lab.starts.copy()
    for run_dir in map(lab.folder.run_dir, lab.folder.runs()):
        if lost == "record":
            (run_dir / "record.h5").unlink()
        else:
            shutil.rmtree(run_dir)
    assert [state.id for state in query_run_states(lab.folder) if not state.purged] == best["runs"]
    (lab.folder.run_dir(best["runs"][0]) / "status.json").unlink(missing_ok=True)  # or the stand-in would not train
    lab.retry() if lost == "record" else lab.send(**SEARCHES[search])
    assert lab.finish() == counts
    lab.send(**SEARCHES[search])
    assert (lab.jobs, read_best(lab, capsys), list(lab.starts - starts)) == ({}, best, best["runs"])
    assert [state.id for state in query_run_states(lab.folder) if state.is_needed] == best["runs"]


def test_a_promoted_run_whose_folder_is_gone_trains_after_a_submission(lab, capsys):
    lab.send(**SEARCHES["halving"])
    while lab.jobs:
        lab.step()
        for state in query_run_states(lab.folder):
            if state.kind == "paused":
                shutil.rmtree(lab.folder.run_dir(state.id), ignore_errors=True)
    for _ in range(2):
        lab.send(**SEARCHES["halving"])
        counts = lab.finish()
    assert (counts["done"], counts.keys()) == (1, {"done", "paused"})
    rates = {state.id: float(state.label.removeprefix("lr=")) for state in query_run_states(lab.folder)}
    assert read_best(lab, capsys)["runs"] == [max(rates, key=rates.get)]
