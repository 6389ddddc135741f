"""Reads from slow storage overlap, for each kind of data that stays in its files, and change no batch."""

import os
import sys
import threading
import time
from itertools import islice

import cv2
import h5py
import numpy as np
import pytest
import torch

from benchmarks.training import token_reads
from structlearn.hpc.config.sections.data import TextFiles, TokenFiles
from structlearn.hpc.config.sections.data_images import CustomImages
from structlearn.hpc.data import build_loader, load_dataset
from structlearn.hpc.data.custom.stored_arrays import convert_rows
from structlearn.hpc.data.loading import batch_groups
from structlearn.hpc.data.published import token_ids
from structlearn.hpc.data.reading import lazy_rows, overlapped_reads
from structlearn.hpc.data.reading.overlapped_reads import HELPER_THREADS, map_overlapped
from structlearn.hpc.data.trees.columns import Columns
from structlearn.hpc.images.image_folder import ImageFolder
from structlearn.hpc.runtime.errors import ReadTimeoutError, RunError

CPU = torch.device("cpu")
ALONE = 16
"""Two slow reads call the helpers, but those during which the thread has lost its core do not count."""
IDS = np.arange(60_000, dtype="<u2")
"""Each id is its own position."""


class SlowReads:
    """Delays a function. After some calls, none returns before `together` of them have been under way at once."""

    def __init__(self, read, together=2):
        self.read, self.together, self.calls = read, together, []
        self.has_overlapped, self._under_way = threading.Event(), set()

    def __call__(self, *arguments):
        self.calls.append(arguments)
        self._under_way.add(threading.get_ident())
        if len(self._under_way) >= self.together:
            self.has_overlapped.set()
        time.sleep(0.003)
        if len(self.calls) > ALONE and not self.has_overlapped.wait(10):
            raise AssertionError("the reads wait for each other")
        self._under_way.discard(threading.get_ident())
        return self.read(*arguments)


def slow_down(monkeypatch, owner, name, together=2):
    slow = SlowReads(getattr(owner, name), together)
    monkeypatch.setattr(owner, name, lambda *arguments: slow(*arguments))  # noqa: PLW0108 - it may become a method
    return slow


@pytest.fixture(autouse=True)
def nothing_is_held(monkeypatch):
    monkeypatch.setattr(lazy_rows, "MAX_HELD_BYTES", 0)
    monkeypatch.setattr(token_ids, "MAX_SMALL_TOKENS", 1000)


@pytest.fixture
def tokens(tmp_path):
    for number, ids in enumerate(np.split(IDS, [20_001, 20_004])):
        ids.tofile(tmp_path / f"train_{number}.bin")
    IDS[:3000].tofile(tmp_path / "val.bin")
    common = {"root": str(tmp_path), "length": 7, "vocab_size": len(IDS), "batch_size": 4, "overlap": "allow"}
    return lambda **keys: TokenFiles(**common | keys)


def loader_of(config, rank=0, world_size=1, **options):
    return build_loader(load_dataset(config, 0), config, CPU, seed=0, rank=rank, world_size=world_size, **options)


def as_lists(batches):
    return [[part.tolist() for part in batch] for batch in batches]


def test_quick_reads_stay_in_the_callers_thread(monkeypatch):
    monkeypatch.setattr(overlapped_reads, "MAX_MEAN_WAIT_S", 60)
    assert set(map_overlapped(lambda _: threading.get_ident(), range(100))) == {threading.get_ident()}


def test_slow_reads_come_in_order_from_a_limited_number_of_threads():
    slow = SlowReads(lambda item: (item, threading.get_ident()), together=HELPER_THREADS)
    items, threads = zip(*map_overlapped(slow, range(100)), strict=True)
    assert (list(items), len(slow.calls)) == (list(range(100)), 100)
    assert HELPER_THREADS <= len(set(threads)) <= HELPER_THREADS + 1


