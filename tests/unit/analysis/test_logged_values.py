"""The runs of scripts in `load`, in a collected file and in the report."""

import json
import math
import re

import pandas as pd
import pytest
import yaml
from script_attempts import attempt, make_run

import structlearn
from structlearn.analysis import load, paper
from structlearn.analysis.logged_values import implied_answer, implied_mode
from structlearn.analysis.paper.tuned_methods import arrange_methods
from structlearn.analysis.paper.tuning_table import build_tuning_table
from structlearn.analysis.report import report
from structlearn.analysis.report_options import OptionError, read_options
from structlearn.analysis.script_scores import select_best_scores
from structlearn.hpc.script.protocol import ScriptLog
from structlearn.hpc.script.script_record import ScriptRecord


def script_run(run_dir, config, rows, *, rung=0, monitor="", mode="", answer=""):
    """Log some rows, and write the record as the supervisor does."""
    make_run(run_dir, yaml.safe_dump({"command": "python train.py", "run_dir": str(run_dir), **config}))
    paused = attempt(run_dir, lambda: [structlearn.job().log(row) for row in rows], rung) == "rung"
    ScriptRecord(ScriptLog(run_dir), monitor, mode, rung if paused else 0, answer).write(
        run_dir, run_id=run_dir.name, world_size=1, state="stopped" if paused else "done", ended_by="rung" * paused
    )


def search(folder, count=24):
    """Write a search with halving, in which the highest `lr` is the best and `width` has no effect."""
    for index in range(count):
        lr, rows = 0.005 * (index + 1), []
        for epoch in range(1, 10):
            rows.append({"step": 10 * epoch, "loss": 1 / (lr * epoch)})
            rows.append({"epoch": epoch, "val/acc": 1 - math.exp(-5 * lr * epoch), "val/loss": 1 / (1 + lr * epoch)})
        rung = 0 if index >= count - 2 else 3 if index >= count - 4 else 1
        config = {"lr": lr, "width": 7 * index % count}
        script_run(folder / f"run{index}", config, rows, rung=rung, monitor="val/acc", mode="max")


def headings(page):
    return re.findall(r"<h2>(?:all runs: )?(.*?)</h2>", page)


def test_logged_names_are_columns_and_the_report_ranks_by_the_monitor(tmp_path, unrendered):
    search(tmp_path / "runs")
    records = load(tmp_path / "runs")
    best = records.runs.set_index("run").loc["run23"]
    assert (best["config.lr"], best["val/acc"], best["loss"]) == pytest.approx((0.12, 1 - math.exp(-5.4), 1 / 1.08))
    assert (best["monitor"], best["best_epoch"], math.isnan(best["parameters"])) == ("val/acc", 9, True)
    assert records.epochs.groupby("run")["val/loss"].count().value_counts().to_dict() == {1: 20, 3: 2, 9: 2}
    assert records.steps.query("run == 'run23'")["step"].tolist() == list(range(10, 100, 10))

    page = report(tmp_path / "runs", tmp_path / "out").read_text()
    assert "2 done, 22 paused. Best val/acc: 0.9955 (lr 0.12, width 17; 1 seed). Run: run23." in page
    assert "val/acc after the same number of epochs" in page
    assert headings(page) == [
        "Settings", "at the rungs of halving", "which key matters", "learning curves", "learning curves by step",
        "Runs", "Configuration",
    ]  # fmt: skip
    assert not re.search("parameters|samples/s|test acc", re.sub("base64,[^>]*", "", page))
    assert pd.read_csv(tmp_path / "out" / "effects.csv")["key"][0] == "lr"
    assert pd.read_csv(tmp_path / "out" / "rungs.csv").groupby("epoch").size().to_dict() == {1: 24, 3: 4, 9: 2}


def test_a_value_that_is_logged_by_epoch_and_by_step_has_both_curves(tmp_path):
    rows = [{"step": 1, "loss": 3.0, "lr": 0.1}, {"step": 2, "loss": 2.0, "lr": 0.2}, {"epoch": 1, "loss": 2.5}]
    script_run(tmp_path / "run", {}, rows)
    curves = [paper.curves(tmp_path, curve=name)["mean"].tolist() for name in ("loss", "steps/loss", "lr")]
    assert curves == [[2.5], [3.0, 2.0], [0.1, 0.2]]


