"""Images are recognized by their content: replaced ones are other data, copied or packed ones the same."""

import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import cv2
import h5py
import numpy as np
import pytest

from structlearn.hpc.config.sections.data_images import CustomImages
from structlearn.hpc.data import load_dataset
from structlearn.hpc.data.dataset import fingerprints_match
from structlearn.hpc.images import content_hash
from structlearn.hpc.images.content_hash import content_keys
from structlearn.hpc.images.image_folder import ImageFolder
from structlearn.hpc.images.node_staging import ensure_copy
from structlearn.hpc.images.open_dataset import open_images
from structlearn.hpc.images.packing import Recoding, pack_images
from structlearn.hpc.runtime.errors import ConfigError


@pytest.fixture
def bitmaps(tmp_path):
    """Two classes of 100 files with the same names, sizes and modification times."""
    for label, name in enumerate("ab"):
        (tmp_path / "set" / name).mkdir(parents=True)
        for number in range(100):
            path = tmp_path / "set" / name / f"{number}.bmp"
            cv2.imwrite(str(path), np.full((8, 8, 3), (label, number, 0), np.uint8))
            os.utime(path, (1000, 1000))
    return tmp_path / "set"


def change_one_pixel(root):
    path = root / "a" / "1.bmp"
    data = bytearray(path.read_bytes())
    data[150] ^= 1
    path.write_bytes(data)
    os.utime(path, (1000, 1000))


def swap_between_classes(root):
    (root / "a" / "1.bmp").rename(root / "aside")
    (root / "b" / "1.bmp").rename(root / "a" / "1.bmp")
    (root / "aside").rename(root / "b" / "1.bmp")


def loaded(root):
    return load_dataset(CustomImages(root=str(root), size=8), 0)


def packed(root, out, size=None, *, with_keys=True):
    made = pack_images(open_images(root), out, Recoding(size), on_progress=lambda *_: None, report=lambda _: None)
    if not with_keys:
        with h5py.File(out, "r+") as file:
            del file["keys"], file.attrs["source_content"]
    return made


@pytest.mark.parametrize("edit", [change_one_pixel, swap_between_classes])
def test_replaced_images_are_other_samples(bitmaps, edit):
    before = loaded(bitmaps).fingerprint()
    edit(bitmaps)
    assert not fingerprints_match(before, loaded(bitmaps).fingerprint())


def test_a_copy_and_a_packed_file_are_the_same_samples(bitmaps, tmp_path):
    original = loaded(bitmaps)
    copy = shutil.copytree(bitmaps, tmp_path / "copy", copy_function=shutil.copy)
    files = packed(bitmaps, tmp_path / "new.h5").file, packed(bitmaps, tmp_path / "old.h5", with_keys=False).file
    for other in map(loaded, (copy, *files)):
        assert other.fingerprint() == original.fingerprint()
        assert other.test.sample_keys().tolist() == original.test.sample_keys().tolist()


def test_a_key_follows_the_content_to_another_name_and_class(bitmaps):
    before = content_keys(open_images(bitmaps))
    swap_between_classes(bitmaps)
    after = content_keys(open_images(bitmaps))
    assert len(set(before.tolist())) == 200
    assert after[[101, 1]].tolist() == before[[1, 101]].tolist()


def test_the_fingerprint_of_an_earlier_version_is_accepted(bitmaps):
    stored = "e90e73d4"  # of these files, by the release that hashed their names only
    assert fingerprints_match(stored, loaded(bitmaps).fingerprint())
    (bitmaps / "a" / "1.bmp").unlink()
    assert not fingerprints_match(stored, loaded(bitmaps).fingerprint())


@pytest.mark.parametrize("with_keys", [True, False])
@pytest.mark.parametrize("size", [None, 4])
def test_pack_notices_replaced_images(bitmaps, tmp_path, size, with_keys):
    (bitmaps / "a" / "broken.jpg").write_text("no image")
    packed(bitmaps, tmp_path / "x.h5", size, with_keys=with_keys)
    (bitmaps / "a" / "1.bmp").touch()
    assert packed(bitmaps, tmp_path / "x.h5", size).found
    cv2.imwrite(str(bitmaps / "a" / "1.bmp"), np.full((8, 8, 3), 200, np.uint8))
    with pytest.raises(ConfigError, match="other images under the same names"):
        packed(bitmaps, tmp_path / "x.h5", size)


def test_a_staged_copy_of_replaced_images_is_not_used(bitmaps, tmp_path):
    file = packed(bitmaps, tmp_path / "x.h5").file
    ensure_copy(file, str(tmp_path / "node"), lambda _: None)
    file.unlink()
    change_one_pixel(bitmaps)
    staged = ensure_copy(packed(bitmaps, file).file, str(tmp_path / "node"), lambda _: None)
    assert loaded(staged).fingerprint() == loaded(bitmaps).fingerprint()


@pytest.fixture
def reads(monkeypatch, tmp_path):
    """The images that are read from folders, with a cache for folders of any size."""
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    for name, value in {"CACHE_FROM_BYTES": 1, "SETTLED_NS": 0, "COMPARED_FILES": 1, "FILES_PER_ROUND": 16}.items():
        monkeypatch.setattr(content_hash, name, value)
    indices, read = [], ImageFolder.read
    monkeypatch.setattr(ImageFolder, "read", lambda self, index: indices.append(index) or read(self, index))
    return indices


def test_only_changed_files_are_read_again(bitmaps, reads):
    before = content_keys(open_images(bitmaps))
    change_one_pixel(bitmaps)
    reads.clear()
    after = content_keys(open_images(bitmaps))
    assert reads == [0, 1]  # the first is compared among ranks
    assert np.flatnonzero(before != after).tolist() == [1]


def test_a_damaged_cache_is_ignored(bitmaps, reads):
    before = content_keys(open_images(bitmaps))
    (cache,) = Path(content_hash.CACHE_FOLDER).expanduser().iterdir()
    cache.write_bytes(cache.read_bytes()[:-8] + bytes(range(8)))
    assert content_keys(open_images(bitmaps)).tolist() == before.tolist()
    assert len(reads) == 2 * 201


def on_ranks(*roots):
    """Return the keys that each rank finds; the ranks are threads."""
    values, barrier = [None] * len(roots), threading.Barrier(len(roots), timeout=60)

    def run(rank):
        def gather(value, _):
            values[rank] = value
            barrier.wait()
            everyone = list(values)
            barrier.wait()
            return everyone

        return content_keys(open_images(roots[rank]), rank=rank, gather=gather).tolist()

    with ThreadPoolExecutor(len(roots)) as threads:
        return list(threads.map(run, range(len(roots))))


def test_ranks_share_the_reading(bitmaps, reads):
    found = on_ranks(bitmaps, bitmaps, bitmaps)
    assert len(reads) == 200 + 3
    assert found == 3 * [[content_hash.content_key(open_images(bitmaps).read(index)) for index in range(200)]]


def test_ranks_with_different_copies_are_refused(bitmaps, tmp_path):
    other = shutil.copytree(bitmaps, tmp_path / "other")
    (other / "a").rename(other / "c")
    (other / "b").rename(other / "a")
    (other / "c").rename(other / "b")
    with pytest.raises(ConfigError, match="rank 1 reads other images"):
        on_ranks(bitmaps, other)