def test_the_first_of_several_errors_is_raised_and_ends_the_reading(monkeypatch):
    monkeypatch.setattr(overlapped_reads, "SLOW_SLICES", 0)
    slow = SlowReads(dict.fromkeys(range(3)).__getitem__)
    with pytest.raises(KeyError, match=r"^3$"):
        map_overlapped(slow, range(10_000))
    assert len(slow.calls) < 1000


def test_each_window_is_read_once_and_those_of_small_batches_overlap(tokens, monkeypatch):
    loader = loader_of(tokens(batch_size=2))
    slow = slow_down(monkeypatch, os, "preadv", together=16)
    windows = 3 * np.arange(128).reshape(64, 2)
    for (inputs, targets), index in zip(loader.indexed_batches(list(windows)), windows, strict=True):
        assert inputs.tolist() == (targets - 1).tolist() == (7 * index[:, None] + np.arange(7)).tolist()
        assert inputs.untyped_storage().nbytes() == inputs.nbytes
    assert len(slow.calls) == len({(descriptor, offset) for descriptor, _, offset in slow.calls}) == 128


def test_an_evaluation_reads_many_batches_at_once(tokens, monkeypatch):
    loader, calls, preadv = loader_of(tokens()), [], os.preadv
    monkeypatch.setattr(os, "preadv", lambda *arguments: calls.append(arguments) or preadv(*arguments))
    targets = [targets for _, targets in loader.evaluation_batches("valid", batch_size=5)]
    assert torch.cat(targets).flatten().tolist() == list(range(1, 1 + 7 * 428))
    assert ([len(each) for each in targets], len(calls)) == ([5] * 85 + [3], 3)


@pytest.mark.parametrize("carry", [False, True])
def test_a_resumed_rank_on_slow_storage_gets_the_batches_that_are_read_one_by_one(tokens, monkeypatch, carry):
    loader = loader_of(tokens(carry=carry, train_size=600), rank=1, world_size=2).with_accumulation(3)
    with monkeypatch.context() as patch:
        patch.setattr(batch_groups, "GROUP_SAMPLES", 1)
        patch.setattr(overlapped_reads, "MAX_MEAN_WAIT_S", 60)
        expected = as_lists(islice(loader.training_batches(0), 120))
    slow_down(monkeypatch, os, "preadv")
    assert as_lists(islice(loader.training_batches(10), 90)) == expected[30:]


def test_the_error_of_a_helper_comes_with_its_batch(tokens, monkeypatch):
    loader, preadv = loader_of(tokens()), os.preadv

    def read(descriptor, buffers, offset):
        if offset == 2 * 7 * 3 * 9:
            raise OSError(5, "Input/output error")
        return preadv(descriptor, buffers, offset)

    monkeypatch.setattr(os, "preadv", SlowReads(read))
    batches = loader.indexed_batches(list(3 * np.arange(128).reshape(32, 4)))
    assert len(list(islice(batches, 2))) == 2
    with pytest.raises(RunError, match=r"train_0\.bin: cannot be read \(Input/output error\)"):
        next(batches)


def test_training_and_evaluations_share_one_reader_which_ends_with_the_loader(tokens, monkeypatch):
    monkeypatch.setattr(overlapped_reads, "MAX_MEAN_WAIT_S", 60)
    before, loader = set(threading.enumerate()), loader_of(tokens())
    training, evaluation = loader.training_batches(0), loader.evaluation_batches("valid")
    assert next(training)[0].shape[1] == next(evaluation)[0].shape[1] == 7
    assert len(set(threading.enumerate()) - before) == 1
    del training, evaluation, loader
    assert not set(threading.enumerate()) - before


def test_a_read_that_hangs_ends_at_the_deadline(tokens, monkeypatch):
    loader, is_released, preadv = loader_of(tokens(), deadline_s=0.05), threading.Event(), os.preadv
    monkeypatch.setattr(os, "preadv", lambda *arguments: is_released.wait(30) and preadv(*arguments))
    try:
        with pytest.raises(ReadTimeoutError, match=r"compute\.deadline_s"):
            loader.first_batch()
    finally:
        is_released.set()


