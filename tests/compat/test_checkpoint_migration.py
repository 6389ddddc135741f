"""Checkpoints in the layouts that no stored run has, and runs that meet a correction when they resume."""

import math
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import cv2
import numpy as np
import pytest
import torch

import structlearn
from structlearn import analysis
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import resolve_run_config
from structlearn.hpc.config.loading import config_to_dict, resolve_config
from structlearn.hpc.data import dataset_builder, image_dataset
from structlearn.hpc.data.tables import csv_parquet_reader
from structlearn.hpc.data.trees import tree_dataset
from structlearn.hpc.methods.pretrained import data_inheritance
from structlearn.hpc.run import train_run
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.state.run_state import RunState
from structlearn.hpc.trained.scored_splits import splits_to_score
from structlearn.hpc.trained.trained_model import TrainedModel
from structlearn.migrations.checkpoint import StoredRun, upgrade_shared_state
from structlearn.migrations.gossip_state import upgrade_masses
from structlearn.migrations.method_states import upgrade_norm_state
from structlearn.migrations.stream_bookmark import upgrade_pass_state

pytestmark = pytest.mark.cpu("the runs are compared bit for bit")

DATA = """
import os
import torch

def overlapping():
    x = torch.randn(120, 4, generator=torch.Generator().manual_seed(int(os.environ.get("DRAW", 0))))
    y = (x[:, 0] > 0).long()
    return {"train": (x[:100], y[:100]), "valid": (x[100:110], y[100:110]), "test": (x[90:100], y[90:100])}

def with_ids():
    return [{"x": torch.tensor([float(row % 3)]), "labels": [3, 17, 40][row % 3]} for row in range(90)]

class Misses:
    def __call__(self, outputs, targets):
        return (outputs.argmax(-1) != targets).float().mean()
"""
RUN = {"run_dir": "run", "epochs": 1, "optimizer": {"name": "sgd"}, "compute": {"device": "cpu"}}


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("stored_data.py").write_text(DATA, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)


@contextmanager
def earlier_release():
    """Let runs write their checkpoints and samples.npz without what today's have gained."""
    checkpoint_state, write_npz = RunState.checkpoint_state, data_inheritance._write_npz

    def old_state(self, components):
        shared, per_rank = checkpoint_state(self, components)
        del shared["corrections"], shared["samples_may_differ"]
        return shared, per_rank

    def write_old_npz(path, arrays):
        write_npz(path, {name: value for name, value in arrays.items() if name != "identity"})

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RunState, "checkpoint_state", old_state)
        patch.setattr(data_inheritance, "_write_npz", write_old_npz)
        yield patch


def train(**keys):
    """Train in this process, and return the last row of the record."""
    train_run(resolve_run_config(RUN | keys), SingleProcess(), SimpleNamespace(requested=False), progress="plain")
    return analysis.load("run").epochs.iloc[-1]


def recorded_corrections():
    changes = analysis.load("run").changes
    return changes[changes.key == "structlearn"].after.tolist()


def upgraded(keys, **stored):
    shared = {
        "place": {"epoch": 3, "step": 30, "ended_by": ""},
        "epoch_steps": 20,
        "answer": None,
        "pruning": {},
        "data": {"name": "digits", "task": "sequence", "outputs": 100},
        "record": {"epochs": {"epoch": np.arange(1, 3), "step": np.array([5, 10]), "train_loss": np.ones(2)}},
    }
    shared["record"]["epochs"]["valid_loss"] = np.ones(2)
    config = config_to_dict(resolve_config(keys))
    return upgrade_shared_state(shared | stored, lambda: StoredRun(config, {}, False, 2, {"hardware": "A100"}))


def test_the_state_of_the_first_release_gets_what_it_lacks():
    shared = upgraded({"seed": 7, "epochs": 3}, pruning={"best": {"epoch": 2}, "plan": {"a": [0]}})
    assert (shared["answer"], shared["answer_plan"], shared["order"]) == ({"epoch": 2}, {"a": [0]}, [3, 0])
    assert shared["data"]["split"] == {"seed": 7, "data_seed": 7, "inherited": False}
    assert shared["data"]["input_type"] == "int64"
    record = shared["record"]
    assert (record["changes"], record["devices"]) == ({}, {"names": ["A100"]})
    assert all(map(math.isnan, record["epochs"]["test_top5_accuracy"]))
    assert record["marks"]["epoch"].tolist() == [1, 2]


