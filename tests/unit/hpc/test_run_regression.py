"""The smallest file of a regression trains, and shows scores that people can read."""

import re

import numpy as np
import pytest

import structlearn
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.run import train_run
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.jobs.commands.evaluate import evaluate_command

COUNTS = np.random.default_rng(0).lognormal(0, 1.2, (900, 4))
PRICES = 1e5 * np.log1p(COUNTS[:, 0])


def train_on_table(folder, targets=PRICES, **keys):
    np.savez(folder / "train.npz", x=COUNTS[100:], y=targets[100:])
    np.savez(folder / "test.npz", x=COUNTS[:100], y=targets[:100])
    data = {"name": "tabular", "root": str(folder), "task": "regression"}
    config = resolve_config(
        {"run_dir": str(folder / "run"), "epochs": 1, "data": data, "model": {"widths": [32]}} | keys
    )
    freeze_config(config)
    assert train_run(config, SingleProcess(), StopRequest(), progress="plain") == 0
    return folder / "run"


def test_a_regression_trains_with_auto_and_shows_rmse_and_r2_in_place_of_its_loss(tmp_path, capsys):
    run = train_on_table(tmp_path, epochs=4)
    errors = structlearn.predict(run)["prediction"].ravel() - PRICES[:100]
    status, out = read_status(run), capsys.readouterr().out
    assert status["test_rmse"] == pytest.approx(np.sqrt(np.mean(errors**2)), rel=1e-4)
    assert status["test_r2"] == pytest.approx(1 - np.mean(errors**2) / PRICES[:100].var(), rel=1e-4)
    assert status["test_r2"] > 0.7
    assert list(status["latest"]) == ["train_loss", "valid_rmse"]
    assert "optimizer: auto" in out
    assert re.search(rf"test rmse +{status['test_rmse']:,.0f} ", out)
    assert "test loss" not in out


def test_evaluate_adds_metrics_to_those_of_the_run(tmp_path, capsys):
    run = train_on_table(tmp_path, monitor="valid_r2", metrics=["rmse"])
    errors = structlearn.predict(run)["prediction"].ravel() - PRICES[:100]
    scores = structlearn.evaluate(run, metrics=["mae", "rmse"])
    assert scores["test_mae"] == pytest.approx(np.abs(errors).mean(), rel=1e-4)
    assert evaluate_command(run, ["--metrics", "mae,Pearson"], as_json=False) == 0
    assert re.search(r"mae +pearson +rmse +r2", capsys.readouterr().out)
    with pytest.raises(ConfigError, match="f1 needs classes"):
        structlearn.evaluate(run, metrics="f1")


def test_outputs_that_are_no_predictions_get_no_rmse(tmp_path, capsys):
    run = train_on_table(tmp_path, PRICES / 1e5, loss={"name": "torch.nn:PoissonNLLLoss"})
    assert "test_rmse" not in read_status(run)
    assert "test loss" in capsys.readouterr().out
