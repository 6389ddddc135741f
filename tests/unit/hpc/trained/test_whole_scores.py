"""A run's result is of the whole split, or its caption gives the subset's size."""

import json
from pathlib import Path

import numpy as np
import pytest
from torch import nn

import structlearn
from structlearn import analysis
from structlearn.analysis.compare.run_sizes import size_scores
from structlearn.analysis.paper.baseline.tables import compare_with_baseline
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.notes import compose_caption
from structlearn.analysis.paper.score_table import build_table
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import resolve_run_config
from structlearn.hpc.run import train_run
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained import latency, whole_scores
from structlearn.hpc.trained.score_samples import evaluate
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.commands.evaluate import evaluate_command
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.ranks.start_training import summary_from_status
from tests.support.identical import differences

TEXT = {
    "steps": 32, "evaluation": {"every_steps": 8}, "optimizer": {"name": "adamw", "lr": 0.05},
    "data": {"name": "tokens", "root": "text_train_*.bin", "vocab_size": 16, "length": 16, "batch_size": 64},
    "model": {"name": "llama", "embedding": 8, "layers": 1, "heads": 1},
}  # fmt: skip
"""The default scores 128 of each split's 150 windows. With 32 steps, all of them are just cheap enough."""
DIGITS = {
    "steps": 2, "optimizer": {"name": "sgd", "lr": 0.1}, "model": {"name": "mlp", "widths": [8]},
    "data": {"name": "digits", "train_size": 20, "batch_size": 10},
}  # fmt: skip
RUN = Path("runs/0")


