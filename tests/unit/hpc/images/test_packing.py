"""Images in one file: the same as in the folder, whenever writing was stopped."""

import errno
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cv2
import h5py
import numpy as np
import pytest

from structlearn.hpc.config.sections.data_images import CustomImages
from structlearn.hpc.data.image_dataset import read_image_dataset
from structlearn.hpc.images import pack_writer
from structlearn.hpc.images.decode import decode_image, image_format
from structlearn.hpc.images.open_dataset import open_images
from structlearn.hpc.images.packed_file import PackedFile
from structlearn.hpc.images.packing import PackResult, Recoding, pack_images
from structlearn.hpc.runtime.errors import ConfigError, RunError

PROGRAM = """
import sys, time
from pathlib import Path
from structlearn.hpc.images import pack_writer, packing
from structlearn.hpc.images.open_dataset import open_images
pack_writer.COMMIT_S = 0.0
def watch(done, size):
    print(done, flush=True)
    if done == int(sys.argv[3]):
        time.sleep(600)
packing.pack_images(
    open_images(Path(sys.argv[1])), Path(sys.argv[2]), packing.Recoding(), on_progress=watch, report=print
)
"""


AS_IT_IS = Recoding()


def packed(root: Path, out: Path, change: Recoding = AS_IT_IS, said: list[str] | None = None) -> PackResult:
    return pack_images(
        open_images(root), out, change, on_progress=lambda *_: None, report=[].append if said is None else said.append
    )


def test_a_packed_file_and_its_folder_give_the_same_samples(images: Path, tmp_path: Path) -> None:
    made = packed(images, tmp_path / "new" / "x.h5")
    folder, file = open_images(images), open_images(made.file)
    assert made.images == len(folder.listing) == 20
    assert made.bytes == made.file.stat().st_size
    assert file.listing.classes == folder.listing.classes
    assert file.listing.parts == folder.listing.parts
    assert file.listing.fingerprint() == folder.listing.fingerprint()
    for place in range(20):
        assert file.listing.name(place) == folder.listing.name(place)
        assert file.listing.labels[place] == folder.listing.labels[place]
        assert file.read(place) == folder.read(place)
    assert file.describe(0) == f"train/cat/0.png in {made.file}"
    assert [path.name for path in made.file.parent.iterdir()] == ["x.h5"]


def test_any_reader_of_hdf5_reads_it(images: Path, tmp_path: Path) -> None:
    source = open_images(images)
    with h5py.File(packed(images, tmp_path / "x.h5").file) as file:
        assert file.attrs["format"] == "structlearn images"
        offsets = file["offsets"][:]
        assert [name.decode() for name in file["classes"]] == ["cat", "dog"]
        assert file["parts"].attrs["valid"].tolist() == [15, 20]
        for place, label in enumerate(file["labels"]):
            assert file["bytes"][offsets[place] : offsets[place + 1]].tobytes() == source.read(place)
            assert label == source.listing.labels[place]


def test_a_few_bytes_are_packed_too(tmp_path: Path) -> None:
    for name in "ab":
        (tmp_path / "in" / name).mkdir(parents=True)
        assert cv2.imwrite(str(tmp_path / "in" / name / "1.png"), np.zeros((1, 1, 3), np.uint8))
    assert open_images(packed(tmp_path / "in", tmp_path / "x.h5").file).read(1) == open_images(tmp_path / "in").read(1)


def test_what_cannot_be_read_is_left_out_and_named(images: Path, tmp_path: Path) -> None:
    (images / "train" / "cat" / "a.jpg").write_text("no image")
    (images / "train" / "dog" / "z.jpg").symlink_to("nowhere")
    cut = images / "val" / "cat" / "cut.jpg"
    cut.write_bytes((images / "val" / "cat" / "3.jpg").read_bytes()[:300])
    made = packed(images, tmp_path / "x.h5")
    assert [where.rpartition("/")[2] for where, _ in made.unreadable] == ["a.jpg", "z.jpg", "cut.jpg"]
    assert "is no image" in made.unreadable[0][1]
    assert "No such file" in made.unreadable[1][1]
    file = open_images(made.file)
    assert file.listing.parts == {"train": range(15), "valid": range(15, 20)}
    assert {file.listing.name(place) for place in range(20)}.isdisjoint({"train/cat/a.jpg", "val/cat/cut.jpg"})
    assert packed(images, tmp_path / "x.h5").found
    assert packed(made.file, tmp_path / "again.h5").images == 20


