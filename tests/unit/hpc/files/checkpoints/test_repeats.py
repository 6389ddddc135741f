"""Equal tensors are stored once, and each checkpoint's folder is still complete."""

import json
import shutil
import zlib
from pathlib import Path
from unittest.mock import Mock

import h5py
import pytest
import torch

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.files.checkpoints import manager, tensorfile
from structlearn.hpc.files.checkpoints.manager import CheckpointManager
from structlearn.hpc.runtime.errors import RunError

pytestmark = pytest.mark.placed
TENSOR_BYTES = 4 * 256 * 256


@pytest.fixture
def state():
    """Three different large tensors, of which two differ in one entry only."""
    tied, frozen = torch.randn(2, 256, 256)
    near = tied.clone()
    near[1, 1] += 1
    weights = {"embedding": tied, "head": tied, "near": near, "frozen": frozen, "small": torch.ones(2)}
    return {"network": weights, "answer": {name: tensor.clone() for name, tensor in weights.items()}}


def opened(folder):
    return CheckpointManager(folder, SingleProcess(), "id", 2)


def save(folder, step, state):
    checkpoints = opened(folder)
    checkpoints.save(step, 0, state, {}, repeats=checkpoints.find_repeats(state, {}, [state["network"]["frozen"]]))
    return max(folder.iterdir())


def stored_tensors(folder):
    return sum({path.stat().st_ino: path.stat().st_size for path in folder.glob("*/*")}.values()) // TENSOR_BYTES


def assert_loads(folder, state):
    loaded = opened(folder).load()
    assert not loaded.skipped
    for found in (loaded.shared, opened(folder).read_shared()[0]):
        torch.testing.assert_close(found, state, rtol=0, atol=0)


@pytest.mark.parametrize("copied_bytes", [0, 2**30])
def test_equal_tensors_are_stored_once_and_frozen_ones_once_for_a_run(copied_bytes, state, tmp_path, monkeypatch):
    monkeypatch.setattr(manager, "MAX_COPIED_BYTES", copied_bytes)
    for step, count in enumerate((3, 5, 5)):
        save(tmp_path, step, state)
        assert stored_tensors(tmp_path) == count
    assert_loads(tmp_path, state)
    weights = opened(tmp_path).load().shared["network"]
    assert weights["embedding"].data_ptr() != weights["head"].data_ptr()


def test_a_copy_of_one_folder_is_complete_also_for_h5py(state, tmp_path):
    save(tmp_path / "run", 1, state)
    newest = save(tmp_path / "run", 2, state)
    copy = shutil.copytree(newest, tmp_path / "copy" / newest.name)
    shutil.rmtree(tmp_path / "run")
    assert_loads(copy.parent, state)
    entries = json.loads((copy / "manifest.json").read_text())["manifest"]["files"]["shared.h5"]["tensors"]
    assert len(entries) == 10
    with h5py.File(copy / "shared.h5") as file:
        for path, entry in entries.items():
            assert zlib.crc32(file["tensors"][path][()].tobytes()) == entry["crc32"]


def damage(path):
    with path.open("r+b") as file:
        file.seek(TENSOR_BYTES // 2)
        file.write(b"damage")


@pytest.mark.parametrize("event", ["changed", "damaged", "deleted", "no links"])
def test_frozen_weights_are_written_again_if_they_cannot_be_linked(event, state, tmp_path, monkeypatch):
    first = save(tmp_path, 1, state)
    if event == "changed":
        state["network"]["frozen"].data[1, 1] += 1
    elif event == "damaged":
        damage(first / "frozen.h5")
    elif event == "deleted":
        shutil.rmtree(first)
    else:
        monkeypatch.setattr(Path, "hardlink_to", Mock(side_effect=PermissionError))
    assert (save(tmp_path, 2, state) / "frozen.h5").stat().st_nlink == 1
    assert_loads(tmp_path, state)


@pytest.mark.parametrize("spoil", [damage, Path.unlink])
def test_a_spoiled_frozen_file_is_named_and_that_of_another_run_repairs_it(spoil, state, tmp_path):
    file = save(tmp_path / "run", 1, state) / "frozen.h5"
    spoil(file)
    for read in (CheckpointManager.load, CheckpointManager.read_shared):
        with pytest.raises(RunError, match=r"passed over: frozen\.h5: "):
            read(opened(tmp_path / "run"))
    shutil.copy(save(tmp_path / "other", 7, state) / "frozen.h5", file)
    assert_loads(tmp_path / "run", state)


def test_version_1_opens_and_is_continued(state, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(tensorfile, "VERSION", 1)
        patch.setattr(manager, "VERSION", 1)
        opened(tmp_path).save(1, 0, state, {})
    assert_loads(tmp_path, state)
    save(tmp_path, 2, state)
    assert_loads(tmp_path, state)


def test_a_lack_of_memory_is_not_taken_for_damage(state, tmp_path, monkeypatch):
    save(tmp_path, 1, state)
    monkeypatch.setattr(torch, "empty", Mock(side_effect=RuntimeError("can't allocate memory")))
    with pytest.raises(MemoryError):
        opened(tmp_path).load()
