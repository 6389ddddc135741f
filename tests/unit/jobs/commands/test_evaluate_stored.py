"""What `evaluate` computes reaches the tables, belongs to one model, and spares the runs a new training."""

import json
import shlex
import shutil
import sys
from pathlib import Path

import h5py
import numpy as np
import pandas as pd
import pytest

import structlearn
from structlearn import analysis
from structlearn.analysis.compare.run_sizes import size_scores
from structlearn.analysis.html_report.page_content import template_context
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.score_table import build_table
from structlearn.analysis.report_options import OptionError
from structlearn.hpc.trained import latency, stored_scores
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.commands.evaluate import evaluate_command
from structlearn.jobs.commands.submit import submit_sweep
from tests.support.note_texts import printed
from tests.support.stepped_cluster import SteppedCluster

OVERFITTING = {
    "epochs": 8, "monitor": "valid_loss", "optimizer": {"name": "adamw", "lr": 0.1},
    "model": {"name": "mlp", "widths": [32]}, "data": {"name": "digits", "train_size": 40, "batch_size": 10},
}  # fmt: skip
SHORT = OVERFITTING | {"epochs": 2}
METRIC = """
def hits(outputs, targets, factor=1):
    return factor * (outputs.argmax(1) == targets).double().mean()
"""
"""It equals the accuracy, which the record has for each epoch."""
HITS = "later_code:hits"
OPTIMIZERS = """
import torch

class Plain(torch.optim.AdamW):
    pass

class Doubling(torch.optim.AdamW):
    def eval(self):
        self.scale(2.0)

    def train(self):
        self.scale(1.0)

    def scale(self, factor):
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.data.mul_(factor / group.get("factor", 1.0))
            group["factor"] = factor
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(latency, "MIN_SECONDS", 0.0)
    Path("later_code.py").write_text(METRIC + OPTIMIZERS)
    yield
    sys.modules.pop("later_code", None)


def submit(values, folder="runs", *, cluster="debug", dry_run=False, harmless=False, **changes):
    Path("sweep.yaml").write_text(json.dumps(values | changes | {"run_dir": folder}))
    assert submit_sweep(Path("sweep.yaml"), [], cluster, dry_run=dry_run, as_json=False, harmless=harmless) == 0


def evaluate(*arguments, folder="runs", **options):
    return evaluate_command(Path(folder), arguments or ["--metrics", HITS], as_json=False, **options)


def run_dirs():
    return sorted(record.parent for record in Path("runs").glob("*/record.h5"))


def records():
    return {(run / "record.h5").read_bytes() for run in run_dirs()}


def shown(source="runs", **options):
    return load_comparison(source, **options).finished


def said(**options):
    return " ".join(load_comparison("runs", **options).warnings)


def has_right_hits(runs):
    return np.allclose(runs["test_hits"], runs["test_accuracy"])


def follow_advice(capsys):
    lines = capsys.readouterr().err.splitlines()
    (words,) = [shlex.split(line) for line in lines if line.startswith("  structlearn evaluate")]
    assert evaluate(*words[3:], folder=words[2]) == 0


def test_a_new_metric_reaches_all_tables_and_a_later_seed_is_named():
    submit(SHORT, sweep={"seeds": 2})
    before = records()
    evaluate()
    assert records() == before
    for strip_paths in (False, True):
        collect_sweep(Path("runs"), Path("all.h5"), as_json=False, strip_paths=strip_paths)
        pd.testing.assert_frame_equal(analysis.load("all.h5").evaluations, analysis.load("runs").evaluations)
    hits, accuracy = build_table(load_comparison("all.h5"), "test_hits,test_accuracy").numbers["mean"]
    assert hits == pytest.approx(accuracy)
    assert "hits" not in said()
    submit(SHORT, sweep={"seeds": 3})
    assert "test_hits: 1" in said()
    assert "test_hits: 1" in str(template_context(analysis.load("runs")))
    evaluate("--metrics", json.dumps([{"name": HITS, "factor": 2}]), folder=run_dirs()[0])
    assert "different options" in said()


def test_other_data_never_take_the_place_of_the_test_set_or_of_each_other():
    def write(path, seed, sign):
        x = np.random.default_rng(seed).normal(size=200)
        Path(path).parent.mkdir(exist_ok=True)
        pd.DataFrame({"x": x, "y": np.where(sign * x > 0, "a", "b")}).to_csv(path, index=False)

    write("own.csv", 0, 1)
    write("same/new.csv", 1, 1)
    write("flipped/new.csv", 1, -1)
    submit(SHORT, data={"name": "tabular", "root": "own.csv", "target": "y", "batch_size": 10})
    before = analysis.load("runs").runs
    for path in ("same/new.csv", "flipped/new.csv", "./same/new.csv"):
        evaluate("--data", path)
    runs = analysis.load("runs").runs
    pd.testing.assert_frame_equal(runs[before.columns].drop(columns="metrics").filter(regex="^(?!inference)"),
                                  before.drop(columns="metrics").filter(regex="^(?!inference)"))  # fmt: skip
    ((same, flipped),) = runs.filter(like="test_accuracy_on").to_numpy()
    assert same > 0.9
    assert flipped == pytest.approx(1 - same)
    assert "on new (%)" in str(build_table(load_comparison("runs"), "test_accuracy_on_new").as_text())
    assert "flipped" not in (run_dirs()[0] / "scores.json").read_text()
    pd.read_csv("own.csv")[:100].to_csv("seen.csv", index=False)
    evaluate("--data", "seen.csv")
    assert "training samples" not in said()
    evaluate("--data.root", "seen.csv", "--data.overlap", "allow")
    assert "training samples" in said()


def test_a_score_counts_only_for_its_model():
    submit(OVERFITTING)
    evaluate()
    submit(OVERFITTING, answer="last")
    assert shown()["test_hits"].isna().all()
    assert "another model" in said()
    with pytest.raises(OptionError, match="evaluate FOLDER --answer last"):
        build_table(load_comparison("runs"), "test_hits")
    evaluate()
    assert has_right_hits(shown())
    submit(OVERFITTING)
    assert has_right_hits(shown())

    (run,) = run_dirs()
    stored = (run / "scores.json").read_bytes()
    shutil.rmtree("runs")
    submit(OVERFITTING)
    (run / "scores.json").write_bytes(stored)
    assert shown()["test_hits"].isna().all()
    assert "another model" in said()


def test_a_model_that_was_not_kept_gets_no_score_of_another():
    submit(OVERFITTING, answer="last")
    submit(OVERFITTING)
    assert evaluate() != 0
    assert "test_hits" not in shown()
    assert evaluate("--metrics", HITS, last_epoch=True) == 0
    assert shown()["test_hits"].isna().all()
    assert has_right_hits(shown(answer="last"))


def test_an_extended_run_loses_its_score():
    structlearn.train(**SHORT, answer="last", run_dir="runs")
    evaluate()
    assert has_right_hits(shown())
    structlearn.train(**OVERFITTING, answer="last", run_dir="runs")
    assert shown()["test_hits"].isna().all()


def test_each_size_has_its_own_score():
    submit(OVERFITTING, pruning={"name": "budget", "sizes": [0.7, 0.5]})
    evaluate()
    assert size_scores(analysis.load("runs"))["test_hits"].isna().tolist() == [True, False]
    evaluate(size="0.7")
    assert has_right_hits(size_scores(analysis.load("runs")))
    assert has_right_hits(shown())


def test_a_metric_may_be_added_to_the_file_that_has_trained():
    Path("later_code.py").write_text(OPTIMIZERS)
    submit(SHORT, optimizer={"name": "later_code:Plain", "lr": 0.1})
    Path("later_code.py").write_text(OPTIMIZERS + METRIC)
    for folder in (run_dirs()[0], "runs"):
        sys.modules.pop("later_code", None)
        evaluate(folder=folder)
        assert has_right_hits(shown())
        (run_dirs()[0] / "scores.json").unlink()


def test_each_run_of_a_sweep_is_scored_with_its_own_code():
    loss = "def level(outputs, targets):\n    return 0 * outputs.sum() + {}\n"
    levels = [1, 20, 300]
    values = SHORT | {"epochs": 1, "loss": {"name": "later_code:level"}, "monitor": "valid_accuracy"}
    for seeds, level in enumerate(levels, 1):
        Path("later_code.py").write_text(loss.format(level) + (METRIC if level == levels[-1] else ""))
        submit(values, harmless=seeds > 1, sweep={"seeds": seeds})
    assert evaluate("--metrics", HITS, "--data.name", "digits") == 0
    runs = analysis.load("runs").runs.sort_values("config.seed")
    assert runs["test_loss_on_digits"].tolist() == levels
    assert np.allclose(runs["test_hits_on_digits"], runs["test_accuracy_on_digits"])

    Path("later_code.py").write_text(loss.format(4000) + METRIC)
    assert submit_sweep(Path("sweep.yaml"), [], "debug", dry_run=False, as_json=False, outdated=True) == 0
    runs = analysis.load("runs").runs
    assert runs["test_loss"].tolist() == [4000] * 3
    assert "test_loss_on_digits" not in runs


def test_a_damaged_or_unwritable_file_stops_nothing(monkeypatch, capsys):
    def refuse(*_):
        raise PermissionError(13, "Permission denied")

    submit(SHORT)
    (run_dirs()[0] / "scores.json").write_text('{"scores": [{"name": 1}]}')
    assert "damaged" in said()
    with monkeypatch.context() as patched:
        patched.setattr(stored_scores, "write_atomically", refuse)
        assert evaluate() == 0
    out, err = capsys.readouterr()
    assert "hits" in out
    assert "cannot be written" in err
    evaluate()
    assert has_right_hits(shown())


@pytest.mark.parametrize(
    "changes",
    [{}, {"pruning": {"name": "budget", "sizes": [0.7, 0.5]}}, {"sparsity": {"name": "ticket", "rounds": 1}}],
    ids=["plain", "sizes", "ticket"],
)
def test_another_answer_shows_what_a_training_with_it_gives(changes):
    for answer in ("best", "last"):
        submit(OVERFITTING | changes, answer, answer=answer)
        collect_sweep(Path(answer), None, as_json=False)
    assert shown("best")["test_loss"][0] != shown("last")["test_loss"][0]
    for trained, answer in (("best", "last"), ("last", "best")):
        both = load_comparison(f"{trained}.h5", answer=answer), load_comparison(answer)
        pd.testing.assert_frame_equal(*(each.runs.filter(regex="^(test|valid|answer|param|flops)") for each in both))
        pd.testing.assert_frame_equal(*(each.records.sizes for each in both))
    with pytest.raises(OptionError):
        shown("best", answer="first")


def test_the_last_epoch_keeps_the_winners_and_says_their_rule():
    submit(OVERFITTING, sweep={"seeds": 1, "variants": {"A": {"tune": {"optimizer.lr": [0.03, 0.1]}}}})
    assert shown(answer="last")[["run", "answer_epoch"]].to_numpy().tolist() == [[shown()["run"][0], 8]]
    assert "the best epoch by valid_loss" in printed(build_table(load_comparison("runs", answer="last"), ()).notes)


@pytest.mark.parametrize("optimizer", ["adamw", "later_code:Plain", "later_code:Doubling"])
def test_evaluate_supplies_what_the_last_epoch_lacks_unless_its_weights_are_gone(optimizer):
    submit(OVERFITTING, optimizer={"name": optimizer, "lr": 0.1})
    assert shown()["answer_epoch"][0] < 8
    expected = shown(answer="last")["test_loss"][0]
    with h5py.File(run_dirs()[0] / "record.h5", "r+") as file:
        file["epochs/test_loss"][-1] = file["epochs/test_accuracy"][-1] = np.nan
    assert shown(answer="last")["test_loss"].isna().all()
    assert "--answer last" in said(answer="last")
    if "Doubling" in optimizer:
        assert evaluate(last_epoch=True) == 1
        assert shown(answer="last")["test_loss"].isna().all()
    else:
        assert evaluate(last_epoch=True) == 0
        assert shown(answer="last")["test_loss"][0] == pytest.approx(expected)
        assert has_right_hits(shown(answer="last"))


SEARCHES = {
    "plain": {},
    "tuned": {"variants": {"A": {"tune": {"optimizer.lr": [0.03, 0.1]}}}},
    "climb": {"variants": {"A": {"tune": ["optimizer.lr"]}, "B": {"extends": "A", "model.widths": [16]}}},
}


@pytest.mark.parametrize("search", SEARCHES)
def test_after_the_advised_command_the_edited_file_trains_only_new_seeds(search, capsys):
    values = SHORT | {"sweep": SEARCHES[search] | {"seeds": 1}}
    submit(values)
    before, rows = records(), len(shown())
    values["metrics"] = [{"name": HITS, "mode": "max", "factor": 1}]
    submit(values, dry_run=True)
    follow_advice(capsys)
    submit(values)
    assert records() == before
    capsys.readouterr()
    submit(values, sweep=SEARCHES[search] | {"seeds": 2})
    assert len(records() - before) == rows
    assert "structlearn evaluate" not in capsys.readouterr().err, "the new seeds record the metric"
    assert len(shown()) == 2 * rows
    assert has_right_hits(shown())


@pytest.mark.parametrize("search", ["plain", "tuned"])
def test_the_advice_also_works_after_the_jobs_were_queued(search, tmp_path, monkeypatch, capsys):
    values = SHORT | {"sweep": SEARCHES[search] | {"seeds": 1}}
    submit(values)
    before, cluster = records(), SteppedCluster(tmp_path, monkeypatch)
    submit(values, metrics=[HITS], cluster="slurm")
    follow_advice(capsys)
    submit(values, metrics=[HITS], cluster="slurm")
    cluster.finish()
    assert records() == before
    assert analysis.load("runs").missing.empty
    assert has_right_hits(shown())


def test_a_changed_monitor_keeps_the_runs_of_an_evaluated_metric(capsys):
    submit(SHORT)
    evaluate("--metrics", "perplexity")
    submit(SHORT, metrics=["perplexity"], monitor="valid_accuracy", answer="last")
    loaded = analysis.load("runs")
    assert loaded.runs["monitor"].tolist() == ["valid_accuracy"]
    assert loaded.epochs["valid_perplexity"].isna().all()
    follow_advice(capsys)
    assert shown()["test_perplexity"][0] == pytest.approx(np.exp(shown()["test_loss"][0]))


def test_one_data_set_may_gain_a_metric(capsys):
    def sweep(*metrics):
        return {"zip": {"data.train_size": [40, 50], "metrics": metrics}}

    submit(SHORT, sweep=sweep([], ["perplexity"]))
    before = records()
    submit(SHORT, sweep=sweep([], ["perplexity", HITS]), dry_run=True)
    follow_advice(capsys)
    submit(SHORT, sweep=sweep([], ["perplexity", HITS]))
    assert records() == before


def test_a_metric_is_trained_for_only_if_it_is_monitored(capsys):
    submit(SHORT)
    submit(SHORT, metrics=["perplexity"])
    assert len(run_dirs()) == 1
    follow_advice(capsys)
    capsys.readouterr()
    submit(SHORT, metrics=["perplexity"])
    submit(SHORT, metrics=[HITS], epochs=3, dry_run=True)
    submit(SHORT, metrics=[HITS], monitor={"name": "valid_hits", "mode": "max"})
    assert "structlearn evaluate" not in capsys.readouterr().err
    assert analysis.load("runs").epochs["valid_hits"].count() == 2
