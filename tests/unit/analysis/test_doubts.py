"""The doubts of a comparison, the captions that name them, and the same comparison in `paper` and `report`."""

import json
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
import yaml
from script_attempts import attempt, make_run

import structlearn
from structlearn.analysis import load
from structlearn.analysis.first_training import FIRST_TRAINING_COLUMNS
from structlearn.analysis.html_report.all_sections import build_sections
from structlearn.analysis.html_report.report_data import ReportData
from structlearn.analysis.paper.baseline.tables import compare_with_baseline
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.doubts.doubt import Kind
from structlearn.analysis.paper.key_figure import build_key_figure
from structlearn.analysis.paper.notes import Place, split_warnings, texts_for
from structlearn.analysis.paper.score_table import build_table
from structlearn.analysis.paper.size_figure import build_size_figure
from structlearn.analysis.records.sweep_files import Study, Trial, TunedCell
from structlearn.analysis.report import report
from structlearn.analysis.report_options import read_options
from structlearn.analysis.run_selection import arrange_records
from structlearn.arguments.tuning_messages import Edge
from structlearn.hpc.script.protocol import ScriptLog
from structlearn.hpc.script.script_record import ScriptRecord

EDGE = Edge("list", "lr", 1, numbers=[3])


@pytest.fixture(scope="module")
def records(tmp_path_factory, write_run, config_of, columns_of):
    """New learns twice as fast as Old, and ends higher."""
    folder = tmp_path_factory.mktemp("doubts")
    for speed, variant in enumerate(("Old", "New"), 1):
        for seed in range(3):
            columns = columns_of(5, seed, 0.4, 1)
            curve = 0.3 + 0.05 * speed * (1 + 0.01 * seed) * np.arange(1, 6)
            columns["epochs"] |= {"valid_accuracy": curve, "test_accuracy": curve}
            file = write_run(folder / f"{variant}-{seed}", world=1, config=config_of(seed=seed), columns=columns)
            file.with_name("variant.json").write_text(json.dumps({"name": variant, "position": speed}))
    return load(folder)


def change(records, variant, values):
    runs = records.runs.copy()
    for name, value in values.items():
        runs[name] = runs.get(name, pd.Series(np.nan, runs.index, object)).mask(runs["variant"] == variant, value)
    return replace(records, runs=runs)


def with_batch(records, variant, batch):
    """Count the samples of a variant. The others have estimates of 32 in a step."""
    epochs = records.epochs
    return replace(
        records, epochs=epochs.assign(samples=batch * epochs["step"].where(epochs["run"].str[:3] == variant))
    )


def cell(variant, trials, **fields) -> TunedCell:
    tried = [Trial({"lr": number}, [], "done", 0.5) for number in range(trials)]
    space, winner = ({"lr": list(range(trials))}, tried[0]) if trials else ({}, None)
    final = [f"{variant}-{seed}" for seed in range(3)]
    return replace(TunedCell(variant, variant, {}, space, "", True, tried, winner, True, final, []), **fields)


def tuned(records, *cells):
    return replace(records, study=Study(list(cells)))


def tables(records, baseline="variant=Old", **options):
    comparison = load_comparison(records, baseline=baseline, **options)
    table = build_table(comparison, ())
    return {"table": table, **compare_with_baseline(comparison, table, baseline).tables}


def naming(found, word) -> list[str]:
    return [name for name, table in found.items() if word in table.caption.lower()]


def script(folder, config, scores, *, variant="", batch=0):
    run_dir = folder / "-".join(map(str, [variant, *config.values()]))
    make_run(run_dir, yaml.safe_dump({"command": "python train.py", "run_dir": str(run_dir), **config}))
    rows = [{"step": step, "val_acc": score} for step, score in enumerate(scores, 1)]
    rows = [row | {"samples": batch * row["step"]} if batch else row for row in rows]
    attempt(run_dir, lambda: [structlearn.job().log(row) for row in rows], 0)
    ScriptRecord(ScriptLog(run_dir), "val_acc", "max", 0, "").write(
        run_dir, run_id=run_dir.name, world_size=1, state="done", ended_by=""
    )
    if variant:
        (run_dir / "variant.json").write_text(json.dumps({"name": variant, "position": int(variant == "New")}))


def test_a_warning_gives_the_flops_of_the_table(tmp_path, write_run, config_of, columns_of) -> None:
    for speed, variant in enumerate(("Old", "New"), 1):
        columns = columns_of(5, 0, 0.4 * speed, 1)
        columns["epochs"]["flops"] = np.full(5, 402.0 * speed)
        file = write_run(tmp_path / variant, world=1, config=config_of(), columns=columns)
        file.with_name("variant.json").write_text(json.dumps({"name": variant, "position": speed}))
    notes = build_table(load_comparison(tmp_path), ()).notes
    (text,) = [text for text in texts_for(Place.TERMINAL, notes) if "FLOPs per sample" in text]
    assert "402" in text
    assert "804" in text


