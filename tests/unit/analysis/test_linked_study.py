"""A study with climbs, a proxy, and variants that take the winner or the models of others."""

import json
import math
import shutil
from dataclasses import replace
from pathlib import Path

import h5py
import numpy as np
import pandas as pd
import pytest

from structlearn.analysis import load, paper, tables
from structlearn.analysis.compare.expected_best import best_by_round
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.tuned_methods import arrange_methods
from structlearn.analysis.paper.tuning_figures import build_tuning_figures
from structlearn.analysis.paper.tuning_table import build_tuning_table
from structlearn.analysis.report import report
from structlearn.analysis.report_options import OptionError, read_options
from structlearn.jobs.sweep.climb import Score, make_axis, plan_climb
from tests.support.note_texts import printed

VARIANTS = ["SGD", "Ablated", "Pruned", "Again", "Plain"]
TRIALS = [(1, 0.1, 0.9, 0.5), (1, 0.05, 0.9, 0.6), (1, 0.1, 0.8, None), (2, 0.025, 0.9, 0.7), (3, 0.025, 0.99, 0.65)]
"""The round, the rate, the momentum and the score of each trial."""
WINNER = {"optimizer.lr": 0.025, "optimizer.momentum": 0.9}
SIZES = (8, 16)


@pytest.fixture(scope="module")
def study(tmp_path_factory, write_run, config_of, columns_of) -> Path:
    """Two batch sizes share SGD's trials. Ablated extends SGD, Pruned starts from it, and Again from Pruned."""
    folder, plan, cells = tmp_path_factory.mktemp("linked") / "runs", {}, []

    def add_run(name, variant, stage, score, hours, lr=0.1, momentum=0.9, **changes) -> str:
        columns, curve = columns_of(2, 0, 0.4, 1), np.array([0.5, 1]) * (score or math.nan)
        columns["epochs"] |= {
            "valid_accuracy": curve,
            "test_accuracy": curve,
            "seconds": np.array([1800, 3600]) * hours,
        }
        changes = {"optimizer__lr": lr, "optimizer__momentum": momentum, "schedule__min_lr": lr / 10} | changes
        config = config_of(**{"model__weights": None, "steps": None} | changes)
        write_run(folder / name, world=1, config=config, columns=columns, failed="" if score else "diverged")
        plan[name] = {"label": name, "variant": {"name": variant, "position": VARIANTS.index(variant), "stage": stage}}
        (folder / name / "variant.json").write_text(json.dumps(plan[name]["variant"]))
        return name

    def add_cell(variant, size, hours, fields, source="", **changes) -> None:
        final = [f"{variant}-{size}-{seed}" for seed in range(2)]
        for seed, name in enumerate(final):
            if source:  # the name of a model differs between cells, and with the version of the code
                changes["model__weights"] = f"variant:{source}{size}{seed}"
            add_run(name, variant, "final", 0.8 + 0.1 * seed, hours, seed=seed, data__batch_size=size, **changes)
        sources = {name: f"{source}-{size}-{seed}" for seed, name in enumerate(final) if source}
        cell = {"variant": variant, "label": f"{variant} {size}", "point": {"data.batch_size": size}, "space": {}}
        cell |= {"trials": [], "objective": "", "mode": "", "winner": None, "decided": True, "edges": []}
        if variant != "Plain":
            cells.append(cell | {"final": final, "starts_from": source, "sources": sources} | fields)

    trials = []
    for index, (number, lr, momentum, score) in enumerate(TRIALS):
        proxy = {"steps": 80, "data__batch_size": 4, "data__train_size": 100}
        run = add_run(f"trial{index}", "SGD", "tuning", score, 0.5, lr, momentum, seed=10**6, **proxy)
        trials.append(
            {"values": {"optimizer.lr": lr, "optimizer.momentum": momentum}, "runs": [run], "score": score}
            | {"state": "done" if score else "diverged", "round": number}
        )
    tuned = {"space": {key: {"climb": {}} for key in WINNER}, "trials": trials, "winner": 3, "mode": "max"}
    tuned |= {"objective": "valid_accuracy", "proxy": {"steps": 80, "data.batch_size": 4, "data.train_size": 100}}
    for size in SIZES:
        add_cell("SGD", size, size / 2, tuned, lr=0.025)
        add_cell("Ablated", size, 3, {"extends": "SGD", "inherited": WINNER}, lr=0.025, optimizer__nesterov=True)
        add_cell("Pruned", size, 2, {}, source="SGD")
        add_cell("Again", size, 1, {}, source="Pruned")
        add_cell("Plain", size, 1, {})
    (folder / "sweep").mkdir()
    (folder / "sweep" / "runs.json").write_text(json.dumps({"runs": plan}))
    (folder / "sweep" / "tuning.json").write_text(json.dumps({"cells": cells}))
    return folder


