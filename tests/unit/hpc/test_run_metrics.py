"""Metrics and the monitor in whole runs: what is recorded and shown, what decides, and what is refused."""

import json
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
import yaml
from jsonschema import validate
from sklearn import metrics as sk

from structlearn.analysis import load
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.loading import config_from_stored, config_json_schema, config_to_dict
from structlearn.hpc.config.sections.metrics import ClassMetric
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.task.metrics import metric_set
from structlearn.hpc.task.metrics.from_torchmetrics import build_class_metric
from structlearn.hpc.task.metrics.predictions import Predictions
from structlearn.hpc.trained.predictions import predict
from structlearn.hpc.trained.score_samples import evaluate
from structlearn.jobs.commands.status import print_status
from structlearn.jobs.commands.submit import submit_sweep
from tests.support.with_sgd import resolve_with_sgd

BRIER, MARGIN = "custom_metrics:brier", "custom_metrics:median_margin"
DIGITS = {"epochs": 3, "model": {"name": "mlp", "widths": [16]}, "data": {"name": "digits", "train_size": 256}}
UNLABELLED = {
    "data": {"name": "custom_metrics:unlabelled"},
    "model": {"name": "torch.nn:Linear", "in_features": 4, "out_features": 4},
    "task": {"name": "custom_metrics:Reconstruction"},
}
WORST = {"metrics": [BRIER], "monitor": {"name": "valid_brier", "mode": "max"}}
"""A monitor that gets worse as the model learns, so that nothing else could give the same decisions."""


