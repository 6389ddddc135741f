"""A study with `tune` and published values in frames, tables and figures; and curves against costs."""

import itertools
import json
import math
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from structlearn.analysis import load, paper, tables
from structlearn.analysis.compare.expected_best import expected_best
from structlearn.analysis.html_report.all_sections import build_sections
from structlearn.analysis.html_report.report_data import ReportData
from structlearn.analysis.paper.all_files import write_paper
from structlearn.analysis.paper.appendix.fixed_values import find_fixed_values
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.published_rows import fit_published_values
from structlearn.analysis.paper.score_table import build_table
from structlearn.analysis.paper.size_figure import build_size_figure
from structlearn.analysis.paper.tuned_methods import arrange_methods
from structlearn.analysis.paper.tuning_figures import build_tuning_figures
from structlearn.analysis.paper.tuning_table import build_tuning_table
from structlearn.analysis.plots.learning_curves import learning_curves
from structlearn.analysis.report import report
from structlearn.analysis.report_options import OptionError, read_options
from structlearn.analysis.run_selection import arrange_records

RATES = [0.01, 0.1, 1]
TRIAL_SCORES = {"digits": [0.9, 0.99, None], "mnist": [0.7, 0.8, 0.98]}
EDGE = "optimizer.lr=1 is the largest value that was tried; add 10"
TABLE = [
    ["SGD", "81.0 ± 1.4", "71.0 ± 1.4"],
    ["SHADE, strength 0.1", "61.0 ± 1.4", "51.0 ± 1.4"],
    ["SHADE, strength 0.2", "41.0 ± 1.4", "31.0 ± 1.4"],
]


@pytest.fixture(scope="module")
def study(tmp_path_factory, write_run, config_of, columns_of) -> Path:
    """On two data sets: SGD, whose rate is tuned and sets another key, and SHADE with a grid of its own."""
    folder, plan, cells = tmp_path_factory.mktemp("study") / "runs", {}, []

    def add_run(variant, stage, score, size=100, **changes) -> str:
        name, columns = f"run{len(plan)}", columns_of(3, 0, 0.4, 2)
        curve = np.array([0.25, 0.5, 1]) * (score or math.nan)
        columns["epochs"] |= {"valid_accuracy": curve, "test_accuracy": curve, "parameters": np.full(3, size)}
        columns["epochs"]["seconds"] = np.array([600, 1200, 1800])
        columns["exchange"]["bytes_sent"] = np.array([1000, 2000])
        write_run(folder / name, config=config_of(**changes), columns=columns, failed="" if score else "diverged")
        plan[name] = {"label": name, "variant": {"name": variant, "position": int(variant != "SGD"), "stage": stage}}
        (folder / name / "variant.json").write_text(json.dumps(plan[name]["variant"]))
        return name

    def add_sgd(stage, score, data, lr, seed) -> str:
        return add_run("SGD", stage, score, data__name=data, seed=seed, optimizer__lr=lr, schedule__min_lr=lr / 10)

    for data, winner, level in (("digits", 1, 0.8), ("mnist", 2, 0.7)):
        trials = [
            {"values": {"optimizer.lr": lr}, "runs": [add_sgd("tuning", score, data, lr, 10**6)], "score": score}
            | {"state": "done" if score else "diverged"}
            for lr, score in zip(RATES, TRIAL_SCORES[data], strict=True)
        ]
        final = [add_sgd("final", level + 0.02 * seed, data, RATES[winner], seed) for seed in range(2)]
        cells.append(
            {"variant": "SGD", "label": f"SGD data={data}", "point": {"data.name": data}, "trials": trials}
            | {"space": {"optimizer.lr": RATES}, "objective": "valid_accuracy", "mode": "max", "winner": winner}
            | {"decided": True, "final": final, "edges": [EDGE] if winner == 2 else []}
        )
        for strength, seed in itertools.product((0.1, 0.2), range(2)):
            config = {"data__name": data, "seed": seed, "regularizers": [{"name": "shade", "strength": strength}]}
            add_run("SHADE", "final", level - 2 * strength + 0.02 * seed, 5 / strength, **config)
    replaced = add_sgd("replaced", 1.0, "mnist", 0.1, 0)
    plan["never-begun"] = plan[replaced]
    (folder / "sweep").mkdir()
    (folder / "sweep" / "runs.json").write_text(json.dumps({"runs": plan}))
    (folder / "sweep" / "tuning.json").write_text(json.dumps({"cells": cells}))
    return folder


