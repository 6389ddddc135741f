"""The targets of a multi-label classification and of a segmentation, from arrays, map-style datasets and tables."""

import re
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from devices import DEVICE
from PIL import Image
from sklearn.metrics import log_loss

from structlearn.hpc.config.sections.data import CustomData, Tabular
from structlearn.hpc.data import DataSet, build_loader, load_dataset
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.reporting.learning_failure import detect_learning_failure
from structlearn.hpc.runtime.errors import ConfigError

N = 40
RNG = np.random.default_rng(0)
IMAGES = RNG.random((N, 3, 4, 5), np.float32)
MASKS = RNG.integers(0, 3, (N, 4, 5))
FLAGS = (RNG.random((N, 3)) < (0.2, 0.5, 0.9)).astype(np.int64)
VOID = RNG.random((N, 4, 5)) < 0.2

Loaded = Callable[..., DataSet]


class Pairs:
    def __init__(self, inputs: Any, targets: Any, convert: Callable[[Any], Any] = lambda each: each) -> None:
        self.inputs, self.wanted, self.convert = inputs, targets, convert

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, number: int) -> Any:
        return self.inputs[number], self.convert(self.wanted[number])


def training_targets(dataset: DataSet) -> torch.Tensor:
    loader = build_loader(dataset, CustomData(name="m:f", batch_size=4), DEVICE, seed=0, rank=0, world_size=1)
    return next(loader.indexed_batches([np.arange(len(dataset.train))]))[1]


def palette_image(mask: Any) -> Image.Image:
    image = Image.fromarray(mask.astype(np.uint8))
    image.putpalette(bytes(range(255, -1, -1)) * 3)
    return image


@pytest.mark.parametrize("form", [lambda *pair: pair, Pairs])
@pytest.mark.parametrize(
    ("given", "wanted", "note"),
    [
        (MASKS, MASKS, ""),
        (MASKS[:, None].astype(np.uint8), MASKS, ""),
        (torch.tensor(MASKS[..., None]).float(), MASKS, ""),
        (MASKS > 0, MASKS > 0, ""),
        (np.where(VOID, -100, MASKS).astype(np.int8), np.where(VOID, -100, MASKS), ""),
        (np.where(VOID, 255, MASKS), np.where(VOID, -100, MASKS), "3 classes; 255 is taken for the void label"),
        (VOID.astype(np.uint8) * 255, VOID, "2 classes; 255 is taken for the foreground"),
        (MASKS * 2, MASKS * 2, "2 of these, such as 1, are in no training mask"),
        (np.arange(N * 20).reshape(N, 4, 5) % 300, np.arange(N * 20).reshape(N, 4, 5) % 300, ""),
    ],
)
def test_masks_become_class_numbers(load_custom: Loaded, form: Any, given: Any, wanted: Any, note: str) -> None:
    before = np.asarray(given).copy()
    dataset = load_custom(form(IMAGES, given), task="segmentation", validation=0, test=0)
    assert (dataset.outputs, dataset.target_count) == (wanted.max() + 1, wanted.size)
    torch.testing.assert_close(training_targets(dataset), torch.tensor(wanted).long())
    assert [note in each for each in dataset.notes[:-1]] == [True] * bool(note)
    assert np.array_equal(np.asarray(given), before)


def test_pil_masks_and_volumes(load_custom: Loaded) -> None:
    images = load_custom(Pairs(IMAGES, MASKS, palette_image), task="segmentation", validation=0, test=0)
    assert training_targets(images).tolist() == MASKS.tolist()
    volumes = RNG.integers(0, 4, (N, 1, 3, 4, 5))
    for given in (volumes, volumes[:, 0]):
        dataset = load_custom((IMAGES[:, None], given), task="segmentation", validation=0, test=0)
        assert training_targets(dataset).tolist() == volumes[:, 0].tolist()


def test_masks_of_a_map_style_dataset_are_not_kept(load_custom: Loaded) -> None:
    alive: list[Any] = []
    most = []

    def read(mask: Any) -> Any:
        alive.append(weakref.ref(mask := mask.copy()))
        most.append(sum(each() is not None for each in alive))
        return mask

    load_custom(Pairs(np.tile(IMAGES, (5, 1, 1, 1)), np.tile(MASKS, (5, 1, 1)), read), task="segmentation")
    assert len(most) > 5 * N
    assert max(most) < 20


@pytest.mark.parametrize(
    ("task", "targets"),
    [("segmentation", np.where(VOID, 255, MASKS)), ("multilabel", np.where(VOID[:, 0, :3], -100, FLAGS))],
)
def test_the_baseline_is_the_best_constant(load_custom: Loaded, task: str, targets: Any) -> None:
    whole, lazy = (load_custom(each, task=task, test=0.5) for each in ((IMAGES, targets), Pairs(IMAGES, targets)))
    assert (lazy.metadata(), lazy.target_count) == (whole.metadata(), whole.target_count)
    held = whole.test.targets.numpy()
    groups = [column[column >= 0].astype(int) for column in (held.T if task == "multilabel" else [held])]
    total = sum(map(len, groups))
    shares = [np.bincount(each, minlength=2) / len(each) for each in groups]
    loss = sum(
        log_loss(y, [p] * len(y), normalize=False, labels=range(len(p))) for y, p in zip(groups, shares, strict=True)
    )
    right = sum(np.bincount(each).max() for each in groups)
    constant = whole.baseline_scores()["test"]
    assert constant == pytest.approx({"samples": total, "accuracy": right / total, "loss": loss / total})
    for gain, failure in ((0, "chance"), (0.1, "")):  # the model that learns still predicts the frequent class
        scores = {"test_loss": constant["loss"] - gain, "test_accuracy": constant["accuracy"]}
        assert detect_learning_failure({"constant": {"test": constant}}, scores, "epochs") == failure


