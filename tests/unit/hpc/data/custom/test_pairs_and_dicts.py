"""The same samples give the same task, encoding, refusals and weights, as (input, target) pairs and as dicts."""

import numpy as np
import pytest
import torch
from devices import DEVICE
from torch import nn

from structlearn import evaluate, predict
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.data import build_loader, load_dataset
from structlearn.hpc.run import train_run
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.export_model import load_exportable
from structlearn.hpc.trained.trained_model import TrainedModel
from structlearn.tasks.batch_tree import split_batch
from tests.support.with_sgd import resolve_with_sgd

N = 48
RNG = np.random.default_rng(0)
ROWS = RNG.normal(size=(N, 4)).astype(np.float32)
IMAGES = RNG.normal(size=(N, 2, 4, 5)).astype(np.float32)
TOKENS = RNG.integers(0, 9, (N, 6))
MASKS = RNG.integers(0, 3, (N, 4, 5))
FLAGS = RNG.integers(0, 2, (N, 3))
CLASSES = np.arange(N) % 3
PRICES = 30_000 + 37 * np.arange(N)
FORMS = ("pairs", "dicts")

KINDS = {
    "classes": (ROWS, CLASSES, "auto"),
    "unlabelled": (ROWS, np.array([0, 1, -100])[CLASSES], "auto"),
    "names": (ROWS, np.array(["dog", "cat", "eel"])[CLASSES], "auto"),
    "ids": (ROWS, np.array([3, 17, 1000])[CLASSES], "auto"),
    "gap": (ROWS, np.array([0, 1, 3])[CLASSES], "auto"),
    "prices": (ROWS, PRICES, "regression"),
    "floats": (ROWS, 500 + 20 * ROWS[:, 0], "auto"),
    "vectors": (ROWS, 500 + 20 * ROWS[:, :2], "auto"),
    "multilabel": (ROWS, FLAGS, "multilabel"),
    "masks": (IMAGES, MASKS, "auto"),
    "void": (IMAGES, np.array([0, 1, 255], np.uint8)[MASKS], "segmentation"),
    "tokens": (TOKENS, np.roll(TOKENS, 1, 1), "auto"),
    "tags": (TOKENS, np.where(TOKENS > 6, -100, TOKENS % 3), "auto"),
}
REFUSED = {
    "prices": (ROWS, PRICES, "auto", "may be classes or quantities; set data.task: classification, or regression"),
    "one class": (ROWS, CLASSES * 0, "auto", "are 0 for every sample"),
    "fractions": (ROWS, CLASSES / 2, "classification", "have 0.5, which is no class"),
    "text": (ROWS, KINDS["names"][1], "regression", "are text, but a regression needs numbers"),
    "nan": (ROWS, np.where(CLASSES, 0.5, np.nan), "auto", "finite float32 numbers are needed"),
    "flags": (ROWS, FLAGS, "auto", "set data.task: multilabel"),
    "counts": (ROWS, FLAGS * 2, "multilabel", "have 2 for the label"),
    "gray levels": (IMAGES, np.array([0, 128, 255])[MASKS], "segmentation", "look like gray levels"),
    "padding": (TOKENS, TOKENS - 1, "auto", "mark padding with -100"),
}


class Samples:
    def __init__(self, form, inputs, targets):
        self.form, self.inputs, self.wanted = form, inputs, targets

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        inputs, target = self.inputs[index], self.wanted[index]
        return (inputs, target) if self.form == "pairs" else {"x": inputs, "labels": target}


@pytest.fixture
def configure(user_module, tmp_path):
    """Return the configuration of a run on samples in one form, with a model that takes them."""
    user_module.pixels = lambda outputs: nn.Conv2d(2, outputs, 1)
    models = {
        ROWS.shape: {"name": "mlp", "widths": [8]},
        IMAGES.shape: {"name": "mine:pixels"},
        TOKENS.shape: {"name": "lstm", "hidden": 4, "embedding": 4},
    }

    def configure(form, inputs, targets, task, **keys):
        setattr(user_module, form, lambda: Samples(form, inputs, targets))
        data = {"name": f"mine:{form}", "task": task, "batch_size": 8}
        run = {"run_dir": str(tmp_path / form), "epochs": 1, "compute": {"device": DEVICE.type}}
        return resolve_with_sgd({**run, "data": data, "model": models[inputs.shape], **keys})

    return configure


