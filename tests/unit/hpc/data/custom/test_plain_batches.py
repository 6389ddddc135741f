"""Without ``convert_inputs`` and ``convert_targets``, a run's batches are those of torch's ``default_collate``."""

from collections import UserDict
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence, pack_sequence, pad_packed_sequence
from torch.utils.data import default_collate

import structlearn
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import ReadLimits, build_loader, load_dataset
from structlearn.hpc.data.dataset import TensorSamples
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.object_names import DATA_NAME, using_objects
from structlearn.tasks.batch_tree import count_samples, map_tensors
from structlearn.tasks.model_call import ModelCall
from structlearn.tasks.stored_batch import from_stored, to_stored

N = 12
X = torch.rand(N, 3, generator=torch.Generator().manual_seed(0))
CLASSES = torch.arange(N) % 3
PLAIN = {"convert_inputs": False, "convert_targets": False}


class Point(NamedTuple):
    position: Tensor
    mass: int


@dataclass(frozen=True)
class Sentences:
    words: PackedSequence
    labels: Tensor


def read(samples: Any, limits: ReadLimits | None = None, **keys: Any) -> tuple[Any, Any]:
    """Return the dataset of some samples, and their batch."""
    config = CustomData(name=DATA_NAME, batch_size=N, validation=0, overlap="allow", **keys)
    with using_objects({DATA_NAME: lambda: {"train": samples, "test": samples}}):
        dataset = load_dataset(config, 0, limits=limits or ReadLimits(sizes_model=False))
    loader = build_loader(dataset, config, torch.device("cpu"), seed=0, rank=0, world_size=1)
    (batch,) = loader.indexed_batches([np.arange(N)])
    assert_same(next(loader.evaluation_batches("test")), batch)
    return dataset, batch


def assert_same(found: Any, expected: Any) -> None:
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("as_arrays", [True, False])
@pytest.mark.parametrize(
    ("inputs", "targets", "task"),
    [
        ((255 * X).byte(), CLASSES.int() + 5, "classification"),
        (X > 0.5, CLASSES[:, None] - 1, "classification"),
        ((9 * X).int(), X[:, 0], "regression"),
        (X.half(), (X[:, 0] > 0.5).float(), "multilabel"),
        (X[:, 0], (X > 0.5).long(), "multilabel"),
        (X.where(X < 0.9, torch.nan), X.where(X > 0.2, torch.nan), "custom"),
        (X, CLASSES % 2 * 2 - 1, "custom"),
        (X.view(N, 1, 1, 3), torch.where(X > 0.8, 255, (3 * X).long()).view(N, 1, 3).byte(), "segmentation"),
    ],
)
def test_pairs_stay_as_they_are(inputs: Tensor, targets: Tensor, task: str, as_arrays: bool) -> None:
    dataset, batch = read((inputs, targets) if as_arrays else list(zip(inputs, targets, strict=True)), **PLAIN)
    assert_same(batch, (inputs, targets))
    assert dataset.task == task
    assert isinstance(dataset.train, TensorSamples) == as_arrays
    assert dataset.example.dtype == inputs.dtype
    assert (dataset.train.strata is not None) == (task == "classification")
    assert dataset.metadata()["std"] == 1


def test_containers_are_those_of_torch() -> None:
    samples = [(Point(x, i), (i, True), [x, x], {"a": x, "b": (i, i)}) for i, x in enumerate(X)]
    batch, expected = read(samples, **PLAIN)[1], default_collate(samples)
    assert_same(batch, expected)
    assert list(map(type, batch)) == list(map(type, expected))