def test_a_script_keeps_the_names_of_our_costs_for_its_values_and_keys(tmp_path, caplog):
    for size in (1, 2):
        rows = [
            {"epoch": n, "val_loss": 1 + abs(n - 2), "tokens": size * 4000 * n, "samples": 7 * n} for n in (1, 2, 3)
        ]
        script_run(tmp_path / str(size), {"samples": size}, rows)
    records = load(tmp_path)
    assert records.runs[["tokens", "logged_samples"]].to_numpy().tolist() == [[12000, 21], [24000, 21]]
    table = paper.table(records, score="tokens")
    assert table.to_dict("list") == {"Setting": ["samples 1", "samples 2"], "Tokens": ["8,000", "16,000"]}
    assert "best epoch" in caplog.text
    assert paper.curves(records, x="tokens", only="samples=2")["tokens"].tolist() == [8000, 16000, 24000]
    assert paper.curves(records, x="samples", only="samples=2")["samples"].tolist() == [7, 14, 21]
    assert "estimates" not in caplog.text
    for option in ("score", "x"):
        with pytest.raises(OptionError, match="a script that logs train_seconds"):
            paper.table(records, reach=1, **{option: "train_seconds"})


def test_a_scripts_steps_get_a_cost_between_those_of_its_epochs(tmp_path, caplog):
    rows = [{"step": 5, "loss": 3}, {"epoch": 1, "step": 10, "val_loss": 2, "tokens": 100}]
    rows += [{"step": 15, "loss": 2}, {"epoch": 2, "step": 20, "val_loss": 1, "tokens": 500}, {"step": 25, "loss": 1}]
    script_run(tmp_path / "run", {}, rows)
    assert paper.curves(tmp_path, curve="loss", x="tokens")["tokens"].tolist() == [50, 300]
    assert "interpolated" in caplog.text


def test_options_take_logged_names_and_a_scripts_keys(tmp_path, unrendered):
    for lr in (1, 2, 3):
        script_run(tmp_path / "runs" / str(lr), {"lr": lr}, [{"epoch": 1, "gap": lr, "other": 0}])
    page = report(tmp_path / "runs", tmp_path / "out", only="lr<3", metric="gap=max", panel="gap").read_text()
    assert "Best gap: 2.0000 (lr 2" in page
    with pytest.raises(OptionError, match="Give gap=min or gap=max"):
        report(tmp_path / "runs", tmp_path / "out", metric="gap")
    with pytest.raises(OptionError, match="allowed: gap, other; did you mean gap"):
        report(tmp_path / "runs", tmp_path / "out", panel="gaps")


def test_a_script_that_logged_nothing_is_listed_without_scores(tmp_path):
    for lr in range(10):
        script_run(tmp_path / "runs" / str(lr), {"lr": lr / 7, "decay": lr / 9, "accumulate": "yes"}, [])
    page = report(tmp_path / "runs", tmp_path / "out").read_text()
    assert "10 runs of 10 settings: 10 done.</p>" in page
    assert headings(page) == ["Settings", "Runs", "Configuration"]
    assert ">epochs</th>" not in page
    assert not {"exchange", "exchange_sums", "profile"} & {path.stem for path in (tmp_path / "out").iterdir()}


def test_any_name_stays_text_and_replaces_no_column(tmp_path):
    names = ["state", "total", "lr", "a.b c", ".", "$x^$<i>", "é%2F", "gap_std", "valid_accuracy", "parameters"]
    script_run(
        tmp_path / "run", {"lr": 0.5}, [{"epoch": epoch, **dict.fromkeys(names, 90 + epoch)} for epoch in (0, 1)]
    )
    run = load(tmp_path / "run").runs.iloc[0]
    columns = ["logged_state", "logged_total", "logged_lr", *names[3:7], "gap std", "valid_accuracy (%)", "parameters"]
    assert (run["state"], run["config.lr"], run["epochs"], set(run[columns])) == ("done", 0.5, 2, {91})
    page = report(tmp_path / "run", tmp_path / "out", metric="$x^$<i>=min").read_text()
    assert "<i>" not in page


