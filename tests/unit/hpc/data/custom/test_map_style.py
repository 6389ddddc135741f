"""A user's map-style datasets, read by threads."""

import random
import re
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from devices import DEVICE
from torch.utils.data import Subset, TensorDataset

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import DataSet, build_loader
from structlearn.hpc.data.dataset import TensorSamples
from structlearn.hpc.runtime.errors import RunError

pytestmark = pytest.mark.device_ci

N = 60
IMAGES = torch.arange(N * 2 * 3 * 4).view(N, 2, 3, 4) % 256
CLASSES = np.arange(N) % 3

Loaded = Callable[..., DataSet]


class Samples:
    """Whatever a function gives for a number."""

    def __init__(self, one: Callable[[int], Any], length: int = N, **more: Any) -> None:
        self.one, self.length, self.read = one, length, set[int]()
        vars(self).update(more)

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, number: int) -> Any:
        self.read.add(number)
        return self.one(number)


def plain(number: int) -> Any:
    return IMAGES[number].byte(), int(CLASSES[number])


def batches(dataset: DataSet, epoch: int = 0, **keys: Any) -> list[tuple[torch.Tensor, torch.Tensor]]:
    config = CustomData(name="mine:load", batch_size=8, **keys)
    return list(build_loader(dataset, config, DEVICE, seed=0, rank=0, world_size=1).epoch_batches(epoch))


def test_an_object_gives_the_batches_that_arrays_give(load_custom: Loaded) -> None:
    for keys in ({}, {"normalize": "channel"}, {"train_size": 20, "validation": 0.2, "test": 0.3}):
        lazy, whole = load_custom(Samples(plain), **keys), load_custom((IMAGES.byte(), CLASSES), **keys)
        assert not isinstance(lazy.train, TensorSamples)
        assert lazy.metadata() == whole.metadata()
        assert [len(part) for part in lazy.parts().values()] == [len(part) for part in whole.parts().values()]
        for (x, y), (u, v) in zip(batches(lazy), batches(whole), strict=True):
            torch.testing.assert_close(x, u)
            assert torch.equal(y, v)


@pytest.mark.parametrize(
    ("one", "task", "shape", "outputs"),
    [
        (lambda i: (np.full(3, i), "ab"[i % 2]), "classification", (3,), 2),
        (lambda i: [np.float64(i), torch.tensor(i / 7)], "regression", (1,), 1),
        (lambda i: ([i / 2, 1.0], (i / 7, 2)), "regression", (2,), 2),
        (lambda i: (np.arange(i, i + 5) % 9, np.arange(i + 1, i + 6) % 9), "sequence", (5,), 9),
    ],
)
def test_tasks_and_types(load_custom: Loaded, one: Any, task: str, shape: Any, outputs: int) -> None:
    made = load_custom(Samples(one))
    assert (made.task, made.input_shape, made.outputs) == (task, shape, outputs)
    x, y = batches(made)[0]
    assert x.shape == (8, *shape)
    assert x.dtype == getattr(torch, made.input_type)
    assert y.dtype == (torch.float32 if task == "regression" else torch.int64)
    assert y.shape == {"classification": (8,), "regression": (8, outputs), "sequence": (8, 5)}[task]
    assert made.target_count == len(made.train) * (5 if task == "sequence" else 1)