@pytest.fixture(scope="module")
def records(study):
    return load(study)


@pytest.fixture
def copy(study, tmp_path) -> Path:
    return shutil.copytree(study, tmp_path / "runs")


def accuracies(source, **options) -> list[list[str]]:
    return paper.table(source, score="test_accuracy", **options).to_numpy().tolist()


def with_cells(records, cells):
    return replace(records, study=replace(records.study, cells=cells))


def legend_colors(figure) -> dict[str, str]:
    (legend,) = figure.legends
    return {
        text.get_text(): line.get_color() for text, line in zip(legend.get_texts(), legend.get_lines(), strict=True)
    }


def test_replaced_runs_are_in_no_frame_but_load_alone(study, records) -> None:
    assert records.runs["stage"].value_counts().to_dict() == {"final": 12, "tuning": 6}
    assert set(records.epochs["run"]) == set(records.runs["run"])
    assert records.missing.empty
    (replaced,) = records.study.replaced
    assert load(study / replaced).runs["test_accuracy"].tolist() == [1.0]


def test_the_table_has_the_final_runs_and_every_point_of_a_variants_grid(records, tmp_path, caplog) -> None:
    assert accuracies(records, out=tmp_path / "t.tex") == TABLE
    caption = (tmp_path / "t.tex").read_text()
    for fact in ("SGD with MNIST", "SGD with digits (1 of 3)"):  # at an edge, and diverged
        assert fact in caption
    assert EDGE in caplog.text


def test_trials_neither_compete_for_a_row_nor_count_as_left_out(records) -> None:
    comparison = load_comparison(records)
    assert comparison.rivals.empty
    assert set(comparison.runs["stage"]) == {"final"}
    assert set(load_comparison(records, rows="variant").rivals["variant"]) == {"SHADE"}
    trials = records.runs[records.runs["stage"] == "tuning"]
    fewer = replace(records, runs=records.runs.drop(trials.index[trials["config.optimizer.lr"] == 0.1]))
    assert len(fewer.runs) == len(records.runs) - 2
    assert load_comparison(fewer).notes == comparison.notes


def test_the_table_counts_the_replaced_runs(records, tmp_path) -> None:
    study = replace(records.study, replaced=[f"old{number}" for number in range(37)])
    accuracies(replace(records, study=study), out=tmp_path / "t.tex")
    accuracies(records, out=tmp_path / "none.tex")
    assert "37" in (tmp_path / "t.tex").read_text()
    assert "37" not in (tmp_path / "none.tex").read_text()


def test_tuned_and_derived_keys_split_no_row_where_another_variant_varies_them(records) -> None:
    runs = records.runs.copy()
    for key in ("config.optimizer.lr", "config.schedule.min_lr"):
        runs[key] = runs[key].mask(runs["variant"] == "SHADE", runs["config.regularizers.0.strength"])
    assert accuracies(replace(records, runs=runs))[0] == TABLE[0]


def test_two_winners_of_one_cell_share_no_mean(copy) -> None:
    (first, _) = json.loads((copy / "sweep" / "tuning.json").read_text())["cells"]
    other = first | {"winner": 0, "final": ["run0"]}
    (copy / "run0" / "variant.json").write_text(json.dumps({"name": "SGD", "position": 0, "stage": "final"}))
    (copy / "sweep" / "tuning.json").write_text(json.dumps({"cells": [first, other]}))
    assert tables.group_table(load(copy).runs)["test_accuracy"][:2].tolist() == pytest.approx([0.9, 0.81])