def test_the_position_in_the_order_follows_from_the_steps():
    shared = upgraded({"steps": 30, "accumulate": 3, "evaluation": {"every_steps": 10}})
    assert shared["order"] == [0, 30 * 2 * 3 * 32]


def test_the_parts_of_a_split_slice_share_its_push_sum_weight():
    assert upgrade_masses([10, 20], [0, 0, 1], 3) == [10, 10, 20]


def test_states_without_a_device_or_a_rule_for_factors_had_the_cpu_and_the_usual_ones():
    generator = torch.get_rng_state()
    assert upgrade_pass_state({"torch": generator})["torch"]["cpu"] is generator
    assert upgrade_norm_state({}) == {"is_balanced": False}


@pytest.mark.parametrize(
    ("keys", "word"),
    [
        ({"optimizer": {"name": "alrao"}}, "fan-in"),
        ({"pruning": {"name": "scalp"}}, "outputs"),
        ({"model": {"name": "mine:net"}, "exchange": {"name": "sync"}}, "SyncBatchNorm"),
        ({"regularizers": [{"name": "distill", "teacher": "first"}]}, "teacher"),
        ({"data": {"name": "images", "root": "a", "augment": {"cutmix": 1}}}, "CutMix"),
        ({"data": {"name": "mine:load"}}, "generators"),
        ({"data": {"name": "text", "root": "a"}, "model": {"name": "lstm"}, "accumulate": 2}, "accumulate"),
        ({"compute": {"compile": True}}, "compile"),
    ],
)
def test_a_run_meets_only_the_corrections_that_concern_it_and_that_it_lacked(keys, word):
    early, late, present = (set(upgraded(keys | {"defaults_version": each})["corrections"]) for each in (13, 15, 16))
    (text,) = early - late
    assert word in text
    of_auto = {each for each in late if "rates of auto" in each}
    assert len(of_auto) == ("optimizer" not in keys)
    assert bool(late - of_auto) == ("mine:" in str(keys))  # the others of set 16 concern custom code
    assert not present


def test_a_correction_is_said_and_recorded_once(capsys):
    keys = {"optimizer": {"name": "alrao"}, "defaults_version": 14}
    with earlier_release():
        finished = train(**keys)
    assert train(**keys)["test_loss"] == finished["test_loss"]
    assert recorded_corrections() == []
    for epochs in (2, 3):
        train(**keys, epochs=epochs)
    assert len(recorded_corrections()) == 1
    assert "".join(capsys.readouterr()).count("fan-in") == 1


def test_a_new_run_with_earlier_defaults_has_nothing_to_correct():
    for epochs in (1, 2):
        train(optimizer={"name": "alrao"}, defaults_version=14, epochs=epochs)
    assert recorded_corrections() == []


def test_a_run_that_has_trained_on_its_test_samples_keeps_its_scores_and_continues_without_them(monkeypatch):
    keys = {"data": {"name": "stored_data:overlapping", "batch_size": 10}, "defaults_version": 6}
    with earlier_release() as patch:
        patch.setattr(dataset_builder, "mark_shared_samples", lambda source, *_: source)
        finished = train(**keys)
    assert finished["step"] == 10
    assert train(**keys)["test_loss"] == finished["test_loss"]
    assert structlearn.evaluate("run")["test_loss"] == pytest.approx(finished["test_loss"])
    train(**keys, epochs=2)
    assert np.diff(analysis.load("run").epochs.samples).tolist() == [90]
    assert sum("reads these data otherwise" in text for text in recorded_corrections()) == 1
    monkeypatch.setenv("DRAW", "1")
    with pytest.raises(ConfigError, match="checksum differs"):
        train(**keys, epochs=3)


def test_changed_samples_are_refused_if_the_run_has_read_them_as_today(monkeypatch):
    keys = {"data": {"name": "stored_data:overlapping"}, "defaults_version": 7}
    with earlier_release():
        train(**keys)
    monkeypatch.setenv("DRAW", "1")
    with pytest.raises(ConfigError, match="checksum differs"):
        train(**keys, epochs=2)
    with pytest.raises(RunError, match="not those"):
        structlearn.evaluate("run")


