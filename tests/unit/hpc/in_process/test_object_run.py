"""``structlearn.train`` takes objects, and ``structlearn.load`` returns the model that a run has scored."""

import os
import random
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset

import structlearn
from structlearn import ConfigError, RunError, methods
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.run_folder import LOCK_FILE, read_status
from structlearn.hpc.trained.export_model import export_run

pytestmark = pytest.mark.cpu

X = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
PRICES = 1000 + 50 * X[:, :1]


class Net(nn.Module):
    def __init__(self, width=16, outputs=2, activation=functional.relu):
        super().__init__()
        self.hidden, self.head, self.activation = nn.Linear(4, width), nn.Linear(width, outputs), activation
        self.offset = torch.randn(4) / 10  # in no state_dict

    def forward(self, x):
        return self.head(functional.dropout(self.activation(self.hidden(x + self.offset)), 0.1, self.training))


class Branching(Net):
    def forward(self, x):
        return super().forward(x if x.dim() == 2 else x[None])


class Signals(structlearn.Callback):
    def __init__(self, *numbers):
        self.numbers = list(numbers)

    def on_epoch_end(self, context):
        while self.numbers:
            signal.raise_signal(self.numbers.pop())


@pytest.fixture(autouse=True)
def _in_empty_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def splits(targets=Y):
    return {"train": (X[:160], targets[:160]), "test": (X[160:], targets[160:])}


def train(**keys):
    return structlearn.train(
        **{"model": Net(), "data": splits(), "optimizer": "sgd", "epochs": 2, "run_dir": "r", "progress": "none"} | keys
    )


def forgotten():
    """Return a copy of the run, of whose objects this process knows as little as a new one."""
    return shutil.copytree("r", "copy")


@pytest.mark.parametrize(
    "keys",
    [
        {"optimizer": "auto"},
        {"optimizer": methods.auto(), "pruning": methods.budget(flops=0.5), "batch_size": 8},
        {"optimizer": "alrao"},
        {"pruning": "scalp"},
        {"ema": methods.ema(decay=0.5), "regularizers": methods.dropout(rate=0.1)},
        {"model": "mlp", "swa": {}},
        {"model": Net},
    ],
    ids=["auto", "budget", "alrao", "scalp", "ema", "built-in", "named"],
)
def test_the_loaded_model_has_the_recorded_score(keys):
    summary = train(**keys)
    for run_dir in ("r", forgotten()):
        model = structlearn.load(run_dir)
        assert not any(module.training for module in model.modules())
        assert functional.cross_entropy(model(X[160:]), Y[160:]).item() == pytest.approx(summary["test_loss"], 1e-4)


def test_a_copy_is_trained_from_the_given_weights():
    net = Net()
    before = deepcopy(net)
    train(model={"name": net, "freeze": ["hidden.*"]})
    torch.testing.assert_close(net.state_dict(), before.state_dict(), rtol=0, atol=0)
    trained = structlearn.load("r")
    assert type(trained) is Net
    assert torch.equal(trained.hidden.weight, net.hidden.weight)
    assert not torch.equal(trained.head.weight, net.head.weight)


@pytest.mark.parametrize(
    "keys",
    [
        {"data": TensorDataset(X, Y), "batch_size": 20},
        {"data": {"name": (X.double().numpy(), Y.numpy()), "batch_size": 20}},
        {"data": {"train": list(zip(X, Y, strict=True)), "test": 0.2, "batch_size": 20}},
        {"data": {"x": X, "labels": Y}, "data.batch_size": 20},
        {
            "data": DataLoader(
                TensorDataset(X, Y), 20, collate_fn=lambda rows: torch.utils.data.default_collate(rows[:])
            )
        },
    ],
    ids=["dataset", "arrays", "splits", "columns", "loader"],
)
def test_data_of_any_form_take_options_and_can_be_scored_again(keys):
    summary = train(**keys)
    assert summary["steps"] == 2 * (144 // 20)
    assert structlearn.evaluate("r")["test_loss"] == pytest.approx(summary["test_loss"])
    assert structlearn.evaluate(forgotten(), keys["data"])["test_loss"] == pytest.approx(summary["test_loss"])


@pytest.mark.parametrize("interrupts", [1, 2])
def test_an_interrupted_run_resumes_to_the_same_model(interrupts):
    net = Net()
    train(model=net, optimizer="auto", epochs=3, run_dir="whole")
    with pytest.raises(KeyboardInterrupt):
        train(model=net, optimizer="auto", epochs=3, callbacks=[Signals(*[signal.SIGINT] * interrupts)])
    assert read_status(Path("r"))["state"] == "stopped"
    with pytest.raises(RunError, match="the run has not"):
        structlearn.load("r")
    train(model=Net() if interrupts == 1 else net, optimizer="auto", epochs=3)
    assert torch.equal(structlearn.load("r")(X), structlearn.load("whole")(X))


def test_sigterm_reaches_the_callers_handler_after_the_checkpoint():
    states = []
    before = signal.signal(signal.SIGTERM, lambda *_: states.append(read_status(Path("r"))["state"]))
    try:
        train(callbacks=[Signals(signal.SIGTERM)])
    finally:
        signal.signal(signal.SIGTERM, before)
    assert states == ["stopped"]


def test_a_finished_run_is_reported_or_extended_but_not_replaced():
    first = train()
    outputs = structlearn.load("r")(X)
    assert train()["test_loss"] == first["test_loss"]
    one_changed = Y.clone()
    one_changed[1] = 1 - Y[1]
    for other in (
        {"model": Net(8)},
        {"model": Net(activation=torch.tanh)},
        {"data": splits(1 - Y)},
        {"data": splits(one_changed)},
    ):
        with pytest.raises(ConfigError, match="run_dir"):
            train(**other, epochs=3)
        assert torch.equal(structlearn.load("r")(X), outputs)
    assert train(epochs=3)["epochs"] == 3


def test_the_process_is_left_as_it_was():
    def state():
        return (
            [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)],
            (torch.get_rng_state().tolist(), random.getstate(), np.random.get_state()[1].tolist()),  # noqa: NPY002
            (torch.get_num_threads(), torch.are_deterministic_algorithms_enabled(), torch.is_grad_enabled()),
            (torch.backends.cudnn.allow_tf32, torch.get_float32_matmul_precision()),
            os.environ.get("CUBLAS_WORKSPACE_CONFIG"),
        )

    net, threads = Net(), set(threading.enumerate())
    compute = {"threads": 2, "deterministic": True, "tf32": True}
    with torch.no_grad():
        before = state()
        structlearn.train(model=net, data=list(zip(X, Y, strict=True)), epochs=1, run_dir="r", compute=compute)
        structlearn.load("r")
        assert state() == before
    for thread in set(threading.enumerate()) - threads:
        thread.join(10)
        assert not thread.is_alive()