@pytest.fixture(autouse=True)
def _support(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support")
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


@pytest.fixture
def train(tmp_path, capsys):
    """Return a function that trains digits, and returns the summary, the rows of /epochs, and the messages."""

    def run(folder="run", **sections):
        config = resolve_with_sgd({**DIGITS, **sections, "run_dir": str(tmp_path / folder)})
        check_config(config, 1, 1)
        code = run_rank(config, StopRequest(), progress="plain", as_json=True)
        out, err = capsys.readouterr()
        if code == ConfigError.exit_code:
            raise ConfigError(err)
        assert code == 0, err
        return json.loads(out), load(tmp_path / folder).epochs, err

    return run


def test_the_positive_class_is_named_unless_that_is_clear_or_the_run_is_older(train, tmp_path):
    x = np.random.default_rng(0).normal(size=(300, 2))
    pd.DataFrame({"x": x[:, 0], "y": np.where(x.sum(1) > 0.7, "fraud", "ok")}).to_csv(tmp_path / "t.csv", index=False)
    data = {"name": "tabular", "root": str(tmp_path / "t.csv"), "batch_size": 8}
    with pytest.raises(ConfigError, match=r"metrics\.1\.positive.*'fraud' or 'ok'"):
        train("refused", data=data, metrics=["auroc", "f1"])
    with pytest.raises(ConfigError, match="'fraud' or 'ok'"):
        train("misspelled", data=data, metrics=[{"name": "f1", "positive": "frod"}])
    named = [{"name": name, "positive": "fraud"} for name in ("f1", "average_precision")]
    summary, _, _ = train(data=data, metrics=named)
    found = predict(tmp_path / "run", probabilities=True)
    is_fraud = found["target"] == "fraud"
    assert 0 < summary["test_f1"] == pytest.approx(sk.f1_score(is_fraud, found["class"] == "fraud"))
    expected = sk.average_precision_score(is_fraud, found["probabilities"][:, 0])
    assert summary["test_average_precision"] == pytest.approx(expected)
    assert evaluate(tmp_path / "run")["test_f1"] == pytest.approx(summary["test_f1"])
    with pytest.raises(ConfigError, match="positive"):
        evaluate(tmp_path / "run", metrics=["recall"])
    older, _, _ = train("older", data=data, metrics=["f1"], defaults_version=15)
    found = predict(tmp_path / "older")
    assert older["test_f1"] == pytest.approx(sk.f1_score(found["target"], found["class"], pos_label="ok"))
    assert evaluate(tmp_path / "older", metrics=["auroc"])["test_f1"] == pytest.approx(older["test_f1"])


@pytest.mark.parametrize("positive", ["fraud", "ok"])
def test_a_single_logit_scores_either_class(positive):
    logits, targets = torch.tensor([2.0, -1, 1, -3, 0.5]), torch.tensor([1.0, 0, 0, 0, 0])
    batch = Predictions(logits, targets, "custom", None)
    metric = build_class_metric(ClassMetric(name="f1", positive=positive), batch, logits.device, ["fraud", "ok"])
    metric.update(batch)
    expected = sk.f1_score(targets, logits > 0, pos_label=int(positive == "ok"))
    assert float(metric.compute()) == pytest.approx(expected)


def test_a_metric_is_everywhere_by_its_name_and_leaves_the_training_as_it_is(train, tmp_path, capsys):
    dropout = {"name": "mlp", "widths": [16], "dropout": 0.2}
    entries = ["accuracy", "F1", "perplexity", "custom_metrics:several"]
    summary, epochs, text = train(model=dropout, metrics=entries, monitor="valid_f1")
    best = epochs.loc[epochs["valid_f1"].idxmax()]
    for key in ("valid_f1", "test_f1", "valid_loss", "test_top_logit"):
        assert summary[key] == best[key]
    np.testing.assert_allclose(epochs["test_perplexity"], np.exp(epochs["test_loss"]))
    assert f"f1 {epochs['valid_f1'][0]:.4g}" in text
    assert "test perplexity" in text
    print_status(tmp_path / "run", everything=True, as_json=True)
    assert json.loads(capsys.readouterr().out)["runs"][0]["metrics"]["test_f1"] == summary["test_f1"]
    print_status(tmp_path / "run", everything=True, as_json=False)
    assert f"{summary['valid_f1']:.4g}" in capsys.readouterr().out
    plain, without, _ = train("plain", model=dropout)
    compared = without.columns.drop(["run", "seconds", "train_seconds"])
    assert without[compared].equals(epochs[compared])
    assert "monitor" not in plain
    assert "monitor" not in load(tmp_path / "plain").runs


def test_the_monitor_selects_stops_early_and_finds_plateaus(train):
    plateau = {"name": "plateau", "patience": 0, "factor": 0.5}
    summary, epochs, text = train(epochs=9, early_stopping={"patience": 2}, schedule=plateau, **WORST)
    assert epochs["valid_loss"].is_monotonic_decreasing
    assert (summary["ended_by"], summary["epochs"], summary["answer_epoch"]) == ("early_stopping", 3, 1)
    assert (epochs["lr"] / epochs["lr"][0]).tolist() == [1, 1, 0.5]
    assert "valid_brier has stopped improving" in text


def test_the_monitor_drives_the_patience_of_pruning(train):
    pruning = {"name": "norm", "strength": 1e-9, "patience": 1}
    assert train(epochs=6, pruning=pruning, **WORST)[0]["ended_by"] == "pruned"
    with pytest.raises(ConfigError, match="monitor: it cannot change"):
        train(epochs=9, pruning=pruning, metrics=[BRIER], monitor="valid_loss")


def test_a_resumed_run_equals_the_whole_and_may_change_metrics_and_monitor(train, tmp_path):
    _, whole, _ = train("whole", **WORST)
    train(epochs=2, **WORST)
    summary, resumed, _ = train(**WORST)
    assert (resumed["valid_brier"].tolist(), summary["answer_epoch"]) == (whole["valid_brier"].tolist(), 1)
    shutil.rmtree(tmp_path / "whole")
    summary, epochs, _ = train(epochs=4, metrics=["perplexity"], monitor="valid_perplexity")
    assert epochs["valid_perplexity"].isna().tolist() == [True, True, True, False]
    assert epochs["valid_brier"].isna().tolist() == [False, False, False, True]
    assert summary["valid_perplexity"] == epochs["valid_perplexity"][3]


@pytest.mark.parametrize(
    ("task", "name"),
    [
        ({"name": "custom_metrics:TaskWithMethod"}, "top_error"),
        ({"name": "custom_metrics:TaskWithObjects", "form": "dict"}, "score"),
        ({"name": "custom_metrics:TaskWithObjects", "form": "collection"}, "score"),
        ({"name": "custom_metrics:TaskWithObjects", "form": "list"}, "multiclass_f1_score"),
    ],
)
def test_a_custom_task_brings_its_metrics(train, task, name):
    summary, _, _ = train(epochs=1, task=task, metrics=["accuracy", "f1"], monitor=f"valid_{name}")
    expected = 1 - summary["test_accuracy"] if name == "top_error" else summary["test_f1"]
    assert summary[f"test_{name}"] == pytest.approx(expected)


def test_a_metric_that_fails_on_one_small_batch_is_tried_on_all(train):
    summary, _, _ = train(epochs=1, metrics=["custom_metrics:needs_many"], evaluation={"batch_size": 8})
    assert summary["test_needs_many"] == 359


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"metrics": ["f2"]}, r"metrics.0.name: got 'f2'.*f1"),
        ({"metrics": [{"name": "f1", "avrage": "micro"}]}, "metrics.0.avrage: unknown key.*average"),
        ({"metrics": ["mae"]}, "mae is for a regression"),
        ({"metrics": ["f1", "f1"]}, "2 of them are named f1"),
        ({"metrics": [{"name": "accuracy", "top_k": 2}]}, "needs a name of its own"),
        ({"metrics": ["nowhere:f"]}, "no module 'nowhere'"),
        ({"metrics": ["custom_metrics:by_class"]}, "a metric is one number"),
        ({"metrics": ["custom_metrics:broken"]}, "ValueError: no good"),
        ({"metrics": ["f1"], **UNLABELLED}, "the batches have no targets"),
        ({"metrics": ["perplexity"], **UNLABELLED}, "perplexity needs tokens or classes"),
        ({"monitor": "valid_f1"}, "add f1 to metrics"),
        ({"metrics": ["f1"], "monitor": "test_f1"}, "would bias their score; give valid_f1"),
        ({"metrics": [BRIER], "monitor": "valid_briar"}, "did you mean valid_brier"),
        ({"metrics": [MARGIN], "monitor": "valid_median_margin"}, "mode: min"),
        ({"monitor": "valid_task_loss"}, "the run has valid_loss, valid_accuracy"),
        ({"monitor": {"name": "valid_loss", "mode": "max"}}, "leave it out"),
        ({"monitor": "valid_loss", "data": {"name": "digits", "validation": 0.0}}, "needs validation samples"),
    ],
)
def test_bad_input_is_one_error_before_the_first_step(train, tmp_path, keys, message):
    with pytest.raises(ConfigError, match=message) as caught:
        train(**keys)
    assert len(caught.value.problems) == 1
    assert not (tmp_path / "run" / "record.h5").exists()