@pytest.mark.parametrize(("at_edge", "baseline"), [("Old", "Old"), ("Old", "New"), ("New", "Old")])
def test_captions_name_an_edge_only_if_it_favors_the_leader(records, at_edge, baseline) -> None:
    cells = [cell(variant, 3, edge_facts=[EDGE] * (variant == at_edge)) for variant in ("Old", "New")]
    found = tables(tuned(records, *cells), f"variant={baseline}")
    assert naming(found, "edge") == (list(found) if at_edge == "Old" else [])
    for place in (Place.APPENDIX, Place.TERMINAL):
        assert sum("edge" in text for text in texts_for(place, found["table"].notes)) == 1


@pytest.mark.parametrize(
    ("cells", "favored"),
    [
        ([cell("New", 2)], {"New"}),
        ([cell("Old", 4), cell("New", 11)], set()),
        ([cell("Old", 12), cell("New", 4)], {"Old"}),
        ([cell("Old", 4), cell("New", 8, extends="Old", inherited={"momentum": 0})], {"New"}),
        ([cell("New", 4), cell("Old", 0, extends="New", inherited={"lr": 1})], {"New"}),
    ],
)
def test_unequal_tuning_counts_inherited_trials(records, cells, favored) -> None:
    doubts = load_comparison(tuned(records, *cells)).doubts
    assert {row for doubt in doubts if doubt.kind is Kind.TUNING for row in doubt.favored} == favored


@pytest.mark.parametrize(("rates", "kinds"), [((2, 1, 3), {Kind.TUNING}), ((3, 1, 2), {Kind.TUNING, Kind.EDGE})])
def test_the_best_of_several_settings_is_a_search(records, rates, kinds) -> None:
    runs = records.runs.assign(**{"config.optimizer.lr": [1, 1, 1, *reversed(rates)]}).astype(
        {"config.optimizer.lr": object}
    )
    assert {doubt.kind for doubt in load_comparison(replace(records, runs=runs), rows="variant").doubts} == kinds


@pytest.mark.parametrize(
    ("values", "word"),
    [
        ({"config.optimizer.closure": True}, "passes"),
        ({"config.regularizers.0.name": "distill"}, "teacher"),
        ({"config.model.weights": "model.pt"}, "trained weights"),
    ],
)
def test_help_for_the_leader_is_named_and_help_for_the_loser_is_not(records, values, word) -> None:
    assert naming(tables(change(records, "New", values)), word) == ["table", "differences", "speedup"]
    assert not naming(tables(change(records, "Old", values)), word)


def test_a_teacher_that_a_run_has_chosen_is_named(records) -> None:
    used = np.where(records.sources["run"].str.startswith("New"), json.dumps({"pruning.distill": {"value": True}}), "")
    assert len(naming(tables(replace(records, sources=records.sources.assign(used_values=used))), "teacher")) == 3


def with_length(records, variant, factor, batch=32):
    """Count the samples of all runs, and stretch those of a variant."""
    epochs, own = records.epochs, records.epochs["run"].str[:3] == variant
    step = epochs["step"].mask(own, factor * epochs["step"])
    return replace(records, epochs=epochs.assign(step=step, samples=step * np.where(own, batch, 32)))


def test_larger_batches_favor_a_speedup_in_steps_and_more_samples_favor_a_score(records) -> None:
    larger = with_batch(records, "New", 128)
    assert naming(tables(larger), "batches 4 times") == ["speedup"]
    assert naming(tables(larger), "4 times as many samples") == ["table", "differences"]
    shorter = tables(with_length(records, "New", 0.25, 128))
    assert (naming(shorter, "batch"), naming(shorter, "as many")) == (["speedup"], [])
    assert not naming(tables(larger, x="samples"), "batch")
    assert not naming(tables(with_batch(records, "Old", 128)), "4 times")


def test_a_leader_that_trained_longer_is_a_warning_and_a_loser_is_a_note(records) -> None:
    found = tables(with_length(records, "New", 3))
    assert naming(found, "new trained on 3 times as many samples as old") == ["table", "differences"]
    (warning,), _ = split_warnings(found["table"].notes)
    assert "19,200 (New)" in warning
    warnings, (note,) = split_warnings(tables(with_length(records, "Old", 3))["table"].notes)
    assert (warnings, "19,200 (Old)" in note) == ([], True)


