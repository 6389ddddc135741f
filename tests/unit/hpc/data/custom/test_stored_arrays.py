"""Arrays that stay in their files give what the same arrays give in memory."""

import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest
import torch

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data.reading import lazy_rows
from structlearn.hpc.runtime.errors import ConfigError
from tests.support.same_data import assert_same_data

RNG = np.random.default_rng(0)
ROWS, CLASSES = RNG.normal(3, size=(90, 6)), np.arange(90) % 3
IMAGES, TOKENS = RNG.integers(256, size=(90, 2, 4, 4), dtype=np.uint8), RNG.integers(500, size=(90, 7), dtype=np.int32)
CASES = {
    "rows": (ROWS, CLASSES, {"normalize": "channel"}),
    "images": (IMAGES, CLASSES, {"normalize": "channel", "train_size": 40, "validation": 0.0}),
    "regression": (ROWS.reshape(90, 2, 3), ROWS * [1, 2, 3, 4, 5, 0] + 0.1, {"standardize_targets": True}),
    "tokens": (TOKENS, np.where(TOKENS < 50, -100, TOKENS // 2), {}),
    "masks": (IMAGES, IMAGES[:, 0] % 2 * 255, {}),
    "labels": (ROWS, ROWS > 3, {"task": "multilabel", "placement": "device"}),
}


@pytest.fixture(params=["npy", "hdf5", pytest.param("tensor", marks=pytest.mark.cpu)])
def store(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Write an array to a file, and open it."""
    monkeypatch.setattr(lazy_rows, "MAX_HELD_BYTES", 0)
    monkeypatch.setattr(lazy_rows, "BLOCK_VALUES", 100)

    def write(name: str, values: Any) -> Any:
        if request.param == "hdf5":
            return file.create_dataset(name, data=values)
        np.save(tmp_path / name, values)
        if request.param == "npy":
            return np.load(tmp_path / f"{name}.npy", mmap_mode="r")
        return torch.from_numpy(np.load(tmp_path / f"{name}.npy", mmap_mode="c"))

    with h5py.File(tmp_path / "all.h5", "w") as file:
        yield write


@pytest.mark.parametrize("case", CASES)
def test_pairs_are_those_of_arrays_in_memory(load_custom: Any, store: Any, case: str) -> None:
    inputs, targets, keys = CASES[case]
    held, stored = (
        load_custom((inputs, targets), **keys),
        load_custom((store("x", inputs), store("y", targets)), **keys),
    )
    assert not held.train.is_lazy
    assert isinstance(stored.train.inputs, lazy_rows.LazyRows)
    assert isinstance(stored.train.targets, lazy_rows.LazyRows) == (targets.ndim > 1)
    assert_same_data(held, stored, CustomData(name="mine:load", batch_size=4, **keys))


def test_columns_are_those_of_arrays_in_memory(load_custom: Any, store: Any) -> None:
    columns = {"x": ROWS, "ids": TOKENS, "labels": CLASSES}
    stored = load_custom({name: store(name, values) for name, values in columns.items()})
    assert_same_data(load_custom(columns), stored, CustomData(name="mine:load", batch_size=4))


@pytest.mark.parametrize("store", ["npy"], indirect=True)
def test_a_split_takes_few_bytes_a_sample(load_custom: Any, store: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lazy_rows, "BLOCK_VALUES", 1 << 16)
    load_custom((ROWS, CLASSES))  # for its imports
    samples = 1_000_000
    pair = store("x", np.zeros((samples, 2), np.uint8)), np.arange(samples) % 10
    tracemalloc.start()  # it sees numpy's memory
    try:
        load_custom(pair)
        assert tracemalloc.get_traced_memory()[1] < 26 * samples
    finally:
        tracemalloc.stop()


def test_a_missing_value_is_found_before_training(load_custom: Any, store: Any) -> None:
    rows = ROWS.copy()
    rows[71, 2] = np.nan
    with pytest.raises(ConfigError, match=r"inputs of 'train' in sample 71 have nan at \[2\]"):
        load_custom((store("x", rows), CLASSES)).fingerprint()


@pytest.mark.parametrize("store", ["hdf5"], indirect=True)
def test_large_chunks_get_a_note(load_custom: Any, store: Any) -> None:
    packed = store("x", ROWS).file.create_dataset("packed", data=ROWS, chunks=(45, 2), compression="gzip")
    assert "stored in chunks of 45 rows" in load_custom((packed, CLASSES)).notes[0]