def encoding_of(config):
    dataset = load_dataset(config.data, 0)
    loader = build_loader(dataset, config.data, DEVICE, seed=0, rank=0, world_size=1)
    targets = torch.cat([split_batch(batch)[1] for batch in loader.epoch_batches(0)])
    described = {key: dataset.metadata().get(key) for key in ("task", "labels", "targets", "mask_255", "split")}
    return described | {"values": targets.tolist(), "dtype": targets.dtype, "count": dataset.target_count}


def train(config):
    with StopRequest() as stop:
        assert train_run(config, SingleProcess(), stop, progress="none") == 0


@pytest.mark.parametrize("kind", KINDS)
def test_task_and_encoding_are_the_same(configure, kind):
    pairs, dicts = (encoding_of(configure(form, *KINDS[kind])) for form in FORMS)
    assert pairs == dicts


@pytest.mark.parametrize("kind", REFUSED)
def test_refusals_are_the_same(configure, kind):
    *samples, message = REFUSED[kind]
    for form in FORMS:
        with pytest.raises(ConfigError, match=message):
            load_dataset(configure(form, *samples).data, 0)


@pytest.mark.parametrize("kind", KINDS)
def test_trained_weights_are_the_same(configure, tmp_path, kind):
    for form in FORMS:
        train(configure(form, *KINDS[kind]))
    pairs, dicts = (TrainedModel(tmp_path / form).model.state_dict() for form in FORMS)
    torch.testing.assert_close(pairs, dicts, rtol=0, atol=0)


@pytest.mark.parametrize("kind", ["names", "gap", "prices"])
def test_predictions_scores_and_exports_are_the_same(configure, user_module, tmp_path, kind):
    inputs, targets, _ = KINDS[kind]
    found = []
    for form in FORMS:
        train(configure(form, *KINDS[kind]))
        user_module.other = lambda form=form: Samples(form, -inputs[2::3], targets[2::3])  # of one class
        new = inputs if form == "pairs" else list(Samples(form, inputs, targets))
        scores = [evaluate(tmp_path / form, data)["test_loss"] for data in (None, {"name": "mine:other"})]
        exported = load_exportable(tmp_path / form).model(torch.from_numpy(inputs).cpu()).tolist()
        # Both forms get the same batches, because the rounding of some CPUs depends on their size.
        batches = [predict(tmp_path / form, new[start : start + 8]) for start in range(0, N, 8)]
        found.append((predict(tmp_path / form), batches, scores, exported))
    np.testing.assert_equal(*found)


@pytest.mark.parametrize("kind", ["gap", "prices"])
@pytest.mark.parametrize(
    "keys", [{"defaults_version": 7}, {"model": {"name": "mine:pixels"}}, {"loss": {"name": "torch.nn:HuberLoss"}}]
)
def test_dicts_keep_their_targets_in_a_begun_run_and_for_a_loss_of_the_user(configure, kind, keys):
    found = encoding_of(configure("dicts", *KINDS[kind], **keys))
    assert set(found["values"]) <= set(KINDS[kind][1].tolist())


@pytest.mark.parametrize(("targets", "task"), [(PRICES * 1.0, "regression"), (FLAGS * 1.0, "multilabel")])
def test_whole_floats_need_a_task_in_pairs_and_follow_transformers_in_dicts(configure, targets, task):
    assert encoding_of(configure("dicts", ROWS, targets, "auto"))["task"] == task
    with pytest.raises(ConfigError, match=r"set data\.task"):
        encoding_of(configure("pairs", ROWS, targets, "auto"))