def test_nothing_but_damage_is_no_data_set(tmp_path: Path) -> None:
    for name in "ab":
        (tmp_path / "in" / name).mkdir(parents=True)
        (tmp_path / "in" / name / "1.jpg").write_text("?")
    with pytest.raises(RunError, match="nor can any other image be read"):
        packed(tmp_path / "in", tmp_path / "x.h5")
    assert not (tmp_path / "x.h5").exists()


def test_a_run_warns_if_it_enlarges_what_packing_has_shrunk(images: Path, tmp_path: Path) -> None:
    file = packed(images, tmp_path / "x.h5", Recoding(size=32)).file
    for root, size, warns in ((file, 28, False), (file, 35, True), (images, 35, False)):
        notes = " ".join(read_image_dataset(CustomImages(root=str(root), size=size), 0).notes)
        assert ("--size 32" in notes, "--size 40" in notes) == (warns, warns)


def test_smaller_images(images: Path, tmp_path: Path) -> None:
    source = open_images(images)
    small = open_images(packed(images, tmp_path / "x.h5", Recoding(size=30)).file)
    assert small.listing.changed == "size=30,quality=90"
    assert small.listing.fingerprint() != source.listing.fingerprint()
    for place in range(20):
        before, after = decode_image(source.read(place)), decode_image(small.read(place))
        assert image_format(small.read(place)) == "JPEG"
        assert min(after.shape[:2]) == min(30, *before.shape[:2])
        assert after.shape[0] / after.shape[1] == pytest.approx(before.shape[0] / before.shape[1], rel=0.03)
        assert np.abs(after.mean((0, 1)) - before.mean((0, 1))).max() < 4
        if min(before.shape[:2]) <= 30 and image_format(source.read(place)) == "JPEG":
            assert small.read(place) == source.read(place)


def test_a_quality_alone_is_for_all_images_that_it_makes_smaller(images: Path, tmp_path: Path) -> None:
    source, small = open_images(images), open_images(packed(images, tmp_path / "x.h5", Recoding(quality=20)).file)
    assert small.listing.changed == "quality=20"
    jpeg = [place for place in range(20) if image_format(source.read(place)) == "JPEG"]
    assert all(len(small.read(place)) < len(source.read(place)) for place in jpeg)
    assert Recoding(quality=100).apply(source.read(jpeg[0])) == source.read(jpeg[0])
    again = packed(tmp_path / "x.h5", tmp_path / "y.h5", Recoding(size=20))
    assert open_images(again.file).listing.changed == "quality=20;size=20,quality=90"