def test_a_last_loss_that_is_not_finite_is_a_divergence_and_steps_alone_are_scores(tmp_path, unrendered):
    for name, losses in {"a": [1, 0.5], "b": [0.1, math.nan], "c": [1, 0.7]}.items():
        rows = [{"step": step, "eval_loss": loss} for step, loss in enumerate(losses)]
        script_run(tmp_path / "runs" / name, {"kind": name}, rows)
    page = report(tmp_path / "runs", tmp_path / "out").read_text()
    assert "2 done, 1 diverged. Best eval_loss: 0.5000 (kind a" in page
    assert headings(page) == ["Settings", "learning curves by step", "Runs", "Configuration"]


def test_names_imply_their_directions():
    names = ["val_loss", "val/rmse", "top1_err", "Val Acc", "eval_f1", "answer", "confidence"]
    assert list(map(implied_mode, names)) == ["min", "min", "min", "max", "max", "", ""]


def test_scripts_and_other_runs_share_a_report(tmp_path, write_run, unrendered):
    write_run(tmp_path / "runs" / "ours")
    script_run(tmp_path / "runs" / "script", {"lr": 1}, [{"epoch": 1, "val/acc": 0.5}, {"step": 1, "loss": 2}])
    runs = load(tmp_path / "runs").runs.set_index("run")
    assert runs[["val/acc", "test_accuracy"]].notna().to_numpy().tolist() == [[False, True], [True, False]]
    page = report(tmp_path / "runs", tmp_path / "out").read_text()
    assert " val/acc: 0.5000" in page
    assert "Test accuracy: " in page


def overfitting(folder, name="valid_loss", axis="epoch", **keys):
    """Write a run that levels off at 0.5, and one that reaches 0.2 in its third epoch and ends at 0.7."""
    for width, losses in {16: [0.9, 0.6, 0.5, 0.5], 256: [0.6, 0.3, 0.2, 0.7]}.items():
        rows = [{axis: index, name: loss, "test/loss": loss + 1, "gap": index} for index, loss in enumerate(losses)]
        script_run(folder / str(width), {"width": width}, [*rows, {"final": width}], monitor=name, mode="min", **keys)
    return folder


@pytest.mark.parametrize("axis", ["epoch", "step"])
def test_a_script_counts_with_its_best_epoch_and_load_keeps_the_last_values(tmp_path, unrendered, axis):
    records = load(overfitting(tmp_path / "runs", "val/loss", axis))
    columns = ["val/loss", "test/loss", "gap", "final"]
    assert records.runs[columns].to_numpy().tolist() == [[0.5, 1.5, 3, 16], [0.7, 1.7, 3, 256]]
    assert select_best_scores(records).runs[columns].to_numpy().tolist() == [[0.5, 1.5, 2, 16], [0.2, 1.2, 2, 256]]
    page = report(tmp_path / "runs", tmp_path / "out").read_text()
    assert "Best val/loss: 0.2000 (width 256; 1 seed). Run: 256. Each run is scored at its best epoch." in page
    assert pd.read_csv(tmp_path / "out" / "settings.csv")["val/loss"].tolist() == [0.5, 0.2]
    report(tmp_path / "runs", tmp_path / "out", only="val/loss<0.3")
    assert pd.read_csv(tmp_path / "out" / "runs.csv")["run"].tolist() == [256]


@pytest.mark.parametrize(
    ("name", "answer", "metric", "winner", "counted"),
    [
        ("valid_loss", "", "", 256, "its best epoch"),
        ("valid_loss", "last", "", 16, "the end of training"),
        ("valid_loss", "", "valid_loss=last", 16, "the end of training"),
        ("valid_loss", "", "test/loss", 16, "the end of training"),
        ("regret", "", "", 16, "the end of training"),
        ("regret", "best", "", 256, "its best epoch"),
        ("regret", "", "regret=min,best", 256, "its best epoch"),
    ],
)
def test_the_report_says_which_values_it_compares(tmp_path, unrendered, name, answer, metric, winner, counted):
    page = report(overfitting(tmp_path / "runs", name, answer=answer), tmp_path / "out", metric=metric).read_text()
    assert f"Run: {winner}. Each run is scored at {counted}." in page