def test_the_windows_of_a_large_text_overlap(tmp_path, monkeypatch):
    (tmp_path / "a.txt").write_text("".join(np.random.default_rng(0).choice([*"ab é春", "\r\n"], 20_000)), newline="")
    loader = loader_of(TextFiles(root=str(tmp_path / "a.txt"), length=9, batch_size=4))
    windows = list(3 * np.arange(64).reshape(16, 4))
    expected = as_lists(loader.indexed_batches(windows))
    slow = slow_down(monkeypatch, os, "pread", together=16)
    assert (as_lists(loader.indexed_batches(windows)), len(slow.calls)) == (expected, 64)


ROWS = np.arange(4000 * 6, dtype=np.float32).reshape(4000, 6)
SCATTERED = torch.tensor([3999, 7, 7, *range(100, 3000, 100), 0], device="cpu")


@pytest.mark.parametrize(
    "layout", [{}, {"chunks": (1, 6)}, {"chunks": (7, 4), "compression": "gzip"}], ids=["plain", "rows", "tiles"]
)
def test_the_rows_of_an_hdf5_dataset_overlap(tmp_path, monkeypatch, layout):
    with h5py.File(tmp_path / "rows.h5", "w") as file:
        file.create_dataset("x", data=ROWS, **layout)
    monkeypatch.setattr(overlapped_reads, "SLOW_SLICES", 0)  # HDF5's own reads cannot be delayed
    with h5py.File(tmp_path / "rows.h5") as file:
        rows = convert_rows(file["x"], lambda values, _: torch.from_numpy(values), "x")
        slow = slow_down(monkeypatch, os, "pread", together=16)
        assert rows.index_select(0, SCATTERED).tolist() == ROWS[SCATTERED].tolist()
    content = (tmp_path / "rows.h5").read_bytes()
    if "compression" not in layout:
        begun = {content[offset : offset + 24] for _, _, offset in slow.calls}
        assert begun == {ROWS[row].tobytes() for row in SCATTERED.tolist()}


@pytest.mark.parametrize("as_column", [np.asarray, torch.from_numpy, lambda values: values[:, 1:]])
def test_mapped_columns_are_read_by_the_helpers(tmp_path, monkeypatch, as_column):
    np.save(tmp_path / "rows.npy", ROWS)
    column = as_column(np.load(tmp_path / "rows.npy", mmap_mode="c"))
    columns = Columns({"x": column, "name": list(map(str, range(4000)))}, "data")
    monkeypatch.setattr(overlapped_reads, "SLOW_SLICES", 0)  # nor can page faults
    slow = slow_down(monkeypatch, overlapped_reads, "_read_with_helpers")
    samples = columns.read_samples(SCATTERED.numpy())
    assert [(each["x"].tolist(), each["name"]) for each in samples] == [
        (column[row].tolist(), str(row)) for row in SCATTERED.tolist()
    ]
    assert len(slow.calls) == 1


def test_the_images_of_one_thread_overlap(tmp_path, monkeypatch):
    for number in range(100):
        (tmp_path / str(number % 2)).mkdir(exist_ok=True)
        cv2.imwrite(str(tmp_path / str(number % 2) / f"{number}.png"), np.full((8, 8, 3), number, np.uint8))
    loader = loader_of(CustomImages(root=str(tmp_path), size=8, batch_size=64, threads=1))
    expected = as_lists([loader.first_batch()])
    slow = slow_down(monkeypatch, ImageFolder, "read", together=4)
    assert (as_lists([loader.first_batch()]), len(slow.calls)) == (expected, 64)


def test_the_benchmark_runs_at_a_tiny_size(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["token_reads", "--windows", "8", "--rounds", "1"])
    monkeypatch.setattr(token_reads, "SHARDS", 2)
    token_reads.main()
    assert capsys.readouterr().out.count(" windows | ") == len(token_reads.CASES)