@pytest.fixture(scope="module")
def records(study):
    return load(study)


def change_cells(records, variant, **changes):
    cells = [replace(cell, **changes) if cell.variant == variant else cell for cell in records.study.cells]
    return replace(records, study=replace(records.study, cells=cells))


def methods(records, **options):
    return arrange_methods(records, read_options(**options, columns="data.batch_size"))


def choices(table) -> dict[str, str]:
    return dict(table.as_text()[["Method", "Chosen values"]].to_numpy().tolist())


def test_only_a_variants_own_settings_make_its_rows(records, caplog) -> None:
    rows = [f"{variant}, batch size {size}" for variant in VARIANTS for size in SIZES]
    assert paper.table(records, score="test_accuracy").to_numpy().tolist() == [[row, "85.0 ± 7.1"] for row in rows]
    assert paper.table(records, columns="data.batch_size")["Method"].tolist() == VARIANTS
    assert "winner" not in caplog.text
    hidden = records.runs.set_index("run")["tuned_keys"].map(str.splitlines)
    assert hidden["SGD-8-0"] == hidden["Ablated-8-0"] == [*WINNER, "schedule.min_lr"]
    assert hidden["Again-8-0"] == ["model.weights"]


def test_the_tuning_table_has_ranges_origins_and_shared_trials_once(records) -> None:
    table = build_tuning_table(methods(records))
    described = choices(table)
    assert "0.025 to 0.1" in described["SGD"]
    assert "SGD: optimizer.lr = 0.025, optimizer.momentum = 0.9" in described["Ablated"]
    assert "Pruned" in described["Again"]
    assert [name for name, text in described.items() if text in {"not tuned", "no winner"}] == ["Plain"]
    assert table.numbers[["trials", "hours"]].to_numpy().tolist() == [[5, 2.5]] * 2 + [[0, 0]] * 8
    assert json.loads(table.numbers["tried"][0]) == {"optimizer.lr": [0.025, 0.1], "optimizer.momentum": [0.8, 0.99]}
    assert "5 trials took 2.5 hours" in table.caption


@pytest.mark.parametrize(("variant", "is_named"), [("SGD", True), ("Ablated", True), ("Plain", False)])
def test_the_proxy_is_named_wherever_its_values_are_shown(records, variant, is_named) -> None:
    notes = printed(load_comparison(records, only=f"variant={variant}").notes)
    assert ("proxy with steps = 80, data.batch_size = 4" in notes) == is_named


@pytest.mark.parametrize(
    ("options", "at_chance", "caption", "mark"),
    [
        ({"high": 0.2}, False, "at the edge", "lr = 0.025 (edge;"),
        ({"factor": 1.1}, False, "limit", "limit"),
        ({"high": 0.2}, True, "chance", ""),
    ],
)
def test_the_end_of_a_real_climb_is_told(records, monkeypatch, options, at_chance, caption, mark) -> None:
    if caption == "limit":
        monkeypatch.setattr("structlearn.jobs.sweep.climb.planning.trial_limit", lambda *_: 3)
    axis = make_axis("tune", "optimizer.lr", 0.1, **options)
    climb = plan_climb([axis], [{}], lambda values: Score(-values["optimizer.lr"], 0, at_chance), lambda _: True)
    ended = change_cells(records, "SGD", edge_facts=list(climb.edges[:1]))
    notes = " ".join(doubt.clause for doubt in load_comparison(ended).doubts)
    assert [word for word in ("at the edge", "limit", "chance") if word in notes] == [caption]
    choice = choices(build_tuning_table(methods(ended)))["SGD"]
    assert mark in choice
    assert choice.count("edge") == (caption == "at the edge")