def test_a_run_that_took_ids_for_class_numbers_keeps_its_outputs():
    keys = {"data": {"name": "stored_data:with_ids", "batch_size": 8}, "defaults_version": 6}
    with earlier_release() as patch:
        patch.setattr(tree_dataset, "number_classes", lambda *_, **__: None)
        finished = train(**keys)
    assert structlearn.evaluate("run")["test_loss"] == pytest.approx(finished["test_loss"])
    for epochs in (2, 3):
        train(**keys, epochs=epochs)
    assert structlearn.load("run")(torch.ones(1, 1)).shape == (1, 41)


TABLE = {"data": {"name": "tabular", "root": "t.csv"}, "defaults_version": 6}


def write_table(header, cells):
    rows = (f"{cells(row)},{'hi' if row > 50 else 'lo'}\n" for row in range(100))
    Path("t.csv").write_text(f"{header},y\n{''.join(rows)}", "utf-8")


def test_a_model_that_took_thousands_for_fractions_still_gets_fractions():
    write_table("a,b", lambda row: f'{1 + row / 50:.3f},"{row % 7},50 €"')
    with earlier_release() as patch:
        patch.setattr(csv_parquet_reader, "revise_decimal_mark", lambda _path, _dialect, _wanted, frame, _known: frame)
        last = train(**TABLE)
    for epochs in (2, 3):
        expected = structlearn.predict("run", np.array([[1 + row / 50, row % 7 + 0.5] for row in range(100)]))
        np.testing.assert_allclose(structlearn.predict("run", "t.csv")["probability"], expected["probability"])
        assert structlearn.evaluate("run")["test_loss"] == pytest.approx(last["test_loss"])
        last = train(**TABLE, epochs=epochs, answer="last")
    assert recorded_corrections() == []


@pytest.mark.parametrize(
    ("header", "factor", "cause"), [("b,a", 1, "another order"), ("a,b", 1000, "another mean")], ids=["order", "scale"]
)
def test_other_samples_must_suit_the_model(header, factor, cause):
    write_table("a,b", lambda row: f"{row % 11},{row % 7}")
    with earlier_release():
        train(**TABLE)
    write_table(header, lambda row: f"{row % 11 * factor},{row % 7 + 0.01}")
    with pytest.raises(RunError, match=cause):
        structlearn.evaluate("run")
    with pytest.raises(ConfigError, match=cause):
        train(**TABLE, epochs=2)


def test_a_model_that_has_seen_the_upper_byte_of_deep_images_still_gets_that_scale():
    values = np.linspace(0, 4000, 64).reshape(8, 8).astype(np.uint16)
    for number in range(16):
        path = Path("images", "test" if number < 4 else "train", "ab"[number % 2], f"{number}.png")
        path.parent.mkdir(parents=True, exist_ok=True)
        cv2.imwrite(str(path), values + number)
    data = {"name": "images", "root": "images", "size": 8, "centre": 1.0, "batch_size": 4, "validation": 0.0}
    with earlier_release() as patch:
        patch.setattr(image_dataset, "measure_ranges", lambda _source: {})
        train(data=data, defaults_version=3)
    for epochs in (1, 2, 3):
        train(data=data, defaults_version=3, epochs=epochs, answer="last")
        model = TrainedModel(Path("run"))
        (test,) = splits_to_score(model)
        unlabelled, _ = image_dataset.read_unlabelled_images(Path("images/test"), model.config.data, model.about)
        for images in (test.samples, unlabelled):
            np.testing.assert_allclose(images.read_evenly_spaced(1)[0, 0], values >> 8, atol=1)
    assert structlearn.evaluate("run")["test_loss"] == pytest.approx(analysis.load("run").epochs.test_loss.iloc[-1])


def test_a_begun_run_keeps_the_recorded_direction_of_its_monitor():
    keys = {"metrics": ["stored_data:Misses"], "epochs": 2}
    finished = train(**keys, monitor={"name": "valid_misses", "mode": "min"})
    assert train(**keys | {"epochs": 3}, monitor="valid_misses")["step"] > finished["step"]
    with pytest.raises(ConfigError, match="lower or a higher"):
        train(**keys, monitor="valid_misses", run_dir="new")