def test_keys_in_lists_and_tuned_keys_select_and_label(records) -> None:
    key = "regularizers.0.strength"
    assert accuracies(records, only=f"{key}>0", rows=key, label=f"{key}=β")[1] == ["β 0.2", *TABLE[2][1:]]
    assert [row[0] for row in accuracies(records, only="variant=SGD", rows="variant")] == ["SGD"]
    assert paper.table(records, only="variant=SGD", columns="lr", score="test_loss").columns[1:].tolist() == [
        "lr 0.1",
        "lr 1",
    ]


def test_functions_on_frames_leave_trials_out(records) -> None:
    means = [0.81, 0.71, 0.61, 0.41, 0.51, 0.31]
    assert tables.settings_table(records.runs)["test_accuracy"].tolist() == pytest.approx(means)
    (axes,) = learning_curves(records.epochs, records.runs, panels=["test_accuracy"]).axes
    assert [line.get_ydata()[-1] / 100 for line in axes.lines] == pytest.approx(means)
    assert len(tables.run_table(records.runs)) == 18
    assert tables.group_table(records.runs.query("stage == 'tuning'"))["stage"].tolist() == ["tuning"] * 6


@pytest.mark.parametrize("high", [True, False])
@pytest.mark.parametrize("scores", [[0.3], [0.2, 0.9, 0.5, 0.5, -1.0], [0.4, math.nan, 0.7, math.nan]])
def test_the_expected_best_is_the_mean_over_all_sequences_of_draws(scores, high) -> None:
    best, worst = (max, np.nanmin(scores)) if high else (min, np.nanmax(scores))
    means, deviations = expected_best(scores, high=high)
    for count in range(1, len(scores) + 1):
        draws = itertools.product(scores, repeat=count)
        outcomes = [best(filter(math.isfinite, drawn), default=worst) for drawn in draws]
        assert (means[count - 1], deviations[count - 1]) == pytest.approx((np.mean(outcomes), np.std(outcomes)))


