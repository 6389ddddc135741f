"""A run that resumes from a shorter one ends as if it had trained alone."""

import json
import shutil
import sys
from dataclasses import make_dataclass
from unittest.mock import MagicMock

import h5py
import numpy as np
import pytest

from structlearn.analysis import load
from structlearn.analysis.paper.appendix.resources import _find_shared_costs
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.shared_beginning import list_beginnings
from structlearn.hpc.files.record_reader import read_record
from structlearn.hpc.loop.step import TrainingStep
from structlearn.hpc.recovery import shorter_runs
from structlearn.hpc.run_folder import complete_checkpoints
from structlearn.jobs.commands.clean import clean_sweep
from structlearn.jobs.commands.submit import submit_sweep
from tests.support.identical import trained_state

ADAMW = {"optimizer": {"name": "adamw", "lr": 0.01}, "schedule": {"name": "wsd", "warmup_steps": 2}}
TOKENS_PER_STEP = 8
NETWORK = """
import torch
from shorter_runs_settings import NOISE

class Bigram(torch.nn.Embedding):
    def __init__(self, outputs):
        super().__init__(outputs, outputs)

    def forward(self, ids):
        logits = super().forward(ids)
        return logits + NOISE * torch.randn_like(logits) if self.training or NOISE > 1 else logits
"""


