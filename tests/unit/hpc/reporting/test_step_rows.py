"""The series of a run by step, and its terms beside the loss, against a plain loop."""

from copy import deepcopy

import numpy as np
import pytest
import torch
from devices import host_waits
from torch.nn.functional import cross_entropy

from structlearn.analysis import load
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.loop import live_record
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components, train_run
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.methods.method import Method
from structlearn.regularizers import Regularizer
from tests.support.identical import differences, trained_state

STEPS, LR = 7, 0.1
SGD = {"name": "sgd", "lr": LR, "momentum": 0.0, "nesterov": False, "weight_decay": 0.0, "clip_norm": None}
WATCH = {"callbacks": [{"name": f"{__name__}:Watch"}]}
TERMS = {
    "regularizers": [{"name": f"{__name__}:Cubes"}],
    "penalties": [{"name": "l2", "strength": 0.01, "factors": "usual"}],
}


class Watch:
    stop, stop_at = None, None

    def __init__(self, column="seen"):
        self.column, self.norm = column, None

    def on_after_backward(self, context):
        norm = torch.cat([weight.grad.flatten() for weight in context.model.parameters()]).norm()
        self.norm = norm if self.norm is None else self.norm.copy_(norm)
        if context.step == self.stop_at:
            self.stop.requested = True

    def metrics(self):
        torch.rand(1)
        return {self.column: self.norm}


class Cubes(Method):
    def attach(self, model, setting):
        return CubesTerm(model)


class CubesTerm(Regularizer):
    def loss(self, targets):
        return cubes(self.model)


def cubes(model):
    return 0.1 * next(model.parameters()).abs().pow(3).sum()


def squares(model):
    return 0.01 * sum(weight.square().sum() for weight in model.parameters() if weight.dim() > 1)


def configure(folder, every=1, batch=8, **keys):
    values = {
        "run_dir": str(folder),
        "epochs": 1,
        "data": {"name": "digits", "train_size": 8 * STEPS, "validation": 0.0, "batch_size": batch},
        "model": {"name": "mlp", "widths": [8]},
        "optimizer": SGD,
        "schedule": {"name": "constant"},
        "record": {"every_steps": every},
    }
    if "steps" in keys:
        del values["epochs"]
    keys["compute"] = {"threads": torch.get_num_threads(), **keys.get("compute", {})}
    return resolve_config(values | keys)


def build(folder, **keys):
    config = configure(folder, **keys)
    freeze_config(config)
    return Engine(build_components(config, SingleProcess(), StopRequest(), print))


def trained(folder, **keys):
    build(folder, **keys).run(SilentDisplay())
    return load(folder)