def test_paper_writes_the_choices_hours_and_expected_scores(records, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("structlearn.analysis.paper.latex_floats.render_figure", lambda *_: b"")
    written, _ = write_paper(load_comparison(records), tmp_path)
    assert {path.stem for path in written} == {
        "table",
        "tuning",
        "figure",
        "size",
        "tuned_values",
        "expected_best",
        "appendix",
    }
    tuning = pd.read_csv(tmp_path / "tuning.csv")
    assert tuning[["trials", "hours"]].to_numpy().tolist() == [[3, 1.5]] * 2 + [[0, 0]] * 4
    assert [json.loads(text) for text in tuning["chosen"][:2]] == [{"optimizer.lr": 0.1}, {"optimizer.lr": 1}]
    expected = pd.read_csv(tmp_path / "expected_best.csv").query("column == 'digits'")["expected"]
    assert expected.tolist() == pytest.approx([*(0.99 - 0.09 * (2 / 3) ** n for n in (1, 2, 3)), 0.61, 0.41])


def test_the_figure_of_values_marks_the_winner_the_diverged_and_the_untuned(records) -> None:
    (part,) = build_tuning_figures(arrange_methods(records, read_options()))["tuned_values"]
    axes = part.draw(7).axes[0]
    assert axes.get_xscale() == "log"
    marks = {line.get_marker(): list(line.get_xdata()) for line in axes.lines if line.get_fillstyle() == "none"}
    assert marks == {"o": [0.1], "x": [1]}
    assert [line.get_ydata()[0] for line in axes.lines if "SHADE" in line.get_label()] == pytest.approx([61, 41])


@pytest.mark.parametrize(
    ("scores", "is_clipped"),
    [([0.9, 0.89, 0.88, 0.87, 0.1], True), ([0.9, 0.89, 0.88, 0.1], False), ([0.9, *[0.89999] * 3, 0.1], False)],
)
def test_a_far_trial_is_off_the_scale_unless_the_trials_are_few_or_the_others_tie(records, scores, is_clipped) -> None:
    cell = records.study.cells[1]
    trials = [replace(cell.trials[0], setting={"k": value}, score=score) for value, score in enumerate(scores)]
    cell = replace(cell, trials=trials, winner=trials[0], space={"k": list(range(len(scores)))}, proxy={"steps": 1})
    (part,) = build_tuning_figures(arrange_methods(with_cells(records, [cell]), read_options()))["tuned_values"]
    assert (part.draw(7).axes[0].get_ylim()[0] > 10) == is_clipped
    assert any("triangles" in note.text for note in part.notes) == is_clipped


def test_values_may_be_texts_lists_and_sections_and_scores_may_be_minimized(records) -> None:
    cell, values = records.study.cells[1], ["$a", [1, 2], {"name": "b"}]
    trials = [replace(trial, setting={"k": value}) for trial, value in zip(cell.trials, values, strict=True)]
    cell = replace(cell, trials=trials, winner=trials[0], space={"k": values}, objective="valid_loss", high=False)
    figures = build_tuning_figures(arrange_methods(with_cells(records, [cell]), read_options()))
    labels = figures["tuned_values"][0].draw(7).axes[0].get_xticklabels()
    assert [label.get_text() for label in labels] == [r"\$a", "[1, 2]", "{name: b}"]
    assert figures["expected_best"][0].numbers["expected"][1] == pytest.approx((5 * 0.7 + 3 * 0.8 + 0.98) / 9)


def test_a_variant_without_a_winner_keeps_its_row_and_is_named(records, caplog) -> None:
    first, second = (replace(cell, winner=None, final=[], edge_facts=[]) for cell in records.study.cells)
    states = ["failed", "cancelled", "done"]
    trials = [replace(trial, state=state) for trial, state in zip(second.trials, states, strict=True)]
    waiting = with_cells(records, [first, replace(second, decided=False, trials=trials)])
    waiting = replace(waiting, runs=records.runs.query("variant != 'SGD' or stage == 'tuning'"))
    assert accuracies(waiting) == [*TABLE[1:], ["SGD", "–", "–"]]
    for fact in ("undecided: SGD with MNIST (1 failed", "score: SGD with digits", "cancelled: SGD with MNIST (1 of 3)"):
        assert fact in caplog.text
    cells = build_tuning_table(arrange_methods(waiting, read_options())).as_text()
    assert cells.iloc[:2, 1:4].to_numpy().tolist() == [["digits", "no winner", "3"], ["MNIST", "undecided", "1 of 3"]]


@pytest.mark.usefixtures("unrendered")
def test_the_report_compares_final_runs_and_lists_all(study, tmp_path) -> None:
    page = report(study, tmp_path, figure="expected_best").read_text()
    assert EDGE in page.partition("</header>")[0]
    assert pd.read_csv(tmp_path / "differences.csv")["difference"].tolist() == pytest.approx([-0.2, -0.4])
    assert pd.read_csv(tmp_path / "pareto_size.csv")["test_accuracy"].tolist() == [0.81, 0.61, 0.41]
    assert "| SGD | **81.0 ± 1.4** |" in (tmp_path / "results.md").read_text()
    assert len(pd.read_csv(tmp_path / "runs.csv")) == 18
    assert (tmp_path / "runs.md").read_text().count("| 1000000 |") == 6


@pytest.mark.usefixtures("unrendered")
def test_before_any_final_run_the_report_shows_the_tuning_and_paper_refuses(copy, records, tmp_path) -> None:
    for run in records.runs.query("stage == 'final'")["run"]:
        shutil.rmtree(copy / run)
    report(copy, tmp_path / "out")
    assert {file.stem for file in (tmp_path / "out").glob("*.png")} == {"tuned_values", "expected_best"}
    assert not (tmp_path / "out" / "settings.csv").exists()
    with pytest.raises(OptionError, match="no final run"):
        paper.table(copy)


def test_a_damaged_file_of_the_sweep_is_named(copy, caplog) -> None:
    (copy / "sweep" / "tuning.json").write_text('{"cells": [{')
    assert accuracies(copy) == TABLE
    assert "sweep/tuning.json" in caplog.text


def test_each_of_many_variants_is_named_and_keeps_its_color(records) -> None:
    runs = records.runs.assign(**{"config.data.name": "digits"})
    names = [f"method {number}" for number in range(len(runs))]
    many = replace(records, runs=runs.assign(variant=pd.Categorical(names, names)).query("stage == 'final'"))
    many.runs.loc[many.runs.index[0], "averaged"] = False  # it has a curve in the report, and no other line
    sections = build_sections(ReportData(*arrange_records(many, read_options()), read_options(panel="test_loss")))
    colors = legend_colors(sections["learning_curves"].draw())
    assert len(set(colors.values())) == 12
    by_size = build_size_figure(load_comparison(many), "parameters", None).figure
    for figure in (sections["pareto_size"].draw(), paper.figure(many), by_size):
        assert legend_colors(figure) == dict(list(colors.items())[1:])


def test_published_values_stand_beside_ours_or_are_said_to_be_absent(copy, tmp_path, caplog) -> None:
    rows = [
        {"variant": "SGD", "point": {"data.name": "mnist"}, "spreads": {"test_accuracy": 0.001}},
        {"variant": "SHADE", "point": {"regularizers.0.strength": 0.2, "model.widths": [64, 32]}},
        {"variant": "Lasso", "point": {"data.name": "digits"}, "source": "Roe"},
        {"variant": "SGD", "point": {"data.name": "svhn"}},
    ]
    rows = [{"scores": {"test_accuracy": 0.9856, "test_f1": 0.5}, "source": "Doe & Co"} | row for row in rows]
    (copy / "sweep" / "published.json").write_text(json.dumps({"rows": rows}))
    assert accuracies(copy.parent, out=tmp_path / "t.tex") == [
        ["SGD", "81.0 ± 1.4", "–", "71.0 ± 1.4", "98.56 ± 0.1 (a)"],
        ["SHADE, strength 0.1", "61.0 ± 1.4", "–", "51.0 ± 1.4", "–"],
        ["SHADE, strength 0.2", "41.0 ± 1.4", "98.56 (a)", "31.0 ± 1.4", "98.56 (a)"],
        ["Lasso", "–", "98.56 (b)", "–", "–"],
    ]
    assert r"Doe \& Co (a); Roe (b)" in (tmp_path / "t.tex").read_text()
    assert pd.read_csv(tmp_path / "t.csv")["published"].dropna().tolist() == [0.9856] * 4
    assert "SGD, SVHN" in caplog.text
    assert "test_f1" in caplog.text


def test_published_values_get_rows_if_their_columns_do_not_fit_a_page(copy, tmp_path) -> None:
    rows = [
        {"variant": "SGD", "point": {"data.name": "mnist"}, "scores": {"test_accuracy": 0.91}},
        {"variant": "Lasso", "point": {}, "scores": {"test_accuracy": 0.92, "valid_accuracy": 0.93}},
    ]
    (copy / "sweep" / "published.json").write_text(json.dumps({"rows": [row | {"source": "Doe"} for row in rows]}))
    scores = "test_accuracy,valid_accuracy"
    table = build_table(load_comparison(copy), scores)
    fitted = fit_published_values(table)
    assert (table.fits_page, fitted.fits_page) == (False, True)
    assert fitted.as_text().to_numpy().tolist() == [
        *([name, digits, digits, mnist, mnist] for name, digits, mnist in TABLE),
        ["SGD (published)", "–", "–", "91", "–"],
        ["Lasso (published)", "92", "93", "92", "93"],
    ]
    assert [column.bold for column in fitted.columns[1:]] == [[0]] * 4
    assert paper.table(copy, tmp_path / "t.tex", score=scores).equals(table.as_text())
    assert fitted.columns[0].cells[-1] in (tmp_path / "t.tex").read_text()


def test_published_values_keep_their_last_zeros_and_may_lack_a_source(copy, tmp_path) -> None:
    row = {"variant": "SGD", "point": {}, "scores": {"test_accuracy": 0.98}, "spreads": {"test_accuracy": 0.001}}
    row |= {"decimals": {"test_accuracy": [3, 4]}, "source": ""}
    (copy / "sweep" / "published.json").write_text(json.dumps({"rows": [row]}))
    assert accuracies(copy, out=tmp_path / "t.tex")[0][2] == "98.0 ± 0.10"
    assert "unnamed source" in (tmp_path / "t.tex").read_text()


@pytest.mark.parametrize(("cost", "per_epoch"), [("seconds", 600), ("samples", 40 * 32 * 2), ("bytes_sent", 1000)])
def test_curves_and_goals_count_what_was_spent(records, tmp_path, cost, per_epoch) -> None:
    selection = {"only": ["variant=SGD", "data=digits"], "x": cost}
    (axes,) = paper.figure(records, **selection).axes
    assert axes.lines[0].get_xdata().tolist() == [per_epoch, 2 * per_epoch, 3 * per_epoch]
    paper.table(records, tmp_path / "t.tex", score="bytes_sent", reach=0.41, **selection)
    assert pd.read_csv(tmp_path / "t.csv")["mean"].tolist() == [3000, 2.5 * per_epoch]


def with_exchanges(records, **values):
    """Give each key of `exchange` its first value in the runs of SGD, and its second in the others."""
    is_sgd = records.runs["variant"] == "SGD"
    columns = {f"config.exchange.{key}": np.where(is_sgd, *pair) for key, pair in values.items()}
    return replace(records, runs=records.runs.assign(**columns))


@pytest.mark.parametrize(
    ("names", "differs"),
    [
        (("sync", "gossip"), True),
        (("sync", "persyn"), False),
        (("own:RandomK", "gossip"), True),
        (("own:RandomK", "own:RandomK"), False),
    ],
)
def test_table_and_curves_say_if_bytes_are_counted_in_two_ways(records, caplog, names, differs) -> None:
    mixed = with_exchanges(records, name=names)
    paper.table(mixed, score="bytes_sent", only=["data=digits"])
    assert ("all-reduce" in caplog.text) == differs
    caplog.clear()
    paper.curves(mixed, x="bytes_sent", only=["data=digits"])
    assert ("all-reduce" in caplog.text) == differs


def test_the_appendix_lists_the_rank_of_powersgd_only_where_it_is_used(records) -> None:
    mixed = with_exchanges(records, name=("sync", "sync"), compress=("powersgd", "none"), rank=(4, 4))
    by_row = find_fixed_values(load_comparison(mixed)).of_row
    assert [row for row, values in by_row.items() if "config.exchange.rank" in values] == ["SGD"]


def test_runs_that_never_reach_a_score_are_counted(records) -> None:
    cells = [row[2::2] for row in accuracies(records, reach=["61%", "valid_loss=1.3"])]
    assert cells == [["1,800 ± 0", "1,200 ± 0"], ["1,800 (1 of 2)", "1,200 ± 0"], ["never", "1,200 ± 0"]]


@pytest.mark.parametrize("option", [{"x": "time"}, {"reach": 95}, {"reach": "a"}, {"reach": "a=1"}, {"reach": "1,1,1"}])
def test_a_wrong_cost_or_goal_is_refused(records, option) -> None:
    with pytest.raises(OptionError, match=f"--{next(iter(option))}"):
        paper.table(records, **option)