def test_too_much_to_keep_is_foreseen_from_one_batch(train, monkeypatch):
    monkeypatch.setattr(metric_set, "MAX_STATE_BYTES", 10_000)  # the validation samples fit, the test samples do not
    with pytest.raises(ConfigError, match=r"evaluation\.samples"):
        train(metrics=[BRIER], evaluation={"batch_size": 8})


def test_names_are_short_for_sections_also_in_the_schema():
    values = {"metrics": ["f1", {"name": "auroc", "thresholds": 9}, {"name": BRIER, "scale": 2}], "monitor": "valid_f1"}
    validate(values, config_json_schema())
    config = resolve_with_sgd(values)
    assert config_from_stored(config_to_dict(config)) == config


@pytest.mark.parametrize(("mode", "winner"), [("max", 1e-3), ("min", 0.1)])
def test_halving_ranks_by_the_monitor(tmp_path, capsys, mode, winner):
    sweep = {"grid": {"optimizer.lr": [1e-3, 0.1]}, "halving": {"factor": 2}}
    keys = {"epochs": 2, "metrics": [BRIER], "monitor": {"name": "valid_brier", "mode": mode}, "sweep": sweep}
    keys["optimizer"] = {"name": "sgd"}
    (file := tmp_path / "sweep.yaml").write_text(yaml.safe_dump(DIGITS | keys | {"run_dir": str(tmp_path / "sweep")}))
    assert submit_sweep(file, (), "debug", dry_run=False, as_json=True) == 0
    done = load(tmp_path / "sweep").runs.query("state == 'done'")
    assert done["config.optimizer.lr"].tolist() == [winner]
    capsys.readouterr()
    print_status(tmp_path / "sweep", everything=True, as_json=True)
    best = json.loads(capsys.readouterr().out)["halving"]["best"]
    assert (best["metric"], best["score"]) == ("valid_brier", done["valid_brier"].item())
    with pytest.raises(ConfigError, match="got valid_f1; allowed: valid_accuracy, valid_loss, valid_brier"):
        submit_sweep(file, ("--sweep.halving.metric", "valid_f1"), "debug", dry_run=True, as_json=True)


def test_a_doubtful_name_needs_a_mode_unless_the_run_has_begun(train):
    metrics = [{"name": MARGIN, "alias": "neg_loss"}]
    with pytest.raises(ConfigError, match="mode: min"):
        train(epochs=1, metrics=metrics, monitor="valid_neg_loss")
    train("begun", epochs=1, metrics=metrics, monitor={"name": "valid_neg_loss", "mode": "min"})
    summary, epochs, _ = train("begun", epochs=2, metrics=metrics, monitor="valid_neg_loss")
    assert summary["valid_neg_loss"] == epochs["valid_neg_loss"].min()


def test_a_corrected_direction_restarts_the_patience(train):
    keys = {"monitor": "valid_neg_mse", "early_stopping": {"patience": 1}}
    train(epochs=1, metrics=[{"name": "custom_metrics:neg_brier", "alias": "neg_mse", "mode": "min"}], **keys)
    summary, _, _ = train(epochs=3, metrics=[{"name": "custom_metrics:neg_brier", "alias": "neg_mse"}], **keys)
    assert (summary["ended_by"], summary["epochs"]) == ("epochs", 3)