def test_a_key_without_effect_is_told_and_is_no_doubt(records) -> None:
    sentence = "optimizer.lr has no effect below 0.025"
    plain, flat = (load_comparison(change_cells(records, "SGD", flat_ranges=found)) for found in ([], [sentence]))
    (note,) = [note for note in flat.notes if note not in plain.notes]
    assert sentence in printed([note])
    assert (note.is_warning, note.doubt, len(flat.doubts)) == (False, "", len(plain.doubts))


def test_a_climb_shows_its_best_so_far_and_no_whole_training_beside_its_proxy(records) -> None:
    (part,) = build_tuning_figures(methods(records, only="data.batch_size=8"))["expected_best"]
    assert part.numbers[["trials", "best_so_far"]].to_numpy().tolist() == [[3, 0.6], [4, 0.7], [5, 0.7]]
    assert part.numbers["expected"].isna().all()
    assert "Dodge" not in printed(part.notes)
    (line,) = part.draw(7).axes[0].lines
    assert (line.get_xydata().tolist(), line.get_drawstyle()) == ([[3, 60], [4, 70], [5, 70]], "steps-post")


def test_the_best_so_far_of_a_loss_begins_with_the_first_score() -> None:
    curve = best_by_round([math.nan, math.nan, 2, 3, 1], [1, 1, 2, 3, 4], high=False)
    np.testing.assert_array_equal(curve[["trials", "best_so_far"]], [[2, math.nan], [3, 2], [4, 2], [5, 1]])


def test_the_line_of_a_climbed_key_keeps_the_winners_other_values(records) -> None:
    (part,) = build_tuning_figures(methods(records, only="data.batch_size=8"))["tuned_values"]
    rate, momentum = part.draw(7).axes
    assert (rate.get_xscale(), momentum.get_xscale()) == ("log", "logit")
    assert rate.lines[1].get_xydata().tolist() == [[0.025, 70], [0.05, 60], [0.1, 50]]
    assert momentum.lines[1].get_xydata().tolist() == [[0.9, 70], [0.99, 65]]


def test_costs_come_without_and_with_a_chain_of_first_trainings(records, tmp_path) -> None:
    selection = {"only": ["variant=Again,Plain", "data.batch_size=8"]}
    paper.table(records, tmp_path / "t.tex", score="seconds,steps", reach=0.4, **selection)
    assert pd.read_csv(tmp_path / "t.csv").groupby("score")["mean"].agg(list).to_dict() == {
        "seconds": [3600, 3600],
        "seconds_with_first_training": [7 * 3600, 3600],
        "steps": [80, 80],
        "steps_with_first_training": [240, 80],
        "seconds to valid_accuracy=0.4": [1800, 1800],
        "seconds_with_first_training to valid_accuracy=0.4": [6.5 * 3600, 1800],
    }
    points = paper.curves(records, x="samples", **selection).query("setting == 'Again'")
    assert points["samples"].tolist() == [320, 640, 1600, 1920]
    totals = tables.settings_table(records.runs)["seconds_with_first_training"] / 3600
    assert totals.tolist() == [4, 8, 3, 3, 6, 10, 7, 11, 1, 1]


def test_a_total_is_an_estimate_if_only_the_first_training_is_old(study, tmp_path) -> None:
    copy = shutil.copytree(study, tmp_path / "runs")
    for file in copy.glob("*/record.h5"):
        if not file.parent.name.startswith("SGD"):
            with h5py.File(file, "a") as record:
                record["epochs/samples"] = [100.0, 200.0]
    records, out = load(copy), tmp_path / "t.tex"
    paper.table(records, out, score="samples", only=["variant=Again,Plain", "data.batch_size=8"])
    assert pd.read_csv(tmp_path / "t.csv")["mean"].tolist() == [200, 200, 200 + 200 + 80 * 8, 200]
    assert "estimates" in out.read_text()
    paper.table(records, out, score="samples", only=["variant=Plain"])
    assert "estimates" not in out.read_text()


def test_the_tuning_table_sums_the_cost_of_the_axis_over_the_trials(records) -> None:
    sources = {f"trial{index}": "Plain-8-0" for index in range(len(TRIALS))}
    table = build_tuning_table(methods(change_cells(records, "SGD", sources=sources)), "samples")
    trials = len(TRIALS) * 80 * 4
    assert table.numbers.loc[0, ["samples", "samples_with_first_training"]].tolist() == [trials, trials + 80 * 8]
    assert "estimates" in table.caption
    assert math.isnan(build_tuning_table(methods(records), "tokens").numbers.loc[0, "tokens"])


