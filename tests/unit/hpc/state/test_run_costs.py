"""What a run counts as the cost of its training. The clock here is made up, and moves only where a test moves it."""

import json
import math
from types import SimpleNamespace

import h5py
import pytest
import torch
from devices import DEVICE, host_waits

from structlearn.hpc.balance.step_shares import StepShares
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.engine import Engine
from structlearn.hpc.exchange import Exchange
from structlearn.hpc.loop.step import TrainingStep
from structlearn.hpc.state import run_costs
from structlearn.hpc.state.run_costs import RunCosts
from structlearn.hpc.task.batch_counts import BatchCounter
from structlearn.training.core import TrainingCore
from tests.support.auto_runs import Run

SHORT = {"optimizer": {"name": "sgd"}, "data": {"name": "digits", "train_size": 80, "batch_size": 16}, "epochs": 3}
"""Five steps an epoch."""


class Counting(torch.optim.SGD):
    def metrics(self):
        return {"tokens": 7, "samples": 3}


@pytest.fixture
def takes(monkeypatch):
    """Return a function that lets each call of a method take some seconds, perhaps for compiling."""
    clock = SimpleNamespace(now=0.0, compiled=0.0)
    monkeypatch.setattr(run_costs, "time", SimpleNamespace(perf_counter=lambda: clock.now))
    monkeypatch.setattr(run_costs, "_torch_compile_seconds", lambda: clock.compiled)

    def slow_down(owner, name, seconds, *, compiles=False):
        method = getattr(owner, name)

        def slowed(*arguments, **options):
            clock.now += seconds
            clock.compiled += seconds * compiles
            return method(*arguments, **options)

        monkeypatch.setattr(owner, name, slowed)

    return slow_down


@pytest.mark.parametrize("stop_after", [None, 7])
def test_train_seconds_are_those_of_steps_and_pruning(tmp_path, takes, stop_after):
    takes(TrainingStep, "take", 1)
    takes(TrainingCore, "prune_after_epoch", 10)
    takes(TrainingStep, "_forward_backward", 1000, compiles=True)
    takes(Engine, "_evaluate", 1000)
    takes(Engine, "_save_checkpoint", 1000)
    values = SHORT | {"checkpoint": {"every_steps": 2}}
    if stop_after:
        Run(tmp_path, **values).train(stop_after)
    columns = Run(tmp_path, **values).train().engine.state.record["epochs"].columns
    assert columns["train_seconds"] == [15, 30, 45]
    assert columns["samples"] == [80, 160, 240]
    assert columns["network_bytes"] == [0, 0, 0]
    assert all(map(math.isnan, columns["tokens"]))


def test_neither_the_start_of_the_exchange_nor_the_replay_of_the_data_is_training(tmp_path, takes, monkeypatch):
    replay = SimpleNamespace(run=lambda: None)
    training_batches = StepShares.training_batches

    def replayed_batches(shares):
        replay.run()
        yield from training_batches(shares)

    takes(TrainingStep, "take", 1)
    takes(Exchange, "resume", 1000)
    values = SHORT | {"epochs": 1}
    Run(tmp_path, **values).train(stop_after=2)
    takes(replay, "run", 1000)
    monkeypatch.setattr(StepShares, "training_batches", replayed_batches)
    assert Run(tmp_path, **values).train().engine.state.record["epochs"].columns["train_seconds"] == [5]


def test_a_reset_of_the_compiler_does_not_turn_earlier_compilations_into_training(monkeypatch):
    clock = SimpleNamespace(now=0.0, compiled=50.0)
    monkeypatch.setattr(run_costs, "time", SimpleNamespace(perf_counter=lambda: clock.now))
    monkeypatch.setattr(run_costs, "_torch_compile_seconds", lambda: clock.compiled)
    costs = RunCosts(0, torch.device("cpu"))
    with costs.counting():
        with costs.setting_up():
            clock.now, clock.compiled = 1.0, 0.0
        clock.now, clock.compiled = 1.0 + 20 + 3, 20.0
    costs.gather(SingleProcess())
    assert costs.as_row()["train_seconds"] == 3


def test_torch_still_reports_the_time_that_it_compiles():
    before = run_costs._torch_compile_seconds()
    torch.compile(lambda values: values + 1, backend="eager")(torch.ones(2))
    assert run_costs._torch_compile_seconds() > before


def test_samples_follow_a_batch_size_that_changes_on_a_resume(tmp_path):
    Run(tmp_path, **SHORT).train(stop_after=2)
    run = Run(tmp_path, **SHORT | {"data": SHORT["data"] | {"batch_size": 20}}).train()
    assert run.epochs["samples"][0] == 2 * 16 + 3 * 20  # two fifths of four steps count as one