def test_a_name_implies_its_answer():
    names = ["val/acc", "eval_loss", "Dev F1", "train_loss", "test_acc", "value_loss", "reward"]
    assert list(map(implied_answer, names)) == ["best"] * 3 + ["last"] * 4


def tuned_script(folder):
    """Write a trial and a final run on each of two data sets. They log by step only."""
    plan, cells = {}, []
    for data, level in (("a", 1), ("b", 5)):
        for stage, loss in (("tuning", level / 2), ("final", level)):
            rows = [
                {"step": step, "val/loss": loss / step, "test/loss": 2 * loss, "samples": 8 * step} for step in (1, 2)
            ]
            name, variant = f"{data}-{stage}", {"name": "Mine", "position": 0, "stage": stage}
            script_run(folder / name, {"dataset": data, "lr": level}, rows, monitor="val/loss", mode="min")
            (folder / name / "variant.json").write_text(json.dumps(variant))
            plan[name] = {"label": name, "variant": variant}
        trial = {"values": {"lr": level}, "runs": [f"{data}-tuning"], "state": "done", "score": level / 4}
        cells.append(
            {"variant": "Mine", "label": data, "point": {"dataset": data}, "space": {"lr": [level]}, "trials": [trial]}
            | {"objective": "val/loss", "mode": "min", "winner": 0, "decided": True}
            | {"final": [f"{data}-final"], "edges": []}
        )
    (folder / "sweep").mkdir()
    (folder / "sweep" / "runs.json").write_text(json.dumps({"runs": plan}))
    (folder / "sweep" / "tuning.json").write_text(json.dumps({"cells": cells}))
    return load(folder)


def test_a_tuned_script_has_a_column_of_test_scores_for_each_data_set(tmp_path):
    cells = paper.table(tuned_script(tmp_path), reach=0.6, x="samples")
    assert cells.to_numpy().tolist() == [["Mine", "2.00", "16.0", "10.0", "never"]]


def test_a_script_without_epochs_has_times(tmp_path):
    records = tuned_script(tmp_path)
    assert records.steps["seconds"].notna().all()
    records.steps["seconds"] = 900.0 * records.steps["step"]
    assert paper.curves(records, x="seconds")["seconds"].tolist() == [900, 1800] * 2
    assert build_tuning_table(arrange_methods(records, read_options())).numbers["hours"].tolist() == [0.5, 0.5]


@pytest.mark.parametrize("unit", ["step", "epoch"])
def test_a_script_has_a_speedup_in_steps_only_if_it_logs_them(tmp_path, unit, caplog):
    for lr in (1, 2):
        rows = [{unit: count, "val/loss": 20.0 - lr * count} for count in range(1, 7)]
        script_run(tmp_path / f"run{lr}", {"lr": lr, "seed": 0}, rows, monitor="val/loss", mode="min")
    table = paper.table(tmp_path, baseline="lr=1")
    assert table["differences"][1] == "−6.0"
    assert list(table.get("speedup", [])) == (["1.00", "2.00"] if unit == "step" else [])
    assert ("--x" in caplog.text) == (unit == "epoch")


def test_a_script_without_seeds_is_compared_on_each_of_its_data_sets_by_its_own_score(tmp_path):
    for data in "ab":
        for speed in (1, 2):
            rows = [{"step": step, "val_loss": 9 - speed * step, "val_acc": speed * step / 10} for step in range(5)]
            script_run(tmp_path / f"{data}{speed}", {"dataset": data, "speed": speed}, rows)
    records = load(tmp_path)
    table = paper.table(records, columns="dataset", score="a=val_acc,b=val_loss", baseline="speed=1")
    assert list(map(float, table.iloc[1, 1:3])) == [0.8, 1]
    assert table.filter(like="speedup").iloc[1].tolist() == ["2.00"] * 3
    assert paper.table(records, score="a=val_acc,b=val_loss", baseline="speed=1").equals(table)