@pytest.mark.parametrize(("early", "is_named"), [("Old", False), ("Old-0", True), ("New", True)])
def test_a_row_that_stopped_early_has_lacked_no_training(records, early, is_named) -> None:
    longer = with_length(records, "New", 3)
    runs = longer.runs.assign(ended_by=np.where(longer.runs["run"].str.startswith(early), "early_stopping", "epochs"))
    assert bool(naming(tables(replace(longer, runs=runs)), "as many samples")) == is_named


@pytest.mark.parametrize(
    ("old", "keys", "is_named"),
    [([0.1, 0.2, 0.3], {}, True), ([0.3, 0.2, 0.1], {}, False), ([0.3, 0.2, 0.1], {"max_iters": 3}, True)],
)
@pytest.mark.parametrize("batch", [0, 2])
def test_a_longer_script_is_named_unless_the_other_stopped_improving(tmp_path, old, keys, is_named, batch) -> None:
    script(tmp_path, keys, old, variant="Old", batch=batch)
    script(tmp_path, {}, [0.1 * step for step in range(1, 7)], variant="New", batch=batch)
    word = f"twice as many {'samples' if batch else 'steps'}"
    assert naming(tables(load(tmp_path)), word) == ["table", "differences"] * is_named


def test_a_larger_model_is_named_where_its_size_is_not_shown(records) -> None:
    found = tables(change(records, "New", {"parameters": 16 * 6570}))
    assert naming(found, "16 times") == ["differences", "speedup"]
    assert not tables(change(records, "Old", {"parameters": 16 * 6570}))["table"].warnings


@pytest.mark.parametrize(
    ("own", "is_named"),
    [({}, False), ({"config.optimizer.lr": None}, True), ({"config.regularizers.0.rate": 0.5}, True)],
)
def test_a_row_without_anything_to_tune_is_not_tuned_less(records, own, is_named) -> None:
    runs = records.runs.assign(**{"config.optimizer.lr": pd.Series([np.nan] * 3 + [0.1] * 3, dtype=object)})
    for name, value in own.items():
        runs[name] = pd.Series([value] * 6, dtype=object)
    search = cell("New", 9, space={"optimizer.lr": [1], "regularizers.0.strength": [1]})
    assert bool(load_comparison(tuned(replace(records, runs=runs), search)).doubts) == is_named


@pytest.mark.parametrize(
    ("keys", "logged", "is_named"),
    [({"batch_size": 2}, 0, True), ({"batch_size": 2, "grad_accum": 0.5}, 0, False), ({}, 2, True)],
)
def test_the_work_of_a_script_is_logged_or_in_its_keys(tmp_path, keys, logged, is_named) -> None:
    script(tmp_path, dict.fromkeys(keys, 1), [0.1, 0.2], variant="Old", batch=bool(logged))
    script(tmp_path, keys, [0.2, 0.4], variant="New", batch=logged)
    assert ("speedup" in naming(tables(load(tmp_path)), "batch")) == is_named


def test_a_caption_has_two_doubts_and_the_appendix_has_all(records) -> None:
    values = {
        "config.optimizer.closure": True,
        "config.regularizers.0.name": "distill",
        "config.model.weights": "model.pt",
    }
    records = with_batch(records, "New", 128)
    changed = tuned(
        change(records, "New", values), cell("Old", 2, edge_facts=[EDGE], proxy={"steps": 9}), cell("New", 12)
    )
    table = tables(changed)["table"]
    words = ("edge", "tuning", "samples", "passes", "teacher", "weights", "proxy", "appendix")
    assert [word for word in words if word in table.caption] == ["samples", "weights", "proxy", "appendix"]
    assert all(word in " ".join(texts_for(Place.APPENDIX, table.notes)).lower() for word in words[:-1])


def test_the_report_has_the_stars_and_the_doubts_of_paper(records) -> None:
    # The interval excludes 0, but the test does not survive the correction for two scores.
    runs = records.runs.assign(test_accuracy=[0.5, 0.5, 0.5, 0.564, 0.6, 0.636], test_loss=[1, 1, 1, 0.9, 1.1, 1])
    changed = tuned(replace(records, runs=runs), cell("Old", 3, edge_facts=[EDGE]))
    for score, verdict in (("test_accuracy", "better"), ("test_accuracy,test_loss", "unclear")):
        options = read_options(baseline="variant=Old", score=score)
        section = build_sections(ReportData(*arrange_records(changed, options), options, changed))["differences"]
        assert section.numbers["low"].item() > 0
        assert section.numbers["verdict"].item() == verdict
        assert "edge" in section.caption