@pytest.mark.parametrize(("clip", "accumulate", "every"), [(None, 1, 1), (0.1, 2, 3)])
def test_series_and_terms_are_those_of_a_plain_loop(tmp_path, clip, accumulate, every):
    plain = build(tmp_path / "plain").components
    model, losses, norms, terms = deepcopy(plain.model), [], [], []
    optimizer = torch.optim.SGD(model.parameters(), LR)
    for inputs, targets in plain.loader.epoch_batches(0):
        loss, term = cross_entropy(model(inputs), targets), cubes(model)
        (loss + term + squares(model)).backward()
        norms.append(torch.nn.utils.clip_grad_norm_(model.parameters(), clip or 1e9).item())
        losses.append(loss.item())
        terms.append(term.item())
        optimizer.step()
        optimizer.zero_grad()

    keys = {"optimizer": SGD | {"clip_norm": clip}, "accumulate": accumulate, **TERMS}
    records = trained(tmp_path / "run", every=every, batch=8 // accumulate, **keys)
    spans = [slice(first, min(first + every, STEPS)) for first in range(0, STEPS, every)]
    expected = [(span.stop, np.mean(losses[span]), max(losses[span]), max(norms[span]), LR) for span in spans]
    np.testing.assert_allclose(records.steps[["step", "loss", "loss_max", "gradient_norm", "lr"]], expected, rtol=1e-5)
    expected = [(np.mean(terms), squares(model).item())]
    np.testing.assert_allclose(records.epochs[["regularizer_loss", "penalty"]], expected, rtol=1e-5)


@pytest.mark.parametrize(
    "keys",
    [
        {"optimizer": {"name": "auto"}},
        {"optimizer": {"name": "alrao", "clip_norm": 0.1}},
        {"optimizer": {"name": "torch.optim:LBFGS", "closure": True, "max_iter": 3, "lr": 0.1}},
        {"compute": {"precision": "float16"}},
    ],
    ids=["auto", "alrao", "closure", "float16"],
)
def test_the_norm_is_the_one_that_a_callback_records(tmp_path, keys):
    records = trained(tmp_path, **WATCH, **keys)
    steps = records.steps.replace(np.inf, np.nan)  # a step with an overflow
    assert steps["gradient_norm"].count() > STEPS / 2
    np.testing.assert_allclose(steps["gradient_norm"], steps["seen"], rtol=1e-5)
    assert records.epochs[["seen", "lr"]].iloc[-1].tolist() == steps[["seen", "lr"]].iloc[-1].tolist()
    assert not {"regularizer_loss", "penalty"} & set(records.epochs)


def test_a_series_keeps_the_name_of_a_newer_column(tmp_path):
    own = trained(tmp_path / "a", every=3, callbacks=[WATCH["callbacks"][0] | {"column": "gradient_norm"}]).steps
    both = trained(tmp_path / "b", every=3, **WATCH).steps
    assert own["gradient_norm"].tolist() == both["seen"].tolist() != both["gradient_norm"].tolist()


def test_recording_does_not_change_the_training(tmp_path):
    for name, every in (("with", 1), ("without", None)):
        trained(tmp_path / name, every=every, **WATCH)
    assert trained_state(tmp_path / "with") == trained_state(tmp_path / "without")


@pytest.mark.parametrize("batch", [8, 4])
def test_a_resume_within_a_row_keeps_the_series(tmp_path, monkeypatch, batch):
    def train(name, stop_at=None, batch=8):
        monkeypatch.setattr(Watch, "stop", StopRequest())
        monkeypatch.setattr(Watch, "stop_at", stop_at)
        config = configure(tmp_path / name, every=3, batch=batch, **WATCH, **TERMS)
        train_run(config, SingleProcess(), Watch.stop, progress="none")
        return load(tmp_path / name).steps["step"].tolist()

    assert train("resumed", stop_at=4) == [3]
    if batch == 4:
        assert train("resumed", batch=4) == [3, 11, 14]
    else:
        assert train("resumed") == train("whole") == [3, 6, 7]
        assert differences(tmp_path / "resumed", tmp_path / "whole") == []


def test_a_logger_gets_rows_within_the_epoch_and_nothing_else_changes(tmp_path, monkeypatch):
    monkeypatch.setattr(live_record, "INTERVAL_S", 0.0)
    keys = {"every": 2, "checkpoint": {"every_steps": 5}}
    engine, written = build(tmp_path / "live", loggers=["tensorboard"], **keys), []
    engine.components.record_file.write_if_due = lambda record: written.append(len(record["steps"]))
    assert engine.run(SilentDisplay()) == "done"
    assert written == [0, 1, 1, 2, 2, 3]
    trained(tmp_path / "plain", **keys)
    assert differences(tmp_path / "live", tmp_path / "plain") == []
    assert [len(list(tmp_path.glob(f"{name}/checkpoints/step-*"))) for name in ("live", "plain")] == [2, 2]


@pytest.mark.gpu
@pytest.mark.parametrize("model", ["mlp", "llama"])
@pytest.mark.parametrize("clip", [None, 0.1])
def test_no_step_waits_for_the_device(tmp_path, clip, model):
    keys = {"epochs": 2, "optimizer": SGD | {"clip_norm": clip}, **TERMS}
    if model == "llama":
        np.random.default_rng(0).integers(0, 16, 2000).astype("<u2").tofile(tmp_path / "train.bin")
        keys = {"steps": 2 * STEPS, "evaluation": {"every_steps": STEPS}}
        keys["data"] = {"name": "tokens", "root": str(tmp_path / "train.bin"), "vocab_size": 16, "length": 8}
        keys["model"] = {"name": "llama", "embedding": 8, "layers": 1, "heads": 1}
        keys["optimizer"] = {"name": "adamw", "clip_norm": clip}
    engine = build(tmp_path / "run", **WATCH, **keys)
    assert engine.components.device.type == "cuda"
    train, found = engine._train_until_pause, []

    def watched(batches):
        first = [next(batches) for _ in range(STEPS)]
        with host_waits() as waits:
            pause = train(iter(first))
        found.append(dict(waits))
        return pause

    engine._train_until_pause = watched
    engine.run(SilentDisplay())
    assert found[1] == {}
    assert load(tmp_path / "run").steps[["gradient_norm", "seen"]].nunique().tolist() == [2 * STEPS] * 2
