"""Two variants that share their runs, and seeds of one row that have trained with different metrics."""

import json

import numpy as np
import pandas as pd
import pytest

from structlearn.analysis import load, paper
from structlearn.analysis.exports.history import iter_histories
from structlearn.analysis.html_report.page_content import summary_line
from structlearn.analysis.paper.appendix.resources import describe_compute, describe_hardware
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.tuned_methods import arrange_methods
from structlearn.analysis.paper.tuning_table import build_tuning_table
from structlearn.analysis.report_options import read_options
from tests.support.note_texts import printed


@pytest.fixture
def sweep(tmp_path, write_run, config_of, columns_of):
    """Return a function that lists a run in some variants, and writes its record if it has a score."""
    folder, entries = tmp_path / "runs", {}
    (folder / "sweep").mkdir(parents=True)

    def add(variants, score, values, stage="final", world=2, **changes):
        name = f"run{len(entries)}"
        first, *others = (
            {"variant": {"name": each, "position": ord(each), "stage": stage}, "label": "unread", "values": values}
            for each in variants
        )
        entries[name] = first | {"shared_with": others}
        (folder / "sweep/runs.json").write_text(json.dumps({"runs": entries}))
        if score:
            columns, curve = columns_of(3, 0, 0.4, world), np.array([0.25, 0.5, 1]) * score
            columns["epochs"] |= {"valid_accuracy": curve, "test_accuracy": curve, "seconds": np.array([1, 2, 3600])}
            write_run(folder / name, world=world, config=config_of(seed=values["seed"], **changes), columns=columns)
            (folder / name / "variant.json").write_text(json.dumps(first["variant"] | {"shared_with": others}))
        return name

    add.folder = folder
    return add


@pytest.fixture
def shared(sweep):
    """A and B have the same trial, and so the same final runs."""
    trial = {"values": {"optimizer.lr": 0.5}, "state": "done", "score": 0.9}
    trial["runs"] = [sweep("AB", 0.9, {"seed": 10**6}, "tuning", world=1, optimizer__lr=0.5)]
    final = [sweep("AB", 0.8 + 0.02 * seed, {"seed": seed}, optimizer__lr=0.5) for seed in range(3)]
    cell = {"point": {}, "space": {"optimizer.lr": [0.5]}, "trials": [trial], "winner": 0, "decided": True}
    cell |= {"final": final, "edge_facts": [], "objective": "valid_accuracy", "mode": "max"}
    cells = [cell | {"variant": name, "label": name} for name in "AB"]
    (sweep.folder / "sweep/tuning.json").write_text(json.dumps({"cells": cells}))
    return load(sweep.folder)


def test_a_shared_run_is_in_each_row_and_counts_once(shared):
    assert paper.table(shared, score="test_accuracy").to_numpy().tolist() == [["A", "82.0 ± 2.0"], ["B", "82.0 ± 2.0"]]
    assert [cell.final[0] for cell in shared.study.cells] == ["run1", "run1~2"]
    assert [run.variant for run in iter_histories(shared)] == [*"AAAABBBB"]
    assert summary_line(shared).startswith("3 runs of 2 settings")
    for only in ((), "variant=B"):
        comparison = load_comparison(shared, only=only)
        assert "4 runs trained for 4 hours. The results took 3 hours in 3 runs." in describe_compute(comparison)[0]
        assert describe_hardware(comparison)[0].startswith("4 runs")
    tuning = build_tuning_table(arrange_methods(shared, read_options()))
    assert tuning.numbers[["setting", "hours"]].to_numpy().tolist() == [["A", 1], ["B", 1]]
    assert "1 trials took 1 hours" in printed(tuning.notes)


def test_the_hardware_counts_the_processes_of_the_trials_too(shared):
    assert "1 or 2 (2 in the results)" in describe_hardware(load_comparison(shared))[0]


def test_rows_that_share_their_runs_differ_by_nothing(shared, tmp_path):
    paper.table(shared, tmp_path / "t.tex", baseline="variant=A")
    (row,) = pd.read_csv(tmp_path / "t_differences.csv").to_dict("records")
    assert row["difference"] == 0
    assert np.isnan([row["low"], row["high"], row["p"]]).all()


def test_a_missing_run_is_named_by_its_fields(sweep):
    sweep("A", 0.8, {"seed": 0, "optimizer.lr": 0.1}, optimizer__lr=0.1)
    sweep("AB", None, {"seed": 0, "optimizer.lr": 0.2})
    assert "1 (A with lr 0.2 and B with lr 0.2)" in printed(load_comparison(sweep.folder).notes)


@pytest.mark.parametrize(("is_varied", "rows"), [(False, 1), (True, 2)])
def test_metrics_tell_settings_apart_only_if_the_sweep_varies_them(sweep, is_varied, rows):
    for seed, metrics in enumerate(([], [{"name": "f1"}])):
        sweep("A", 0.8 + 0.02 * seed, {"seed": seed} | ({"metrics": metrics} if is_varied else {}), metrics=metrics)
    assert len(paper.table(sweep.folder, score="test_accuracy")) == rows


def test_different_metrics_under_one_name_are_not_averaged(sweep):
    for seed, average in enumerate(("macro", "micro")):
        sweep("A", 0.8 + 0.02 * seed, {"seed": seed}, metrics=[{"name": "f1", "average": average}])
    assert len(paper.table(sweep.folder, score="test_accuracy")) == 2


def test_the_metrics_of_a_replaced_run_split_no_row(sweep):
    sweep("A", 0.7, {"seed": 0}, "replaced", metrics=[{"name": "f1", "average": "macro"}])
    for seed, added in enumerate(([], [{"name": "auroc"}])):
        sweep("A", 0.8 + 0.02 * seed, {"seed": seed}, metrics=[{"name": "f1", "average": "micro"}, *added])
    assert len(paper.table(sweep.folder, score="test_accuracy")) == 1


def test_a_shared_run_joins_the_later_seeds_of_its_second_row(sweep):
    sweep("AB", 0.8, {"seed": 0}, metrics=[])
    sweep("B", 0.82, {"seed": 1}, metrics=[{"name": "f1"}])
    assert len(paper.table(sweep.folder, score="test_accuracy")) == 2


def test_a_trial_that_one_row_still_lists_is_not_called_uncounted(sweep, shared):
    file = sweep.folder / "sweep/tuning.json"
    tuning = json.loads(file.read_text())
    tuning["cells"][1]["trials"][0]["runs"] = [sweep("B", 0.9, {"seed": 10**6}, "tuning", optimizer__lr=0.5)]
    file.write_text(json.dumps(tuning))
    table = build_tuning_table(arrange_methods(load(sweep.folder), read_options()))
    assert "no longer lists" not in printed(table.notes)
