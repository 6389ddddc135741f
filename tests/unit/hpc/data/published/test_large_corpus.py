"""A corpus of tokens that is too large to be read at each start. The limit is lowered, except for sparse files."""

import os
import shutil
import weakref
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from structlearn.hpc.config.checks import data_checks
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.sections.data import TokenFiles
from structlearn.hpc.data import PriorTraining, build_loader, limit_evaluation_samples, load_dataset
from structlearn.hpc.data.calibration_batch import saliency_batch_indices
from structlearn.hpc.data.loading.batch_loader import permute
from structlearn.hpc.data.published import token_ids
from structlearn.hpc.data.reading import lazy_rows
from structlearn.hpc.data.scored_samples import scored_samples_checksum
from structlearn.hpc.runtime import kept_open
from structlearn.hpc.runtime.errors import RunError

SHARD = 400_000
IDS = np.random.default_rng(0).integers(300, size=3 * SHARD).astype("<u2")
UNSAMPLED = 2000
"""A position in a training shard that lies between the pieces by which it is recognized."""
CPU = torch.device("cpu")


@pytest.fixture
def corpus(tmp_path, monkeypatch):
    monkeypatch.setattr(token_ids, "MAX_SMALL_TOKENS", 1000)
    monkeypatch.setattr(lazy_rows, "MAX_HELD_BYTES", 0)
    folder = tmp_path / "web"
    folder.mkdir()
    for number, ids in enumerate(np.split(IDS, 3)):
        ids.tofile(folder / f"train_{number}.bin")
    IDS[:2000][::-1].tofile(folder / "val_0.bin")
    return folder


def section(root, **keys):
    return TokenFiles(**{"root": str(root), "length": 7, "vocab_size": 300, "batch_size": 4, **keys})


def load(root, seed=0, **keys):
    return load_dataset(section(root, **keys), seed)


def write_id(path, position, value):
    with path.open("r+b") as file:
        file.seek(2 * position)
        file.write(np.uint16(value).tobytes())
    os.utime(path, ns=(0, path.stat().st_mtime_ns + 10**9))  # the clock of files is coarse


def open_files(folder):
    links = [path for path in Path("/proc/self/fd").iterdir() if path.exists()]
    return sum(folder in link.readlink().parents for link in links)