@pytest.mark.parametrize(("key", "columns"), [("task", ""), ("level", "level"), ("level", "")])
def test_the_tasks_of_a_script_are_kept_apart_or_named(tmp_path, unrendered, key, columns) -> None:
    for task, start in (("a", 0.1), ("b", 0.5)):
        for variant, gain in (("Old", 0.1), ("New", 0.2)):
            script(tmp_path / "runs", {key: task}, [start, start + gain], variant=variant)
    out, is_mixed = tmp_path / "out", key != "task" and not columns
    page = report(tmp_path / "runs", out, baseline="variant=Old", columns=columns, figure="differences").read_text()
    found = tables(load(tmp_path / "runs"), columns=columns)
    assert ("differ in level" in page) == is_mixed
    assert naming(found, "compared") == (list(found) if is_mixed else [])
    differences = pd.concat(map(pd.read_csv, sorted(out.glob("differences*.csv"))))["difference"].tolist()
    assert differences == pytest.approx([-0.4, -0.3, 0.1] if is_mixed else [0.1, 0.1])
    assert differences == pytest.approx(found["differences"].numbers["difference"][: len(differences)].tolist())
    assert pd.read_csv(out / "speedup.csv").shape == found["speedup"].numbers.shape


def script_grid(folder, configs):
    for variant, config in configs:
        script(folder, config, [0.1, 0.2] if variant == "Old" else [0.2, 0.4], variant=variant)
    return load(folder)


def test_variants_with_their_own_data_and_a_grid_stay_comparable(tmp_path) -> None:
    own_data = {"Old": "web", "New": "filtered"}
    loaded = script_grid(tmp_path, [(name, {"data": own_data[name], "lr": lr}) for name in own_data for lr in (1, 2)])
    assert tables(loaded, rows="variant")["differences"].numbers["difference"].tolist() == pytest.approx([0.2])


def test_rows_may_name_the_section_of_a_task(tmp_path) -> None:
    for name in "ab":
        for lr in (1, 2):
            script(tmp_path, {"dataset": {"name": name}, "lr": lr}, [0.1, 0.2])
    comparison = load_comparison(tmp_path, rows="dataset")
    assert comparison.rows == ["a", "b"]
    assert Kind.TASKS in {doubt.kind for doubt in comparison.doubts}


@pytest.mark.parametrize(
    ("key", "rows", "is_named"), [("lr", "", False), ("depth", "", True), ("depth", "variant,depth", False)]
)
def test_a_rate_or_a_key_of_the_rows_is_no_task(tmp_path, key, rows, is_named) -> None:
    loaded = script_grid(tmp_path, [(variant, {key: value}) for variant in ("Old", "New") for value in (1, 2)])
    assert (Kind.TASKS in {doubt.kind for doubt in load_comparison(loaded, rows=rows).doubts}) == is_named


def test_the_first_training_of_a_script_is_named(tmp_path) -> None:
    loaded = script_grid(tmp_path, [("Old", {"init_from": "scratch"}), ("New", {"init_from": "gpt2"})])
    assert naming(tables(loaded), "trained weights") == ["table", "differences", "speedup"]


@pytest.mark.parametrize(("parameters", "is_named"), [(1, True), (10**9, False)])
def test_help_for_any_row_on_a_pareto_front_is_named(records, parameters, is_named) -> None:
    changed = change(records, "Old", {"config.regularizers.0.name": "distill", "parameters": parameters})
    options = read_options(figure="pareto_size")
    section = build_sections(ReportData(*arrange_records(changed, options), options, changed))["pareto_size"]
    figure = build_size_figure(load_comparison(changed), "parameters", None)
    assert ("teacher" in section.caption, "teacher" in figure.caption) == (is_named, is_named)


def test_help_for_the_leader_at_one_value_of_a_key_is_named(tmp_path) -> None:
    script(tmp_path, {"width": 1}, [0.1], variant="Old")
    script(tmp_path, {"width": 1, "teacher": "large"}, [0.2], variant="New")
    script(tmp_path, {"width": 2}, [0.3], variant="Old")
    comparison = load_comparison(tmp_path)
    assert "teacher" in build_key_figure(comparison, build_table(comparison, ()).numbers, "width", None).caption


def test_help_for_the_leader_of_the_aggregate_is_named_where_it_is_behind(tmp_path) -> None:
    for task in "ab":
        script(tmp_path, {"task": task}, [0.1, 0.2], variant="Old", batch=1)
    script(tmp_path, {"task": "a"}, [0.2, 0.4], variant="New", batch=1)
    script(tmp_path, {"task": "b"}, [0.1, 0.19], variant="New", batch=4)
    assert "differences" in naming(tables(load(tmp_path)), "b, new trained on 4 times")


def test_help_for_the_leader_of_a_total_is_named(records) -> None:
    first = dict.fromkeys(FIRST_TRAINING_COLUMNS.values(), 1e6 * (records.runs["variant"] == "New"))
    changed = tuned(replace(records, runs=records.runs.assign(**first)), cell("Old", 3))
    table = build_table(load_comparison(changed, reach=0.5, x="steps"), ())
    assert "tuned for Old" in table.caption
