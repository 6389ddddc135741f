"""Defaults do not ruin an ordinary run, and what does ruin one is stored for `status`."""

import logging
import warnings

import pytest
import torch
import yaml
from torch import nn

import structlearn
from structlearn import methods
from structlearn.hpc import library_warnings
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.run_warnings import read_warnings_and_notes


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.lstm, self.head = nn.Embedding(20, 32), nn.LSTM(32, 32, batch_first=True), nn.Linear(32, 4)

    def forward(self, tokens):
        return self.head(self.lstm(self.embedding(tokens))[0].mean(1))


def train(run_dir, model, data, **keys):
    summary = structlearn.train({"run_dir": str(run_dir), "model": model, "data": data, **keys}, progress="none")
    return summary["test_accuracy"], *read_warnings_and_notes(run_dir)


def train_classifier(run_dir, **keys):
    tokens = torch.randint(20, (600, 3))
    data = torch.utils.data.TensorDataset(tokens, tokens[:, 0] % 4)
    return train(run_dir, Classifier(), data, **{"steps": 200, "evaluation": {"every_steps": 100}} | keys)


@pytest.mark.parametrize(("key", "section"), [("schedule", {"name": "cosine"}), ("ema", {})])
def test_a_custom_lstm_learns_with_a_schedule_or_an_average(tmp_path, key, section):
    accuracy, _, notes = train_classifier(tmp_path, **{key: section})
    assert accuracy > 0.8
    assert any("because of ema" in note for note in notes) == (key == "ema")


def test_the_harm_of_sgd_at_its_default_rate_is_stored(tmp_path):
    _, stored, _ = train_classifier(tmp_path, steps=2, evaluation={}, optimizer={"name": "sgd"})
    assert sum(text.startswith("optimizer: sgd") for text in stored) == 1


def test_magnitude_takes_one_threshold_only_for_a_trained_model():
    for trained, scope in ((False, "layer"), (True, "global")):
        model = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 3))
        run = structlearn.prepare(model, methods.magnitude(share=0.5), example=torch.ones(2, 8), trained=trained)
        assert run.sparsifier.scope == scope
    assert resolve_config({"sparsity": {"name": "magnitude"}}, 14).sparsity.scope == "global"


def test_the_default_mlp_learns_under_magnitude(tmp_path):
    keys = {"epochs": 2, "sparsity": {"name": "magnitude"}, "optimizer": {"name": "adam", "lr": 0.01}}
    x, y = torch.randn(600, 64), torch.arange(600) % 10
    x[torch.arange(600), y] += 5
    accuracy, stored, _ = train(tmp_path, {"name": "mlp"}, (x, y), **keys)
    assert accuracy > 0.7
    assert stored == ()
    assert yaml.safe_load((tmp_path / "config.yaml").read_text())["sparsity"]["scope"] is None


def test_outputs_that_one_threshold_cuts_off_get_a_stored_warning(tmp_path):
    model = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 3))
    with torch.no_grad():
        model[2].weight[0] *= 1e-3
    keys = {"epochs": 1, "sparsity": {"name": "magnitude", "share": 0.3, "scope": "global"}}
    _, stored, _ = train(
        tmp_path, model, (torch.randn(200, 8), torch.arange(200) % 3), optimizer={"name": "sgd"}, **keys
    )
    assert sum("1 of the 3 outputs" in text and "sparsity.scope: layer" in text for text in stored) == 1


def test_a_run_stores_the_warnings_of_the_methods_but_not_those_of_others(tmp_path, caplog):
    class Warns(structlearn.Callback):
        def on_train_start(self, _context):
            logging.getLogger("structlearn").warning("logged %s", "here")
            warnings.warn_explicit("warned here", UserWarning, library_warnings.__file__, 1)
            warnings.warn("warned elsewhere", stacklevel=1)

    data = torch.randn(200, 8), torch.arange(200) % 3
    with pytest.warns(UserWarning, match="warned") as shown:
        _, stored, _ = train(tmp_path, nn.Linear(8, 3), data, epochs=1, optimizer={"name": "sgd"}, callbacks=[Warns()])
    assert stored == ("logged here", "warned here")
    assert len(shown) == 2
    assert "logged here" in caplog.text
    logging.getLogger("structlearn").warning("after the run")
    assert read_warnings_and_notes(tmp_path)[0] == stored
