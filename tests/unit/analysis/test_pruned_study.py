"""What a paper says of pruned runs: when they reach a score, and with which values they have trained."""

import json
from dataclasses import replace

import h5py
import numpy as np
import pandas as pd
import pytest

from structlearn.analysis import load, paper
from structlearn.analysis.compare.counted_evaluations import could_be_result
from structlearn.analysis.paper.appendix.fixed_values import find_fixed_values, key_as_written
from structlearn.analysis.paper.comparison import load_comparison

CURVES = {"Dense": [0.5, 0.6, 0.7, 0.8], "Cut": [0.9, 0.9, 0.9, 0.7]}
PHASES = {"p": "pruning", "f": "fine_tuning"}


@pytest.fixture
def study(tmp_path, write_run, config_of, columns_of):
    def build(pruning, **attributes):
        for position, (name, curve) in enumerate(CURVES.items()):
            columns = columns_of(4, 0, 0.4, 2)
            columns["epochs"] |= {"valid_accuracy": np.array(curve), "step": np.array([10, 20, 30, 40])}
            own = {"config": config_of(pruning=pruning), **attributes} if name == "Cut" else {}
            file = write_run(tmp_path / "runs" / name, columns=columns, **own)
            file.with_name("variant.json").write_text(json.dumps({"name": name, "position": position}))
        return load(tmp_path / "runs")

    return build


def with_cuts(tmp_path, phases, digests):
    with h5py.File(tmp_path / "runs" / "Cut" / "record.h5", "a") as record:
        if phases:
            record["structure/layers"] = np.array([b"hidden"])
            record["structure/widths"] = np.array([[8], [4], [2], [2]])
            record["structure/phase"] = np.array([PHASES[letter].encode() for letter in phases])
            record["structure/digest"] = np.array([letter.encode() for letter in digests])
            record["structure/floor"] = np.zeros(4, int)
    return load(tmp_path / "runs")


def first_steps(records):
    return records.epochs[could_be_result(records, records.epochs)].groupby("run")["step"].min().to_dict()


def test_a_model_above_its_budget_reaches_no_score(study, tmp_path) -> None:
    study({"name": "budget"})
    records = with_cuts(tmp_path, "ppff", "abcc")
    cells = paper.table(records, tmp_path / "t.tex", reach=0.8, x="steps", baseline="variant=Dense")
    assert cells["Steps to 80 %"].astype(float).tolist() == [40, 30]
    assert pd.read_csv(tmp_path / "t_speedup.csv")["speedup"].tolist() == pytest.approx([1, 40 / 30])


@pytest.mark.parametrize(
    ("pruning", "phases", "digests", "step"),
    [
        ({"name": "budget"}, "pppf", "abcd", 40),
        ({"name": "scalp", "patience": 9}, "ppff", "abbb", 30),
        ({"name": "scalp", "patience": 9}, "pppp", "abcc", 40),
        ({"name": "scalp", "patience": 9, "fine_tuning": False}, "pppp", "abcd", 10),
        ({"name": "own:Pruner"}, "ffff", "abbb", 20),
        ({"name": "scalp"}, "", "", 10),
    ],
)
def test_only_a_possible_result_counts(study, tmp_path, pruning, phases, digests, step) -> None:
    study(pruning)
    assert first_steps(with_cuts(tmp_path, phases, digests)) == {"Dense": 10, "Cut": step}


@pytest.mark.parametrize(("tiers", "step"), [([1, 1, 1, 1], 30), ([1, 1, 0, 1], 40), ([1, 2, 1, 2], 40)])
def test_only_the_last_tier_of_the_last_level_counts(study, tiers, step) -> None:
    marks = pd.DataFrame({"run": "Cut", "epoch": [1, 2, 3, 4], "level": [0, 0, 1, 1], "tier": tiers})
    assert first_steps(replace(study(None), marks=marks)) == {"Dense": 10, "Cut": step}


@pytest.mark.parametrize("answer", ["best", "last"])
def test_the_best_epoch_of_a_pruned_run_is_one_that_can_be_its_result(
    tmp_path, write_run, config_of, columns_of, answer
) -> None:
    columns = columns_of(4, 0, 0.4, 2)
    columns["epochs"]["valid_accuracy"] = np.array([0.9, 0.8, 0.7, 0.6])
    config = config_of(pruning={"name": "budget"}, answer=answer)
    file = write_run(tmp_path / "cut", columns=columns, config=config, answer_epoch=3 if answer == "best" else 4)
    with h5py.File(file, "a") as record:
        record["structure/layers"] = np.array([b"hidden"])
        record["structure/widths"] = np.array([[8], [4], [2], [2]])
        record["structure/phase"] = np.array([PHASES[letter].encode() for letter in "ppff"])
        record["structure/digest"] = np.array([letter.encode() for letter in "abcc"])
        record["structure/floor"] = np.zeros(4, int)
    assert load(file.parent).runs["best_epoch"].tolist() == [3]


def test_the_appendix_has_pruning_as_it_is_written(study) -> None:
    pruning = {"name": "budget", "distill": False, "uniform": False, "criterion_options": {"p": 0}}
    methods = {"pruning.criterion": {"name": "own:norm", "options": {"p": 0, "power": 2}}}
    values = find_fixed_values(load_comparison(study(pruning, custom_methods=json.dumps(methods)))).of_row["Cut"]
    assert {key_as_written(key): text for key, text in values.items() if "pruning" in key} == {
        "pruning": "budget",
        "pruning.distill": "false",
        "pruning.criterion_options.p": "0",
        "pruning.criterion_options.power": "2",
    }