def test_evaluated_masks_are_read_as_in_training(load_custom: Loaded, user_module: Any) -> None:
    trained = load_custom((IMAGES, np.where(VOID, 255, MASKS)), task="segmentation").metadata()
    user_module.load = lambda: (IMAGES, VOID * 255)
    config = CustomData(name="mine:load", validation=0, test=0)
    other = load_dataset(config, 0, PriorTraining.for_evaluation(trained))
    assert (other.outputs, training_targets(other).unique().tolist()) == (3, [-100, 0])


@pytest.mark.parametrize("form", [lambda *pair: pair, Pairs])
@pytest.mark.parametrize("given", [FLAGS, FLAGS > 0, FLAGS * 0.9, np.where(VOID[:, 0, :3], -100, FLAGS), FLAGS[:, 0]])
def test_multilabel_targets_are_floats_as_given(load_custom: Loaded, form: Any, given: Any) -> None:
    dataset = load_custom(form(IMAGES, given), task="multilabel", validation=0, test=0)
    wanted = torch.tensor(given).float().view(N, -1)
    assert (dataset.outputs, dataset.scaler, dataset.target_count) == (wanted.shape[1], None, wanted.numel())
    torch.testing.assert_close(training_targets(dataset), wanted)


def test_labels_are_named_by_columns_or_classes(load_custom: Loaded) -> None:
    named = Pairs(IMAGES, FLAGS)
    vars(named)["classes"] = list("abc")
    for given in (named, (IMAGES, pd.DataFrame(FLAGS, columns=list("abc")))):
        assert load_custom(given, task="multilabel").labels == ("a", "b", "c")


@pytest.mark.parametrize("form", [lambda *pair: pair, Pairs])
@pytest.mark.parametrize(
    ("task", "targets", "message"),
    [
        ("segmentation", MASKS - 1, "have -1, but classes are numbered from 0"),
        ("segmentation", MASKS / 255, "ToTensor divides by 255"),
        ("segmentation", MASKS * 30_000, "at most 9999"),
        ("segmentation", np.array([0, 128, 255])[MASKS], "values 0, 128 and 255, which look like gray levels"),
        ("segmentation", np.stack([MASKS] * 3, -1), "map colors to class numbers"),
        ("segmentation", FLAGS[:, 0], "set data.task: classification"),
        ("segmentation", MASKS * 0, "only the class 0"),
        ("multilabel", FLAGS * 2, "have 2 for the label"),
        ("multilabel", np.where(FLAGS, np.inf, 0), "mark a label that is unknown with -100"),
        ("multilabel", MASKS, "a row with 0 or 1 for each label"),
        ("multilabel", FLAGS * 0, "are all 0"),
        ("auto", MASKS * 50, "set data.task: segmentation"),
        ("auto", MASKS[:, None], "set data.task: segmentation"),
        ("auto", FLAGS, "set data.task: multilabel"),
    ],
)
def test_unsuitable_targets_are_refused(load_custom: Loaded, form: Any, task: str, targets: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        load_custom(form(IMAGES, targets), task=task)


def test_a_table_has_a_column_for_each_label(tmp_path: Path) -> None:
    path = tmp_path / "rows.csv"
    first = np.where(VOID[:, 0, 0], -100, FLAGS[:, 0])
    columns = {"a": first, "x": IMAGES[:, 0, 0, 0], "b": FLAGS[:, 1] > 0, "c": np.array(["no", "yes"])[FLAGS[:, 2]]}
    pd.DataFrame(columns).to_csv(path, index=False)
    keys: dict[str, Any] = {"root": str(path), "task": "multilabel", "validation": 0, "test": 0}
    dataset = load_dataset(Tabular(target=("a", "b", "c"), **keys), 0)
    assert (dataset.labels, dataset.input_shape, dataset.scaler) == (("a", "b", "c"), (1,), None)
    torch.testing.assert_close(dataset.train.targets, torch.tensor(np.c_[first, FLAGS[:, 1:]]).float())
    assert "predicts 3 labels (a, b, c)" in dataset.notes[0]
    with pytest.raises(ConfigError, match="needs the names of the label columns"):
        load_dataset(Tabular(**keys), 0)
    pd.DataFrame(columns | {"a": first * 7}).to_csv(path, index=False)
    with pytest.raises(ConfigError, match="for the label 'a'"):
        load_dataset(Tabular(target=("a", "b"), **keys), 0)