@pytest.mark.parametrize("name", ["fineweb_{}_{:06}.bin", "{}_{}.bin"])
def test_a_start_on_40_gb_reads_a_few_megabytes(tmp_path, monkeypatch, name):
    tokens, read, preadv = 10**9, [], os.preadv
    for split, number in [("val", 0), *(("train", number) for number in range(1, 20))]:
        path = tmp_path / name.format(split, number)
        np.array([20240520, 1, tokens], "<i4").tofile(path)
        os.truncate(path, 1024 + 2 * tokens)

    def counting_read(*arguments):
        read.append(preadv(*arguments))
        assert read[-1] < 10**6  # fails at once, and not after 40 GB
        return read[-1]

    monkeypatch.setattr(os, "preadv", counting_read)
    config = section(tmp_path / (name.format("train", 0).rpartition("_")[0] + "_*.bin"), length=1024)
    data = load_dataset(config, 0)
    assert (len(data.train), len(data.valid)) == ((19 * tokens - 1) // 1024, (tokens - 1) // 1024)
    assert data.fingerprint()
    assert data.metadata()["constant"]["valid"]["accuracy"] == 1
    assert scored_samples_checksum("valid", data.valid, np.empty(0), config, {}).startswith("some inputs:")
    loader = build_loader(data, config, CPU, seed=0, rank=0, world_size=1)
    assert next(loader.training_batches(10**6))[0].shape == loader.first_batch()[0].shape == (4, 1024)
    assert sum(map(len, saliency_batch_indices(data, 4, 0))) == 100
    assert len(load_dataset(section(config.root, length=1024, train_size=50), 0).train) == 50
    assert sum(read) < 14 * 10**6


def test_the_checks_of_a_sweep_read_the_headers_of_many_shards_once(corpus, monkeypatch):
    listed, locate = [], data_checks.locate_data_files
    monkeypatch.setattr(data_checks, "MANY_SHARDS", 4)
    monkeypatch.setattr(data_checks, "_RECENT_CORPORA", {})
    monkeypatch.setattr(data_checks, "locate_data_files", lambda data: listed.append(data) or locate(data))
    for batch_size, problems in ((4, 0), (10**6, 1)):
        config = validate_config({"data": {"name": "tokens", "root": str(corpus), "batch_size": batch_size}})
        assert len(list(data_checks.dataset_problems(config, 1))) == problems
    assert len(listed) == 1


def test_windows_span_shards_also_beyond_the_limit_of_open_files_and_in_threads(corpus, monkeypatch):
    monkeypatch.setattr(kept_open, "_open_limit", lambda: 2)
    monkeypatch.setattr(kept_open, "_OPEN_FILES", weakref.WeakSet())
    train = load(corpus).train
    index = torch.tensor([5, SHARD // 7, 0, 1, 2, 2 * SHARD // 7, len(train) - 1, 5])
    with ThreadPoolExecutor(4) as threads:
        for _, targets in threads.map(train.__getitem__, [index] * 20):
            assert targets.tolist() == IDS[1 + 7 * index.numpy()[:, None] + np.arange(7)].tolist()
    assert open_files(corpus) == 2
    del train
    assert open_files(corpus) == 0


def test_a_wrong_id_is_reported_when_it_is_read(corpus):
    write_id(corpus / "train_1.bin", UNSAMPLED, 300)
    train = load(corpus).train
    with pytest.raises(RunError, match=r"train_1\.bin: token 2,000 is 300"):
        train[torch.tensor([3, (SHARD + UNSAMPLED) // 7])]


def test_the_fingerprint_survives_a_copy_and_sees_changed_files(corpus, tmp_path):
    def after(change):
        copy = shutil.copytree(corpus, tmp_path / "copy", copy_function=shutil.copyfile)
        change(copy / "train_1.bin")
        fingerprint = load(copy).fingerprint()
        shutil.rmtree(copy)
        return fingerprint

    assert after(lambda _: None) == load(corpus).fingerprint()
    changes = [
        lambda _: None,
        Path.unlink,
        lambda path: os.truncate(path, 2 * SHARD - 2),
        lambda path: write_id(path, SHARD - 1, IDS[2 * SHARD - 1] ^ 1),
        lambda path: path.rename(path.with_name("train_9.bin")),
    ]
    assert len(set(map(after, changes))) == len(changes)


@pytest.mark.parametrize("limit", [0, 100])
@pytest.mark.parametrize(
    ("change", "message"),
    [(lambda path: os.truncate(path, 10), "become shorter"), (lambda path: write_id(path, 0, IDS[0] ^ 1), "changed")],
)
def test_a_file_that_changes_during_a_run_is_reported(corpus, monkeypatch, limit, change, message):
    monkeypatch.setattr(kept_open, "_open_limit", lambda: limit)
    train, path, index = load(corpus).train, corpus / "train_0.bin", torch.tensor([1000])
    os.utime(path, (1, 1))
    assert train[index][0].tolist() == [IDS[7000:7007].tolist()]
    change(path)
    with pytest.raises(RunError, match=rf"train_0\.bin: has {message} during the run"):
        train[index]


def test_the_vocabulary_is_searched_by_all_ranks_unless_the_model_has_one(corpus):
    write_id(corpus / "train_2.bin", UNSAMPLED, 777)
    config, told, found = section(corpus, vocab_size=None), [], []
    assert load_dataset(config, 0, report=told.append).outputs == 778
    assert load_dataset(config, 0, PriorTraining(resumed=True, outputs=778), report=told.append).outputs == 778
    assert len(told) == 1
    for rank in range(2):
        alone = SimpleNamespace(rank=rank, size=2, all_gather=lambda value, _: [value])
        found.append(load_dataset(config, 0, comm=alone).outputs)
    assert found == [778, 300]


@pytest.mark.parametrize("samples", [1, 2, 3, 16, 17, 1000, 4097])
def test_the_computed_order_is_a_permutation(samples):
    assert sorted(permute(np.arange(samples), samples, np.random.default_rng(0))) == list(range(samples))


def test_the_computed_order_is_spread_evenly_and_stays_as_stored_runs_have_it():
    order = permute(np.arange(20_000), 10**8, np.random.default_rng(0))
    assert abs(np.bincount(order // 10**7) - 2000).max() < 200
    assert abs(np.corrcoef(order[:-1], order[1:])[0, 1]) < 0.03
    assert order[:3].tolist() == [50963489, 78277319, 37295362]


@pytest.mark.parametrize("carry", [False, True])
def test_ranks_and_resumes_take_the_batches_of_one_rank(corpus, carry):
    data = load(corpus, train_size=1200, carry=carry)

    def batches(size, rank, ranks, step, count):
        loader = build_loader(
            data, section(corpus, batch_size=size, carry=carry), CPU, seed=0, rank=rank, world_size=ranks
        )
        return torch.stack([inputs for inputs, _ in islice(loader.training_batches(step), count)])

    alone = batches(4, 0, 1, 0, 305)
    assert len(alone[:300].flatten(0, 1).unique(dim=0)) == 1200
    assert torch.equal(alone[250:], torch.cat([batches(2, rank, 2, 250, 55) for rank in range(2)], dim=1))


def test_the_first_samples_are_scored_whatever_the_seed(corpus):
    for seed in (0, 1):
        limited = limit_evaluation_samples(load(corpus, seed), section(corpus), 10, seed, "first")
        assert limited.valid.targets[:].flatten().tolist() == IDS[:2000][::-1][1:71].tolist()
        assert limited.split.indices[1].tolist() == list(range(len(limited.train), len(limited.train) + 10))