def test_targets_that_are_known_are_not_read(load_custom: Loaded, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("structlearn.hpc.data.trees.pair_samples.MAX_HASHED_SAMPLES", N)  # or they are read for copies
    monkeypatch.setattr("structlearn.hpc.data.split_overlap.MAX_SEARCHED_SAMPLES", N)
    told = Samples(plain, targets=CLASSES.tolist(), classes=["cat", "dog", "bird"])
    made = load_custom({"train": told, "test": Subset(told, range(5, 30))})  # type: ignore[arg-type]
    assert made.labels == ("cat", "dog", "bird")
    assert made.test.strata.tolist() == CLASSES[5:30].tolist()  # type: ignore[union-attr]
    many = Samples(lambda number: plain(number % N), 10 * N, targets=np.tile(CLASSES, 10).tolist())
    load_custom({"train": many, "test": Subset(many, range(5, 50))})  # type: ignore[arg-type]
    assert len(many.read) < len(many) / 8 + 64  # 32 test samples are read twice, to see an augmentation
    untrue = Samples(plain, targets=(CLASSES + 1).tolist())
    assert load_custom(untrue).train.strata is not None  # type: ignore[union-attr]
    assert len(untrue.read) == N, "the object changes its targets: they are read"


def test_samples_by_index_are_not_kept_on_a_device(load_custom: Loaded) -> None:
    with pytest.raises(RunError, match=r"data\.placement: device is for data in memory"):
        batches(load_custom(Samples(plain)), placement="device")


def test_tokens_count_that_are_inputs_alone(load_custom: Loaded) -> None:
    tags = np.repeat(CLASSES[:, None], 4, 1)
    made = load_custom(Samples(lambda i: (np.arange(i, i + 4), tags[i]), targets=tags))
    assert (made.task, made.outputs) == ("sequence", N + 3)


def test_tensors_and_lists_of_samples(load_custom: Loaded) -> None:
    assert isinstance(load_custom(TensorDataset(IMAGES.float(), torch.from_numpy(CLASSES))).train, TensorSamples)
    assert load_custom([plain(number) for number in range(N)]).outputs == 3


def test_images_of_pil(load_custom: Loaded) -> None:
    image = pytest.importorskip("PIL.Image")
    for mode, channels in (("RGB", 3), ("L", 1), ("P", 3)):
        made = load_custom(Samples(lambda i, mode=mode: (image.new(mode, (5, 4), i), i % 2)))
        assert made.input_shape == (channels, 4, 5)
        assert made.std == 255


def drawing(number: int) -> Any:
    x = torch.rand(4) + torch.randn_like(torch.ones(4)) + torch.empty(4).uniform_() + random.random()
    x += torch.distributions.Beta(0.2, 0.2).sample()
    return x + torch.from_numpy(np.random.rand(4)), number % 2  # noqa: NPY002


def test_what_an_object_draws_follows_from_seed_epoch_and_sample(load_custom: Loaded) -> None:
    made = load_custom(Samples(drawing))
    torch.manual_seed(3)
    before = torch.get_rng_state()
    one, again, other = batches(made), batches(made), batches(made, epoch=1)
    assert torch.equal(torch.get_rng_state(), before), "the generator of dropout is left alone"
    assert all(torch.equal(x, u) for (x, _), (u, _) in zip(one, again, strict=True))
    seen = [{tuple(row) for x, _ in epoch for row in x.tolist()} for epoch in (one, other)]
    assert not seen[0] & seen[1]
    assert len(seen[0]) == 8 * len(one)
    assert made.fingerprint() == load_custom(Samples(drawing)).fingerprint()


def test_torchs_numbers_repeat_with_several_threads(load_custom: Loaded) -> None:
    samples = Samples(lambda number: (torch.rand(3), number % 2))
    made, threaded = load_custom(samples), load_custom(samples, threads=4)
    for (x, _), (u, _) in zip(batches(made), batches(threaded, threads=4), strict=True):
        assert torch.equal(x, u)


def broken(number: int) -> Any:
    return (IMAGES[number] / (number - 17) if number != 17 else 1 / 0), number % 2


@pytest.mark.parametrize(
    ("made", "message"),
    [
        (
            Samples(broken),
            "sample 17 of 'train' cannot be read: ZeroDivisionError: division by zero (test_map_style.py, line",
        ),
        (Samples(lambda i: i), "sample 0 of 'train' is of type int; return an input and its target"),
        (Samples(lambda i: (np.nan, i % 2)), "sample 0 of 'train': its inputs have nan"),
        (Samples(plain, 0), "returned no samples for 'train'"),
        (Samples(lambda i: (float(i), float(i))), "which may be classes or quantities"),
        ({"train": Samples(plain), "test": (IMAGES, CLASSES)}, "samples of int64 (2, 3, 4) for 'test', but uint8"),
        (
            (Samples(plain), Samples(plain)),
            "returned tuple of 2 for 'train'; return (inputs, targets), an object with a",
        ),
        ((number for number in range(3)), "returned generator for 'train'"),
        (
            {"train": Samples(plain), "test": Samples(lambda i: (IMAGES[i, 0].byte(), i % 2))},
            "returned samples of uint8 (3, 4) for 'test', but uint8 (2, 3, 4) for 'train'",
        ),
    ],
)
def test_what_cannot_be_used(load_custom: Loaded, made: Any, message: str) -> None:
    with pytest.raises(RunError, match=re.escape(message)):
        load_custom(made)


def test_samples_of_two_sizes_in_a_batch_are_named(load_custom: Loaded) -> None:
    made = load_custom(Samples(lambda i: (torch.ones(3 + (i == 30)), i / 7)), validation=0.0, test=0.0)
    with pytest.raises(RunError, match=r"sample \d+ has inputs float32 \((3|4),\), but sample \d+ has .* in one batch"):
        batches(made)
    late = load_custom(
        Samples(lambda i: (torch.arange(i, i + 4), torch.arange(4) + (i == 3))), task="sequence", test=0.0
    )
    late.train.dataset.one = lambda _: (torch.arange(4), torch.arange(4) + 99)  # type: ignore[union-attr]
    with pytest.raises(RunError, match="its targets have 102, but before the run the largest was 62"):
        batches(late)