@pytest.mark.parametrize("convert_targets", [True, False])
@pytest.mark.parametrize("form", ["frames", "pairs", "dicts"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_float64_takes_the_type_of_the_model(dtype: torch.dtype, form: str, convert_targets: bool) -> None:
    x = X.double().numpy() / 3
    samples = {
        "frames": (pd.DataFrame(x, columns=list("abc")), x),
        "pairs": list(zip(x, x, strict=True)),
        "dicts": [{"x": row, "labels": row} for row in x],
    }[form]
    limits = ReadLimits(keeps_float64=dtype == torch.float64)
    batch = read(samples, limits, convert_inputs=False, convert_targets=convert_targets)[1]
    assert_same(list(batch.values() if form == "dicts" else batch)[:2], [torch.tensor(x).to(dtype)] * 2)


@pytest.mark.parametrize("samples", [(X, CLASSES.int() + 1), list(zip(X, CLASSES.int() + 1, strict=True))])
def test_built_in_loss_keeps_the_classes_of_a_model_with_its_own_outputs(samples: Any) -> None:
    assert_same(read(samples, convert_inputs=False)[1][1], CLASSES + 1)
    assert_same(read(samples, convert_inputs=False, encode_targets=True)[1][1], CLASSES)
    assert_same(read(samples, ReadLimits(), convert_inputs=False)[1][1], CLASSES)
    with pytest.raises(ConfigError, match=r"data\.encode_targets"):
        read((X, CLASSES - 1), convert_inputs=False)


def test_built_in_model_gets_converted_inputs_beside_plain_targets() -> None:
    pixels, targets = (255 * X).byte(), X[:, 0].where(X[:, 0] > 0.2, torch.nan)
    for samples in ((pixels, targets), list(zip(pixels, targets, strict=True))):
        assert_same(read(samples, ReadLimits(), convert_targets=False)[1], (pixels / 255, targets))


def test_model_gets_its_labels_as_collated() -> None:
    masks = torch.where(X > 0.8, 255, (3 * X).long()).view(N, 1, 3)
    batch = read([{"x": x, "labels": mask} for x, mask in zip(X, masks, strict=True)], convert_inputs=False)[1]
    assert_same(ModelCall("labels").arguments(batch)[1], {"x": X, "labels": masks})
    assert_same(ModelCall("labels").targets(batch), masks.where(masks != 255, -100))


def test_containers_survive_a_move_and_have_stand_ins() -> None:
    batch = (Sentences(pack_sequence([X, X[:2]]), CLASSES[:2]), UserDict(x=X), Point(X, 1))
    moved = map_tensors(lambda tensor: tensor.to("meta"), batch)
    assert list(map(type, moved)) == list(map(type, batch))
    assert moved[0].words.data.is_meta
    assert moved[1]["x"].is_meta
    assert batch[1]["x"] is X
    assert count_samples((batch[0].words, CLASSES[:2])) == 2
    sentences, _, point = from_stored(to_stored(batch))
    assert isinstance(sentences.words, PackedSequence)
    assert point.position is X


class Reader(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.recurrent = nn.GRU(3, 3)

    def forward(self, batch: Any) -> Tensor:
        return pad_packed_sequence(self.recurrent(getattr(batch, "words", batch))[0])[0][0]


def pack(samples: list[Any]) -> tuple[PackedSequence, Tensor]:
    words, labels = zip(*samples, strict=True)
    return pack_sequence(list(words), enforce_sorted=False), torch.tensor(labels)


@pytest.mark.parametrize("collate", [pack, lambda samples: Sentences(*pack(samples))])
def test_collated_objects_train_evaluate_and_predict(collate: Any, tmp_path: Any) -> None:
    samples = [(X[: 1 + i] + i, i % 3) for i in range(N)]
    data = {"name": {"train": samples[4:], "test": samples[:4]}, "collate": collate, "batch_size": 4, "validation": 0}
    summary = structlearn.train(model=Reader(), data=data, epochs=1, optimizer="sgd", run_dir=tmp_path, progress="none")
    words, labels = pack(samples[:4])
    outputs = structlearn.load(tmp_path)(words).detach()
    assert summary["test_loss"] == pytest.approx(nn.functional.cross_entropy(outputs, labels).item())
    assert structlearn.evaluate(tmp_path)["test_loss"] == pytest.approx(summary["test_loss"])
    found = structlearn.predict(tmp_path, samples[:4], probabilities=True)["probabilities"]
    torch.testing.assert_close(torch.tensor(found), outputs.softmax(1))


class Pixels(nn.Linear):
    def forward(self, input: Tensor) -> Tensor:  # noqa: A002
        assert input.dtype == torch.uint8
        return super().forward(input / 255)


@pytest.mark.parametrize("loss", [None, nn.CrossEntropyLoss()])
@pytest.mark.parametrize("is_float64", [False, True])
def test_finished_run_feeds_the_model_as_training_did(is_float64: bool, loss: Any, tmp_path: Any) -> None:
    model, inputs = (nn.Linear(3, 4).double(), X.double() / 3) if is_float64 else (Pixels(3, 4), (255 * X).byte())
    data = {"name": list(zip(inputs, CLASSES + 1, strict=True)), "batch_size": 4}
    structlearn.train(model=model, data=data, loss=loss, epochs=1, optimizer="sgd", run_dir=tmp_path, progress="none")
    outputs = structlearn.load(tmp_path)(inputs).detach()
    found = structlearn.predict(tmp_path, inputs.double().numpy(), probabilities=True)["probabilities"]
    torch.testing.assert_close(torch.tensor(found), outputs.softmax(1), rtol=1e-12 if is_float64 else 1e-5, atol=0)
    expected = nn.functional.cross_entropy(outputs, CLASSES + 1).item()
    for other in ((inputs.flip(0), CLASSES.flip(0) + 1), data["name"][::-1]):
        scores = structlearn.evaluate(tmp_path, data={"name": other, "overlap": "allow"})
        assert scores["test_loss"] == pytest.approx(expected)