def test_in_a_notebook_the_log_gets_its_own_table(monkeypatch):
    monkeypatch.setattr("rich.console._is_jupyter", lambda: True)
    train()
    assert "test accuracy" in Path("r/logs/output.log").read_text()


def test_a_run_that_loses_its_folder_raises_and_leaves_it_to_the_other():
    class Takeover(structlearn.Callback):
        def on_epoch_end(self, context):
            Path("r", LOCK_FILE).write_text("another token")

    with pytest.raises(RunError, match="another process has taken this folder"):
        train(callbacks=[Takeover()])
    assert read_status(Path("r"))["state"] == "running"
    assert not list(Path("r").glob("checkpoints/step-*"))
    assert train()["state"] == "done"


def test_a_run_begins_at_the_final_weights_of_an_earlier_loop():
    net = Net()
    optimizer = structlearn.optimizer(net)
    for _ in range(3):
        functional.cross_entropy(net(X), Y).backward()
        optimizer.step()
    train(model=net, lr=0.0, epochs=1)
    assert torch.equal(structlearn.load("r")(X), net.eval()(X))


def test_it_works_off_the_main_thread():
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(train).result(60)["state"] == "done"


def test_a_regression_predicts_in_the_targets_units_also_when_trained_further():
    summary = train(model=Net(outputs=1), data={"name": splits(PRICES), "standardize_targets": True})
    model = structlearn.load("r")
    assert functional.mse_loss(model(X[160:]), PRICES[160:]).item() == pytest.approx(summary["test_loss"], 1e-3)
    for given in (model, Net(outputs=1)):
        again = train(model=given, data=splits(PRICES), lr=0.0, run_dir="again")
        assert again["test_loss"] == pytest.approx(summary["test_loss"], 1e-3)


def test_load_tells_of_scaled_inputs_and_renumbered_classes(capsys):
    train(data={"name": (5 + X, 2 * Y - 1), "normalize": "channel", "encode_targets": True})
    model = structlearn.load("r")
    message = capsys.readouterr().err
    assert "model.input_mean" in message
    assert "model.class_labels" in message
    best = model((5 + X - model.input_mean) / model.input_std).argmax(1)
    assert [model.class_labels[index] for index in best] == structlearn.predict("r", TensorDataset(5 + X, Y))[
        "class"
    ].tolist()


def test_a_model_that_needs_its_code_is_asked_for():
    train(model=Branching())
    copy = forgotten()
    for wrong in (None, Branching(8), Branching(activation=torch.tanh)):
        with pytest.raises(ConfigError, match=r"load\('copy', model=Net\(\)\)"):
            structlearn.load(copy, model=wrong)
    assert torch.equal(structlearn.load(copy, model=Branching())(X), structlearn.load("r")(X))
    with pytest.raises(ConfigError, match="give samples"):
        structlearn.evaluate(copy)
    assert structlearn.evaluate(copy, (X[:30] + 1, Y[:30]))["test_samples"] == 30
    assert export_run(Path(copy), "safetensors", Path("out.safetensors")).parameters == 114


def test_losses_metrics_and_teachers_may_be_objects():
    def largest(outputs, targets):
        return outputs.max()

    loss = nn.CrossEntropyLoss(torch.tensor([1.0, 3.0]))
    train(loss=loss, metrics=[largest], regularizers=[methods.distill(teacher=Net())])
    assert load_frozen_config(Path("r")).loss.options["weight"] == [1, 3]
    assert structlearn.evaluate("r")["test_largest"] == pytest.approx(structlearn.load("r")(X[160:]).max().item())


def test_mistakes_are_refused_before_a_folder_is_made(tmp_path):
    for keys, message in [
        ({"model": nn.LazyLinear(2)}, "call it on a batch first"),
        ({"ranks": 2}, "name a function"),
        ({"optimizer": torch.optim.SGD(Net().parameters())}, "the run builds its own"),
        ({"data": DataLoader(TensorDataset(X, Y), sampler=SubsetRandomSampler([1, 2]))}, "give its dataset"),
    ]:
        with pytest.raises(ConfigError, match=message):
            train(**keys)
    with pytest.raises(ConfigError, match="holds no run"):
        structlearn.load("r")
    assert not list(tmp_path.iterdir())