def test_killed_at_any_moment_it_goes_on(images: Path, tmp_path: Path) -> None:
    whole = packed(images, tmp_path / "whole.h5").file.read_bytes()
    out, command = tmp_path / "x.h5", [sys.executable, "-c", PROGRAM, str(images), str(tmp_path / "x.h5")]
    for stop in (5, 12, 19):
        with subprocess.Popen([*command, str(stop)], stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            while next(process.stdout).strip() != str(stop):
                pass
            process.send_signal(signal.SIGKILL)
        assert not out.exists()
    said: list[str] = []
    assert packed(images, out, said=said).images == 20
    assert said[0].endswith("of 20 images")
    assert int(said[0].split("resuming after ")[1].split()[0]) >= 18
    assert out.read_bytes() == whole


class Stopped(Exception):  # noqa: N818 - it stands for a kill
    """Ends packing somewhere."""


def stop_after(images: Path, out: Path, count: int) -> None:
    def watch(done: int, size: int) -> None:
        if done == count:
            raise Stopped

    with pytest.raises(Stopped):
        pack_images(open_images(images), out, Recoding(), on_progress=watch, report=print)


def test_half_an_entry_of_the_journal_and_lost_bytes(images: Path, tmp_path: Path) -> None:
    """A machine that lost its power may have any part of what was written last."""
    whole, out = packed(images, tmp_path / "whole.h5").file.read_bytes(), tmp_path / "x.h5"
    stop_after(images, out, 10)
    journal, part = (out.with_name(f"x.h5.part{ending}") for ending in (".journal", ""))
    with journal.open("ab") as file:
        file.write(b"half an")
    with part.open("r+b") as file:
        file.truncate(part.stat().st_size - 1)
    said: list[str] = []
    packed(images, out, said=said)
    assert "resuming after 9 of 20" in said[-1]
    assert out.read_bytes() == whole


def test_entries_that_were_given_up_do_not_come_back(images: Path, tmp_path: Path) -> None:
    out = tmp_path / "x.h5"
    stop_after(images, out, 15)
    changed = images / open_images(images).listing.name(4)
    changed.write_bytes(changed.read_bytes() + b"more")
    stop_after(images, out, 8)
    packed(images, out)
    file = PackedFile(out)
    assert all(file.is_intact(place, file.read(place)) for place in range(20))
    assert all(file.read(place) == open_images(images).read(place) for place in range(20))


def test_other_images_or_options_begin_anew(images: Path, tmp_path: Path) -> None:
    out = tmp_path / "x.h5"
    stop_after(images, out, 10)
    said: list[str] = []
    assert packed(images, out, Recoding(size=25), said).images == 20
    assert said == [f"{out}: the images or the options have changed since it was stopped; starting over"]
    out.unlink()
    stop_after(images, out, 10)
    changed = images / open_images(images).listing.name(4)
    changed.write_bytes((images / "val" / "cat" / "3.jpg").read_bytes())
    said.clear()
    packed(images, out, said=said)
    assert "has changed since" in said[0]
    assert "after 4 of 20" in said[1]
    assert open_images(out).read(4) == changed.read_bytes()


def test_a_file_that_is_there(images: Path, tmp_path: Path) -> None:
    out = packed(images, tmp_path / "x.h5").file
    assert packed(images, out).found
    with pytest.raises(ConfigError, match="packed with other options"):
        packed(images, out, Recoding(size=20))
    with pytest.raises(ConfigError, match=r"is a folder; give the name of a file, such as .*images.h5"):
        packed(images, tmp_path)


def test_two_at_once_do_not_meet(images: Path, tmp_path: Path) -> None:
    def watch(done: int, size: int) -> None:
        with pytest.raises(ConfigError, match="another process is packing it"):
            packed(images, tmp_path / "x.h5")

    pack_images(open_images(images), tmp_path / "x.h5", Recoding(), on_progress=watch, report=print)


def test_a_full_disk_is_told_and_packing_goes_on_later(
    images: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    room, write = 10_000, os.pwrite

    def full(descriptor: int, data: Any, place: int) -> int:
        if place + len(data) > room:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write(descriptor, data, place)

    monkeypatch.setattr(pack_writer.os, "pwrite", full)
    with pytest.raises(RunError, match=r"No space left on device after .* bytes; free some space"):
        packed(images, tmp_path / "x.h5")
    monkeypatch.undo()
    said: list[str] = []
    assert packed(images, tmp_path / "x.h5", said=said).images == 20
    assert "resuming after" in said[0]


def test_a_folder_that_vanishes_is_no_damage(images: Path, tmp_path: Path) -> None:
    """Else a server that is gone would leave out all images."""
    source = open_images(images)
    images.rename(tmp_path / "elsewhere")
    with pytest.raises(RunError, match="the folder is gone"):
        pack_images(source, tmp_path / "x.h5", Recoding(), on_progress=lambda *_: None, report=print)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda path: path.write_text("text"), "is no file of packed images"),
        (lambda path: os.truncate(path, path.stat().st_size // 2), "is damaged"),
        (lambda path: attribute(path, "version", 2), "has version 2 of the format, and this program reads version 1"),
        (lambda path: attribute(path, "format", "other"), "holds no images"),
        (lambda path: table(path, "labels"), "its tables do not fit together"),
    ],
)
def test_other_files_are_refused(images: Path, tmp_path: Path, damage: Callable[[Path], Any], message: str) -> None:
    path = packed(images, tmp_path / "x.h5").file
    damage(path)
    with pytest.raises(ConfigError, match=message):
        open_images(path)


def attribute(path: Path, name: str, value: Any) -> None:
    with h5py.File(path, "r+") as file:
        file.attrs[name] = value


def table(path: Path, name: str) -> None:
    with h5py.File(path, "r+") as file:
        file[name][0] = 7


def test_a_file_that_shrinks_while_it_is_open(images: Path, tmp_path: Path) -> None:
    source = PackedFile(packed(images, tmp_path / "x.h5").file)
    os.truncate(source.path, 5000)
    with pytest.raises(RunError, match=r"dog/.* in .*x.h5: cannot be read: the file was cut off"):
        source.read(19)


def test_validation_images_of_imagenet_are_the_test(images: Path, tmp_path: Path) -> None:
    path = packed(images, tmp_path / "x.h5").file
    assert open_images(path, imagenet=True).listing.parts == {"train": range(15), "test": range(15, 20)}
