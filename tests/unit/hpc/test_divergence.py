"""Runs with ``auto`` on one rank recover from divergence. tests/parallel/test_auto_ranks.py has several ranks."""

import importlib
import math
from pathlib import Path

import pytest
import torch

from structlearn.schedule_free.auto_rate import BACKOFF, MAX_RECOVERIES


@pytest.fixture
def run(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support")
    threads = torch.get_num_threads()
    yield importlib.import_module("auto_runs").Run
    torch.set_num_threads(threads)


def spoil(factor, step):
    return [{"name": "auto_runs:Spoil", "factor": factor, "step": step}]


@pytest.mark.parametrize("factor", ["nan", 1e6])
@pytest.mark.parametrize("step", [10, 210, 240], ids=["early", "late", "last"])
def test_a_run_recovers_and_says_so(factor, step, run, tmp_path):
    done = run(tmp_path, epochs=3, optimizer={"name": "auto"}, callbacks=spoil(factor, step)).train()
    done.assert_recovered(1)
    rate = 0.015 / math.sqrt(1.24)
    assert done.epochs["lr"][-1] == pytest.approx(rate / BACKOFF)


@pytest.mark.parametrize("precision", ["float32", "float16"])
def test_stops_around_a_recovery_change_no_bit(precision, run, tmp_path):
    sections = {"callbacks": spoil("nan", 90), "compute": {"precision": precision, "threads": 1}}
    whole = run(tmp_path / "whole", **sections).train()
    whole.assert_recovered(1)
    for step in (90, 93, 97, 140):
        run(tmp_path / "broken", **sections).train(stop_after=step)
    run(tmp_path / "broken", **sections).train().assert_same_bits(whole)


@pytest.mark.parametrize(("size", "attempts"), [(1280, MAX_RECOVERIES), (128, 1)])
def test_a_loss_that_is_never_finite_ends_the_run(size, attempts, run, tmp_path):
    data = {"name": "digits", "train_size": size, "batch_size": 16}
    done = run(tmp_path, loss={"name": "auto_runs:nan_loss"}, data=data).train()
    assert done.engine.state.progress.ended_by == "diverged"
    assert len(done.said("had diverged")) == attempts
    assert [math.isnan(each) for each in done.epochs["train_loss"]] == [True]


def test_a_recovery_drops_the_carried_state_of_an_lstm(run, tmp_path):
    for part, repeats in (("train", 1300), ("valid", 50), ("test", 50)):
        (tmp_path / f"{part}.txt").write_text("abcd" * repeats, encoding="utf-8")
    data = {"name": "text", "root": str(tmp_path), "length": 8, "batch_size": 4, "carry": True}
    model = {"name": "lstm", "hidden": 16, "embedding": 8, "layers": 1, "dropout": 0.0}
    done = run(tmp_path / "run", epochs=1, data=data, model=model, callbacks=spoil("nan", 10)).train()
    assert done.engine.state.recurrent_state.state_dict()
    done.assert_recovered(1)