def test_a_model_that_all_trials_start_from_counts_once(records) -> None:
    sources = {f"trial{index}": "Plain-8-0" for index in range(len(TRIALS))}
    table = build_tuning_table(methods(change_cells(records, "SGD", sources=sources)))
    assert table.numbers.loc[0, ["hours", "hours_with_first_training"]].tolist() == [2.5, 3.5]


def test_a_study_without_tune_claims_none_and_a_lost_first_training_is_not_free(study, tmp_path) -> None:
    copy = shutil.copytree(study, tmp_path / "runs", ignore=shutil.ignore_patterns("trial*", "Ablated*", "SGD-8-0"))
    cells = json.loads((copy / "sweep" / "tuning.json").read_text())["cells"]
    (copy / "sweep" / "tuning.json").write_text(json.dumps({"cells": [cell for cell in cells if cell["sources"]]}))
    records = load(copy)
    first = records.runs.set_index("run")["first_training_seconds"]
    assert first.index[first.isna()].tolist() == ["Pruned-8-0", "Again-8-0"]
    paper.table(records, tmp_path / "t.tex")
    assert "first training has no record: 2" in (tmp_path / "t.tex").read_text()
    assert "validation" not in (tmp_path / "t.tex").read_text() + build_tuning_table(methods(records)).caption


@pytest.mark.parametrize("only", [(), "data.batch_size=8"])
def test_a_cell_that_waits_is_named_as_missing(records, caplog, only) -> None:
    waiting = change_cells(records, "Again", decided=False, final=[], sources={})
    waiting = replace(waiting, runs=records.runs.query("variant != 'Again'"))
    assert paper.table(waiting, only=only, score="test_accuracy").iloc[-1].tolist() == ["Again", "–"]
    assert "wait for another variant: Again with batch size 8" in caplog.text
    assert "missing" in choices(build_tuning_table(methods(waiting, only=only)))["Again with batch size 8"]


def test_cells_that_share_their_trials_keep_their_rows_before_any_final_run(records) -> None:
    early = change_cells(records, "SGD", decided=False, final=[], winner=None)
    early = replace(early, runs=records.runs.query("stage == 'tuning' or variant == 'Plain'"))
    found = arrange_methods(early, read_options()).methods
    assert [method.row for method in found[:4]] == [
        "SGD with batch size 8",
        "SGD with batch size 16",
        "Plain, batch size 8",
        "Plain, batch size 16",
    ]


def test_a_diverged_final_seed_is_named_with_a_remedy(records, tmp_path, caplog) -> None:
    diverged = records.runs["run"].isin(["SGD-8-1", "Ablated-16-0", "Ablated-16-1", "Pruned-8-0"])
    records = replace(records, runs=records.runs.assign(failed=np.where(diverged, "diverged", ""), averaged=~diverged))
    paper.table(records, tmp_path / "t.tex")
    assert (
        "values: SGD with batch size 8 (seed 1); Ablated with batch size 16 (seeds 0, 1)."
        in (tmp_path / "t.tex").read_text()
    )
    assert "sweep.tuning.seeds" in caplog.text
    with pytest.raises(OptionError, match="tune them itself"):
        paper.table(records, only=["variant=Ablated", "data.batch_size=16"])


@pytest.mark.usefixtures("unrendered")
def test_the_report_shows_both_costs(study, tmp_path) -> None:
    report(study, tmp_path, only="variant=Pruned", x="seconds", figure="learning_curves", panel="test_accuracy")
    assert len(list(tmp_path.glob("learning_curves*.png"))) == 2
    assert (pd.read_csv(tmp_path / "runs.csv")["seconds_with_first_training"] / 3600).tolist() == [6, 6, 10, 10]
    assert not [file.name for file in tmp_path.glob("*.md") if "variant:" in file.read_text()]
    assert "| model.weights | another variant |" in (tmp_path / "config_shared.md").read_text()


def test_a_speedup_counts_each_first_training_and_no_trial(records) -> None:
    table = paper.table(records, columns="data.batch_size", baseline="variant=SGD")
    assert table["speedup: Geometric mean"].tolist() == ["1.00", "1.00", "0.50", "0.33", "1.00"]
