"""Tensors in a temporary file keep their values, and hold no memory."""

import errno
from contextlib import closing
from unittest.mock import Mock

import pytest
import torch

from structlearn.hpc.files.checkpoints.mapped_tensors import MappedFile, release_pages
from structlearn.hpc.files.checkpoints.tensorfile import read_state, write_state
from tests.support.mappings import mapping_of

pytestmark = pytest.mark.cpu


def copies_of(tensors, folder, room=None):
    with closing(MappedFile(folder, room or sum(tensor.nbytes for tensor in tensors))) as file:
        copies = [file.copy(tensor) for tensor in tensors]
    release_pages()
    torch.testing.assert_close(copies, tensors, rtol=0, atol=0)
    assert all(copy.data_ptr() != tensor.data_ptr() for copy, tensor in zip(copies, tensors, strict=True))
    return copies


def test_any_dtype_and_layout_fits_and_the_file_has_no_name(tmp_path):
    tensors = [torch.randn(401, 333).bfloat16(), torch.randn(301, 333).double().T, torch.randn(70001), torch.randn(())]
    in_file = [mapping_of(copy).path.startswith(str(tmp_path)) for copy in copies_of(tensors, tmp_path)]
    assert in_file == [True, True, True, False]
    assert not list(tmp_path.iterdir())


def test_a_checkpoint_does_not_hold_them_all(tmp_path):
    tensors = list(torch.randn(16, 1 << 18))
    copies = copies_of(tensors, tmp_path)
    entry = write_state(tmp_path / "state.h5", copies)
    assert mapping_of(copies[0]).resident <= 4 << 20  # the kernel may map 2 MiB at a time
    torch.testing.assert_close(read_state(tmp_path / "state.h5", entry), tensors, rtol=0, atol=0)


@pytest.mark.parametrize(("trouble", "written"), [("full disk", 1), ("full file", 1), ("no folder", 0)])
def test_what_cannot_be_written_is_copied_in_memory(trouble, written, tmp_path, monkeypatch):
    if trouble == "full disk":
        monkeypatch.setattr("os.fsync", Mock(side_effect=[None, OSError(errno.ENOSPC, "No space left on device")]))
    folder = tmp_path / "gone" if trouble == "no folder" else tmp_path
    copies = copies_of(list(torch.randn(3, 1 << 18)), folder, 1 << 20 if trouble == "full file" else None)
    assert sum(mapping_of(copy).path.startswith(str(tmp_path)) for copy in copies) == written