@pytest.fixture(autouse=True)
def corpus(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("structlearn.jobs.commands.submit.check_custom_code", lambda *_, **__: None)  # a cold process
    for name, size in (("train", 201), ("val", 41)):
        (np.cumsum(np.random.default_rng(size).integers(1, 3, size)) % 11).astype("<u2").tofile(f"{name}.bin")
    yield
    forget_modules()


def forget_modules():
    for name in ("shorter_runs_network", "shorter_runs_settings"):
        sys.modules.pop(name, None)


def write_network(folder, noise):
    forget_modules()
    (folder / "shorter_runs_network.py").write_text(NETWORK)
    (folder / "shorter_runs_settings.py").write_text(f"NOISE = {noise}\n")
    return {"model": {"name": "shorter_runs_network:Bigram"}}


def submit(folder, lengths, keys, key="steps", *, harmless=False):
    """Return the folders of the sweep's runs by their lengths."""
    values = {
        "run_dir": str(folder),
        "data": {"name": "tokens", "root": "train.bin", "length": 4, "batch_size": 2},
        "model": {"name": "gpt", "embedding": 8, "heads": 1, "layers": 1, "dropout": 0.1},
        "answer": "last",
        "sweep": {"grid": {key: lengths}},
    }
    folder.with_suffix(".yaml").write_text(json.dumps(values | keys))
    submit_sweep(folder.with_suffix(".yaml"), (), "debug", dry_run=False, as_json=False, harmless=harmless)
    return {yaml_io.load_yaml(file)[key]: file.parent for file in folder.glob("*/config.yaml")}


def shared_step(run_dir):
    with h5py.File(run_dir / "record.h5") as record:
        return json.loads(record.attrs.get("shared_beginning", "{}")).get("step", 0)


def last_row(run_dir):
    with h5py.File(run_dir / "record.h5") as record:
        return [record["epochs"][name][-1] for name in ("step", "samples", "tokens", "valid_loss", "lr")]


def assert_as_if_alone(run_dir, length, keys, key="steps"):
    alone = submit(run_dir.parent.with_name("alone"), [length], keys, key)[length]
    assert shared_step(alone) == 0
    assert trained_state(run_dir) == trained_state(alone)
    assert last_row(run_dir) == last_row(alone)


@pytest.fixture
def steps_taken(monkeypatch):
    taken, train_step = [], TrainingStep.take

    def counting(step, batches):
        taken.append(step)
        train_step(step, batches)

    monkeypatch.setattr(TrainingStep, "take", counting)
    return taken


def test_four_lengths_take_the_steps_of_the_longest_and_three_decays(tmp_path, steps_taken):
    lengths = [steps * TOKENS_PER_STEP for steps in (5, 10, 20, 40)]
    runs = submit(tmp_path / "runs", lengths, ADAMW, "tokens")
    assert len(steps_taken) == 40 + 1 + 2 + 4
    assert [shared_step(runs[length]) for length in lengths] == [0, 4, 8, 16]
    assert_as_if_alone(runs[lengths[-1]], lengths[-1], ADAMW, "tokens")

    records = load(tmp_path / "runs")
    spent = records.runs["tokens"].sum() - _find_shared_costs(records, records.runs)["tokens"].sum()
    assert (records.runs["tokens"].sum(), spent) == (75 * TOKENS_PER_STEP, 47 * TOKENS_PER_STEP)


@pytest.mark.parametrize(
    ("keys", "key", "lengths", "step"),
    [
        ({"optimizer": {"name": "auto"}}, "steps", [75, 150], 74),
        ({"optimizer": {"name": "sgd"}, "ema": {}, "answer": "last"}, "epochs", [1, 2], 25),
        (ADAMW | {"evaluation": {"every_steps": 7}, "accumulate": 2}, "steps", [15, 30], 12),
        (ADAMW | {"model": {"name": "lstm", "hidden": 8, "embedding": 4}}, "steps", [33, 47], 26),
    ],
    ids=["auto", "epochs", "within an epoch", "carried state"],
)
def test_a_length_that_is_added_later_ends_with_the_same_bits(tmp_path, keys, key, lengths, step):
    submit(tmp_path / "runs", lengths[:1], keys, key)
    longer = submit(tmp_path / "runs", lengths, keys, key)[lengths[1]]
    assert shared_step(longer) == step
    assert_as_if_alone(longer, lengths[1], keys, key)


def test_a_shared_beginning_that_ends_within_a_row_keeps_the_series_by_step(tmp_path):
    keys = ADAMW | {"evaluation": {"every_steps": 7}, "record": {"every_steps": 3}}
    longer = submit(tmp_path / "runs", [15, 30], keys)[30]
    assert shared_step(longer) == 12
    shared, alone = (load(run).steps for run in (longer, submit(tmp_path / "alone", [30], keys)[30]))
    assert shared["gradient_norm"].count() == 13
    assert shared.equals(alone)


@pytest.mark.parametrize("after", [3, 8, 11], ids=["before the decay", "at the decay", "in the longer run"])
def test_a_preemption_changes_nothing(tmp_path, monkeypatch, steps_taken, after):
    optimizer_step = TrainingStep._optimizer_step

    def preempted(step, *arguments):
        optimizer_step(step, *arguments)
        if len(steps_taken) == after:
            step.components.stop.requested = True

    monkeypatch.setattr(TrainingStep, "_optimizer_step", preempted)
    keys = ADAMW | {"evaluation": {"every_steps": 7}}
    submit(tmp_path / "runs", [10, 20], keys)
    assert len(steps_taken) < 22
    longer = submit(tmp_path / "runs", [10, 20], keys)[20]
    assert (len(steps_taken), shared_step(longer)) == (22, 8)
    assert_as_if_alone(longer, 20, keys)


@pytest.mark.parametrize(("loss", "step"), [("purge", 4), ("damage", 4), ("clean", 0), ("other data", 0)])
def test_a_beginning_that_cannot_be_used_only_costs_time(tmp_path, loss, step):
    runs = submit(tmp_path / "runs", [5, 10], ADAMW)
    (beginning,) = list_beginnings(runs[10])
    if loss == "purge":
        (beginning.folder / "rank-0000.h5").unlink()
    elif loss == "damage":
        (beginning.folder / "shared.h5").write_bytes((beginning.folder / "shared.h5").read_bytes()[:-9] + b"different")
    elif loss == "clean":
        clean_sweep(tmp_path / "runs", everything=False, dry_run=False, as_json=False)
    else:
        np.fromfile("train.bin", "<u2")[::-1].tofile("train.bin")
    longer = submit(tmp_path / "runs", [5, 10, 20], ADAMW, harmless=loss == "other data")[20]
    assert shared_step(longer) == step
    assert_as_if_alone(longer, 20, ADAMW)


def test_clean_keeps_a_beginning_for_which_a_run_waits(tmp_path):
    runs = submit(tmp_path / "runs", [20, 40], ADAMW | {"checkpoint": {"every_epochs": 1}})
    assert len(list(complete_checkpoints(runs[20]))) == 3
    shutil.rmtree(runs[40])
    clean_sweep(tmp_path / "runs", everything=True, dry_run=False, as_json=False)
    assert [each.step for each in list_beginnings(runs[20])] == [16]


@pytest.mark.parametrize(
    ("first", "then", "step"), [(0.5, 0.5, 8), (0.5, 0.25, 0), (2, 2, 0)], ids=["same", "edited", "draws in evaluation"]
)
def test_custom_code_shares_a_beginning_only_if_that_gives_the_same_weights(tmp_path, first, then, step):
    submit(tmp_path / "runs", [10], ADAMW | write_network(tmp_path, first))
    keys = ADAMW | write_network(tmp_path, then)
    longer = submit(tmp_path / "runs", [10, 20], keys, harmless=first != then)[20]
    assert shared_step(longer) == step
    assert_as_if_alone(longer, 20, keys)


@pytest.mark.parametrize(("every_steps", "repeated"), [(None, 20), (2, 0)])
@pytest.mark.parametrize("version", ["present", "0.5.0"])
def test_a_change_to_the_best_answer_repeats_only_a_run_with_other_evaluations(
    tmp_path, steps_taken, every_steps, repeated, version
):
    keys = ADAMW | {"evaluation": {"every_steps": every_steps}}
    longer = submit(tmp_path / "runs", [5, 20], keys)[20]
    if version == "0.5.0":
        record = read_record(longer / "record.h5")
        beginning = json.loads(record.attributes["shared_beginning"])
        del beginning["other_evaluations"]
        record.attributes["shared_beginning"] = json.dumps(beginning)
        record.write(longer / "record.h5")
    steps_taken.clear()
    for _ in range(2):
        submit(tmp_path / "runs", [5, 20], keys | {"answer": "best"})
    assert len(steps_taken) == repeated
    records = load(tmp_path / "runs")
    (shown,) = records.runs["run"][records.runs["averaged"] & (records.runs["steps"] == 20)]
    assert list(records.epochs["step"][records.epochs["run"] == shown]) == list(range(2, 21, 2))


def test_an_optimizer_method_of_the_user_trains_all_its_steps(tmp_path, steps_taken):
    code = "from structlearn.methods import schedule_free\n\nclass Mine(schedule_free):\n    pass\n"
    (tmp_path / "shorter_runs_network.py").write_text(code)
    submit(tmp_path / "runs", [2, 4], {"optimizer": {"name": "shorter_runs_network:Mine", "lr": 0.01}})
    assert len(steps_taken) == 2 + 4


def test_a_shared_beginning_is_restored_with_the_epoch_steps_of_all_ranks(monkeypatch):
    """With another number, the resume would convert the step as for batches of another size."""
    restored, engine = [], MagicMock()
    engine.state.steps_per_epoch, engine.components.exchange.num_workers = 10, 4
    monkeypatch.setattr(shorter_runs, "has_own_evaluations", lambda *_: True)
    monkeypatch.setattr(shorter_runs, "restore_checkpoint", lambda _, loaded: restored.append(loaded.shared))
    shared = {"place": {"epoch": 1, "step": 10, "seconds": 1.0}, "record": {"epochs": {}}, "costs": {}}
    shorter_runs._restore_beginning(engine, make_dataclass("Loaded", ["step", "shared"])(10, shared), "shorter")
    assert [each["epoch_steps"] for each in restored] == [40]