@pytest.fixture(autouse=True)
def shards(tmp_path, monkeypatch):
    """A part of each held-out split is noise, so that the subset has another score."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(latency, "MIN_SECONDS", 0.0)
    cycle, noise = np.arange(4000) % 11, np.random.default_rng(0).integers(11, size=352)
    held_out = np.concatenate([cycle[:2049], noise])
    for name, ids in {"train": cycle, "val": held_out, "test": held_out[::-1]}.items():
        ids.astype(np.uint16).tofile(f"text_{name}_0.bin")


def train(values=TEXT, run_dir=RUN, *, stop=None, **keys):
    config = resolve_run_config(values | keys | {"run_dir": str(run_dir)})
    run_dir.mkdir(parents=True, exist_ok=True)
    stop = stop or StopRequest()
    return train_run(config, SingleProcess(), stop, progress="none", score_result=whole_scores.score_result)


def shown(source="runs"):
    return analysis.load(source).runs["test_loss"].tolist()


def caption(*scores):
    return compose_caption(build_table(load_comparison("runs", with_failed=True), scores).notes)


def run_evaluate(run_dir=RUN, *arguments):
    assert evaluate_command(run_dir, arguments, as_json=True) == 0


def test_a_run_ends_with_the_whole_scores_of_its_selected_model():
    train(metrics=["perplexity"], monitor="valid_accuracy")
    records, whole = analysis.load(RUN), evaluate(RUN)
    for name in ("valid_loss", "test_loss", "test_perplexity"):
        assert records.runs[name].item() == summary_from_status(RUN)[name] == whole[name]
        assert whole[name] not in records.epochs[name].tolist()
    assert records.runs["test_task_loss"].item() == whole["test_loss"]
    assert "128" not in caption("test_loss")


@pytest.mark.parametrize(
    ("keys", "size"), [({"steps": 31}, 128), ({"evaluation": {"every_steps": 8, "samples": 100}}, 100)], ids=str
)
def test_a_costly_or_given_subset_stays_and_is_named_until_evaluate(keys, size):
    train(**keys)
    assert shown()[0] in analysis.load(RUN).epochs["test_loss"].tolist()
    assert f"{size} of the 150" in caption("test_loss")
    run_evaluate()
    assert shown() == [evaluate(RUN)["test_loss"]] == [summary_from_status(RUN)["test_loss"]]
    assert "150" not in caption("test_loss")


def test_a_cell_keeps_the_subset_until_all_its_runs_have_whole_scores():
    for seed in (0, 1):
        train(DIGITS, Path(f"runs/{seed}"), seed=seed, evaluation={"samples": 50})
    of_subsets = caption("test_loss")
    run_evaluate()
    assert "50 of the 359" in caption("test_loss") == of_subsets


def test_a_metric_with_other_options_does_not_replace_the_recorded_one():
    train(DIGITS, evaluation={"samples": 50}, metrics=["f1"])
    before = analysis.load(RUN).runs["test_f1"].item()
    run_evaluate(RUN, "--metrics", "[{name: f1, average: micro}]")
    assert analysis.load(RUN).runs["test_f1"].item() == before
    assert "50 of the 359" in caption("test_loss", "test_f1")


def test_a_run_that_is_stopped_while_it_scores_resumes_to_the_same_result(monkeypatch):
    train(run_dir=Path("whole"))
    stop, load = StopRequest(), whole_scores.TrainedModel

    def load_and_stop(*arguments):
        stop.requested = True
        return load(*arguments)

    monkeypatch.setattr(whole_scores, "TrainedModel", load_and_stop)
    assert train(stop=stop) == 75
    monkeypatch.setattr(whole_scores, "TrainedModel", load)
    assert summary_from_status(RUN)["ended_by"] == "signal"
    assert train() == 0
    assert shown() == shown("whole")
    assert not differences(RUN, Path("whole"))


@pytest.mark.parametrize(
    ("model", "jobs"),
    [(TEXT["model"], [True, True]), ({"name": "lstm", "embedding": 8, "hidden": 8}, [True, True, False])],
    ids=["one batch a split", "carried state"],
)
def test_a_stopped_scoring_continues_to_the_same_scores(model, jobs, monkeypatch):
    """`jobs` says whether each is told to stop as it begins to score. It still scores one batch."""
    load, stop, codes = whole_scores.TrainedModel, StopRequest(), []

    def load_and_stop(*arguments):
        stop.requested = jobs[len(codes)]
        return load(*arguments)

    monkeypatch.setattr(whole_scores, "TrainedModel", load_and_stop)
    for _ in jobs:
        stop.requested = False
        codes.append(train(stop=stop, model=model, metrics=["f1"]))
    assert codes == [75] * (len(jobs) - 1) + [0]
    runs, whole = analysis.load(RUN).runs, evaluate(RUN)
    for name in ("valid_loss", "test_loss", "test_accuracy", "test_f1"):
        assert runs[name].item() == pytest.approx(whole[name], rel=1e-6)


def test_a_run_whose_scoring_fails_is_done_with_its_subset_and_stays_so(monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(whole_scores, "splits_to_score", lambda _: 1 / 0)
        assert train() == 0
    assert "division by zero" in analysis.load(RUN).runs["run_warnings"].item()
    assert train() == 0
    assert "128 of the 150" in caption("test_loss")


def test_a_continued_run_scores_its_new_model():
    train(answer="last")
    before = shown()
    train(answer="last", steps=40)
    assert before != shown() == [evaluate(RUN)["test_loss"]]


def test_evaluate_scores_each_size():
    pruning = {"name": "budget", "sizes": [0.8, 0.5]}
    train(DIGITS, steps=None, epochs=4, pruning=pruning, evaluation={"samples": 50})
    run_evaluate()
    expected = [evaluate(RUN, size=size)["test_loss"] for size in pruning["sizes"]]
    assert size_scores(analysis.load(RUN))["test_loss"].tolist() == expected
    assert [size["test_loss"] for size in summary_from_status(RUN)["sizes"]] == expected


def test_a_model_that_is_given_as_an_object_gets_its_whole_scores():
    model = nn.Sequential(nn.Embedding(16, 8), nn.Linear(8, 16))
    summary = structlearn.train(**TEXT | {"model": model, "run_dir": str(RUN)}, progress="none")
    assert summary["test_loss"] == evaluate(RUN)["test_loss"]


def test_rank_0_scores_while_the_others_wait():
    summary = structlearn.train(**TEXT, run_dir=str(RUN), ranks=2, progress="none")
    assert summary["test_loss"] == pytest.approx(evaluate(RUN)["test_loss"], rel=1e-5)


def test_trials_keep_their_subset_and_final_runs_do_not():
    sweep = {"seeds": 1, "variants": {"A": {"tune": {"optimizer.lr": [0.05, 0.01]}}}}
    Path("sweep.yaml").write_text(json.dumps(TEXT | {"run_dir": "runs", "sweep": sweep}))
    assert submit_sweep(Path("sweep.yaml"), [], "debug", dry_run=False, as_json=False) == 0
    assert len(list(Path("runs").glob("*/scores.json"))) == 1
    before = shown()
    run_evaluate(Path("runs"))
    collect_sweep(Path("runs"), Path("all.h5"), as_json=False)
    assert shown() == shown("all.h5") == pytest.approx(before, rel=1e-5)


@pytest.mark.parametrize(("values", "is_fixed"), [(DIGITS, False), (TEXT | {"steps": 1}, True)], ids=["drawn", "fixed"])
def test_only_a_test_set_that_all_seeds_share_is_called_fixed(values, is_fixed):
    for seed in (0, 1):
        train(values, Path(f"runs/{seed}"), seed=seed)
        train(values, Path(f"runs/other{seed}"), seed=seed, optimizer={"name": "sgd", "lr": 0.5})
    comparison = load_comparison("runs", with_failed=True)
    tables = compare_with_baseline(comparison, build_table(comparison, "test_loss"), "optimizer.lr=0.5").tables
    text = compose_caption(tables["differences"].notes)
    assert "interval" in text
    assert ("fixed" in text) == ("set of 128" in text) == is_fixed