def test_a_lost_rank_keeps_what_it_has_reported():
    class WithOther(SingleProcess):
        def all_gather(self, value, label):
            return [value, [1, value[1]]]

    costs = RunCosts(0, torch.device("cpu"))
    for comm in (WithOther(), WithOther(), SingleProcess()):
        costs.count_batch(4, 0)
        costs.gather(comm)
    assert costs.as_row()["samples"] == 3 * 4 + 2 * 4


IDS = torch.ones(3, 5, dtype=torch.int64)
MASK = torch.tensor([[1] * length + [0] * (5 - length) for length in (5, 2, 1)])
PADDED = torch.tensor([[3, 0, 3, 3, 0], [0, 3, 0, 0, 0], [3, 0, 0, 0, 0]])
BATCHES = {
    "text": ("sequence", None, (IDS, IDS), 15),
    "features at each position": ("sequence", None, (torch.ones(3, 5, 4), IDS), 15),
    "ids with their lengths": ("sequence", None, (torch.tensor([5, 2, 1]), IDS, IDS), 15),
    "classified ids": ("classification", None, (IDS.int(), MASK, IDS[:, 0]), 15),
    "masked ids": ("classification", "pad", {"attention_mask": MASK, "input_ids": IDS, "labels": IDS[:, 0]}, 8),
    "masked words": ("custom", "user:collate", {"words": IDS, "attention_mask": MASK}, 8),
    "a mask of pairs": ("custom", None, {"input_ids": IDS, "attention_mask": torch.ones(3, 1, 5, 5)}, 15),
    "padded text that ends with 0": ("sequence", "pad", (PADDED, torch.where(MASK == 1, 1, -100)), 8),
    "padded features": ("sequence", "pad", (MASK[..., None] * torch.ones(4), torch.full((3, 5), -100)), 8),
    "padded classified ids": ("classification", "pad", (PADDED, IDS[:, 0]), 7),
    "rows of a table": ("classification", None, (torch.ones(3, 5), IDS[:, 0]), 0),
    "images with masks": ("segmentation", None, (torch.ones(3, 1, 5, 5), IDS), 0),
}


@pytest.mark.parametrize(("kind", "collate", "batch", "tokens"), BATCHES.values(), ids=BATCHES)
def test_tokens_are_the_positions_of_a_sequence_without_its_padding(kind, collate, batch, tokens):
    assert BatchCounter(kind, 3, collate).count_tokens(batch) == tokens


def test_a_custom_collate_function_decides_how_many_samples_a_batch_has():
    joined, graphs = (torch.ones(16, 2), torch.ones(16)), (torch.ones(40, 2), torch.ones(3))
    flattened = (IDS, IDS.view(-1))
    counter = BatchCounter("custom", 2, "user:collate")
    assert list(map(counter.count_samples, (joined, graphs, flattened, {"text": ["a", "b"]}))) == [16, 3, 3, 2]


@pytest.mark.device
def test_counting_padded_batches_does_not_wait_for_the_device():
    counter, costs = BatchCounter("sequence", 3, "pad"), RunCosts(0, DEVICE)
    batches = [{"input_ids": IDS.to(DEVICE), "attention_mask": MASK.to(DEVICE)}, (PADDED.to(DEVICE), IDS.to(DEVICE))]
    with host_waits() as waits:
        for batch in batches:
            costs.count_batch(3, counter.count_tokens(batch))
    costs.gather(SingleProcess())
    assert (waits, costs.as_row()["tokens"]) == ({}, 8 + 15)


def test_a_methods_series_keeps_the_name_that_it_had(tmp_path):
    values = SHORT | {"optimizer": {"name": f"{__name__}:Counting"}}
    Run(tmp_path, **values).train(stop_after=7)
    epochs = Run(tmp_path, **values).train().epochs
    assert (epochs["tokens"], epochs["optimizer_samples"], epochs["samples"]) == ([7] * 3, [3] * 3, [80, 160, 240])


def test_the_record_names_the_device_of_each_attempt_that_has_trained(tmp_path, monkeypatch):
    for device, stop_after in [("slow", 2), ("fast", 7), ("slow", None), ("only reads", None)]:
        monkeypatch.setattr("structlearn.hpc.reporting.reporter.describe_device", lambda _, name=device: name)
        Run(tmp_path, **SHORT).train(stop_after)
    with h5py.File(tmp_path / "record.h5") as record:
        assert json.loads(record.attrs["devices"]) == ["slow", "fast"]
