"""Tables and captions name the optimizer and the loss, how settings were chosen, and what is left out."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from structlearn.analysis import load, paper
from structlearn.analysis.html_report.all_sections import build_sections
from structlearn.analysis.html_report.page_content import best_rows_and_note, template_context
from structlearn.analysis.html_report.report_data import ReportData
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.notes import compose_caption
from structlearn.analysis.paper.score_table import build_table
from structlearn.analysis.report import report
from structlearn.analysis.report_options import OptionError, read_options
from structlearn.analysis.run_selection import arrange_records
from structlearn.analysis.what_ran import describe_loss, loss_headings
from tests.support.note_texts import printed

ADAM, ADAMW = ({"name": "adam", "decoupled": decoupled} for decoupled in (False, True))
NO_VALIDATION = {"valid_loss": np.nan, "valid_accuracy": np.nan}
REGRESSION = {"valid_accuracy": np.nan, "test_accuracy": np.nan, "test_loss": 9.0, "valid_rmse": 3.0, "test_rmse": 3.0}


@pytest.fixture
def add(tmp_path, write_run, config_of, columns_of):
    """Write a run below `tmp_path / "runs"`, with the same `scores` in every epoch."""

    def write(name, variant="", scores=None, ends=None, **config) -> Path:
        columns, folder = columns_of(2, 0, 0.4, 1), tmp_path / "runs" / name
        columns["epochs"] |= {score: np.full(2, value) for score, value in (scores or {}).items()}
        metrics = {"metrics": json.dumps({"rmse": "min"})} if "test_rmse" in columns["epochs"] else {}
        write_run(folder, world=1, columns=columns, config=config_of(**config), **metrics, **ends or {})
        if variant:
            (folder / "variant.json").write_text(json.dumps({"name": variant, "position": ord(variant)}))
        return folder

    return write


def arranged(source, **given) -> ReportData:
    options = read_options(**given)
    return ReportData(*arrange_records(load(source), options), options)


def described(source, score=(), **selection) -> str:
    return printed(build_table(load_comparison(source, **selection), score).notes)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, ["Adam", "AdamW"]),
        ({"order": "optimizer=adamw,adam"}, ["AdamW", "Adam"]),
        ({"label": ["optimizer:adamw=new", "optimizer:adam=old"]}, ["old", "new"]),
    ],
)
def test_adamw_and_adam_have_their_own_names(add, tmp_path, given, expected) -> None:
    add("a", optimizer=ADAM)
    add("w", optimizer=ADAMW)
    assert arranged(tmp_path, **given).records.runs["group"].tolist() == expected


def test_a_table_names_adamw_although_records_and_options_say_adam(add, tmp_path) -> None:
    add("w", optimizer=ADAMW | {"groups": [{"match": "head.*", "name": "sgd"}]})
    records = load(tmp_path)
    paper.table(records, tmp_path / "t.tex", only="optimizer=adam", order="optimizer=adam")
    text = (tmp_path / "t.tex").read_text()
    assert "AdamW" in text
    assert "SGD" in text
    assert records.runs["config.optimizer.name"].tolist() == ["adam"]


@pytest.mark.usefixtures("unrendered")
def test_the_table_files_of_a_regression_call_the_squared_error_mse(add, tmp_path) -> None:
    add("a", scores=REGRESSION)
    report(tmp_path / "runs", tmp_path / "out", figure="time_profile")
    for name in ("settings.md", "runs.md", "settings.tex"):
        text = (tmp_path / "out" / name).read_text()
        assert "test MSE" in text
        assert "loss" not in text
    assert pd.read_csv(tmp_path / "out" / "settings.csv")["test_loss"].tolist() == [9]


def test_a_papers_squared_error_is_called_mse_in_its_own_columns_only(add, tmp_path) -> None:
    add("a", scores=REGRESSION, data={"name": "tabular", "root": "houses.csv"})
    add("b")
    headings = paper.table(tmp_path, score="test_loss").columns[1:]
    assert [heading.rpartition(": ")[2] for heading in headings] == ["Test loss", "Test MSE"]


@pytest.mark.parametrize(
    ("config", "named"),
    [({"loss": {"name": "torch.nn:L1Loss"}}, "L1Loss"), ({"task": {"name": "my:Task"}}, ""), ({"command": "x"}, "")],
)
def test_another_loss_is_not_called_mse(add, tmp_path, config, named) -> None:
    add("a", scores=REGRESSION, **config)
    runs = load(tmp_path).runs
    assert "test_loss" not in loss_headings(runs)
    assert named in describe_loss(runs)
    assert "MSE" not in describe_loss(runs)


@pytest.mark.parametrize(
    ("losses", "named", "is_in_caption"),
    [([None], "squared error", True), (["my:loss"], "my:loss", False), ([None, "my:loss"], "squared error", False)],
)
def test_a_caption_names_only_a_built_in_loss_of_all_runs(add, tmp_path, losses, named, is_in_caption) -> None:
    for variant, loss in zip("AB", losses, strict=False):
        add(variant, variant, REGRESSION, **{"loss": {"name": loss}} if loss else {})
    notes = build_table(load_comparison(tmp_path), ["test_loss"]).notes
    assert named in printed(notes)
    assert (named in compose_caption(notes)) == is_in_caption


@pytest.fixture
def tuned(add, tmp_path) -> Path:
    """Variant A has validation data, and B has none. Both have two rates."""
    for lr in (0.1, 0.2):
        add(f"a{lr}", "A", {"valid_accuracy": lr}, optimizer__lr=lr, answer="best")
        add(f"b{lr}", "B", NO_VALIDATION, optimizer__lr=lr, data__validation=0, answer="best")
    return tmp_path / "runs"


def test_a_paper_does_not_choose_among_settings_without_a_score(tuned) -> None:
    with pytest.raises(OptionError, match=r"B has 2 .* validation accuracy"):
        paper.table(tuned, rows="variant")


def test_a_choice_counts_only_the_settings_that_were_compared(tuned, add) -> None:
    add("a0.3", "A", ends={"state": "running"}, optimizer__lr=0.3)
    comparison = load_comparison(tuned, rows="data.name")
    assert comparison.runs["run"].tolist() == ["a0.2"]
    choice, others = comparison.warnings
    assert "best of 2" in choice
    assert "1 running" in others
    assert "2 without validation accuracy" in others


def test_the_only_finished_setting_is_shown_and_not_called_the_best(add, tmp_path) -> None:
    add("a", "A")
    add("b1", "B", NO_VALIDATION, {"state": "failed"}, optimizer__lr=0.01)
    add("b2", "B", NO_VALIDATION)
    comparison = load_comparison(tmp_path / "runs", rows="variant")
    assert comparison.runs["run"].tolist() == ["a", "b2"]
    assert not any("best" in note for note in comparison.warnings)
    assert "1 failed" in comparison.warnings[0]


def test_the_report_names_settings_that_it_cannot_rank(tuned) -> None:
    study = arranged(tuned)
    bold, note = best_rows_and_note(study.records.runs, study.tasks)
    assert bold == [1]
    assert "B, lr 0.1; B, lr 0.2" in note
    assert "end of training" in note


def test_a_setting_without_validation_can_be_the_baseline(tuned) -> None:
    found = build_sections(arranged(tuned, baseline=["variant=B", "lr=0.1"]))
    assert set(found["differences"].numbers["baseline"]) == {"B, lr 0.1"}


@pytest.fixture
def unfinished(add, tmp_path) -> Path:
    """A sweep with a run that is done, one that crashed before its first record, and one that has not begun."""
    add("done", "A")
    (add("crashed", "B", ends={"state": "failed"}) / "record.h5").unlink()
    labels = {"done": "A seed=0", "crashed": "Crashed seed=0", "queued": "Queued seed=0"}
    plan = tmp_path / "runs" / "sweep" / "runs.json"
    plan.parent.mkdir()
    plan.write_text(json.dumps({"runs": {run: {"label": label} for run, label in labels.items()}}))
    return tmp_path / "runs"


def test_planned_runs_without_a_record_are_named(unfinished) -> None:
    records = load(unfinished.parent)
    assert records.missing["run"].tolist() == ["runs/crashed", "runs/queued"]
    assert len(records.problems) == 1
    for text in (described(records, only="variant=A"), template_context(records)["summary"]):
        assert "2 (Crashed, Queued)" in text


def test_a_damaged_list_of_runs_is_reported_and_hides_no_record(unfinished, caplog) -> None:
    (unfinished / "sweep" / "runs.json").write_text("{")
    records = load(unfinished)
    assert (records.runs["run"].tolist(), records.missing["label"].tolist()) == (["done"], ["crashed"])
    assert "runs.json" in caplog.text


def test_the_appendix_says_what_a_mean_includes_or_omits(add, tmp_path) -> None:
    add("a")
    add("b", seed=1, ends={"failed": "chance"})
    records = load(tmp_path)
    assert "failed to learn" in described(records, with_failed=True)
    assert "seed=0: 1" in described(records, only="seed=0")
    lost = pd.DataFrame({"run": ["runs/a"], "rank": [1]})
    assert "lost a rank: 1" in described(replace(records, lost=lost))


def test_a_note_that_is_also_a_warning_is_shown_once(add, tmp_path) -> None:
    (add("a") / "warnings.json").write_text(json.dumps({"run": ["guessed"], "notes": ["guessed"]}))
    page = template_context(load(tmp_path))
    assert (len(page["warnings"]), page["notes"]) == (1, [])


def test_the_notes_of_runs_are_repeated_apart_from_their_warnings(add, tmp_path, caplog) -> None:
    (add("a") / "warnings.json").write_text(json.dumps({"attempt": [], "run": [], "notes": ["left out 7 rows"]}))
    records = load(tmp_path)
    paper.table(records)
    page = template_context(records)
    assert "left out 7 rows" in caplog.text
    assert "7 rows" in described(records)
    assert "left out 7 rows" in page["notes"][0]
    assert not page["warnings"]


@pytest.mark.parametrize(("modes", "is_named"), [(("min", "max"), True), (("min", "min"), False)])
def test_runs_that_selected_their_models_in_opposite_directions_are_named(add, tmp_path, modes, is_named) -> None:
    for seed, mode in enumerate(modes):
        ends = {"monitor": "valid_gain", "metrics": json.dumps({"gain": mode})}
        add(str(seed), scores={"valid_gain": 1.0, "test_gain": 1.0}, ends=ends, seed=seed)
    assert ("maximized: 1" in described(tmp_path / "runs")) == is_named
