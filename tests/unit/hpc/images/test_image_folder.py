"""Which images a folder holds, in which order; and what is said about folders that are no data sets."""

import os
from pathlib import Path

import pytest

from structlearn.hpc.images.open_dataset import open_images
from structlearn.hpc.runtime.errors import ConfigError, RunError


def put(root: Path, *names: str) -> Path:
    """Make files whose content is their name."""
    for name in names:
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name) if not name.endswith("/") else path.mkdir(exist_ok=True)
    return root


def names(root: Path) -> list[str]:
    listing = open_images(root).listing
    return [listing.name(place) for place in range(len(listing))]


def test_a_folder_a_class(tmp_path: Path) -> None:
    source = open_images(put(tmp_path, "b/2.png", "b/10.jpg", "a/x.JPEG", "Z/y.webp"))
    listing = source.listing
    assert listing.classes == ("Z", "a", "b")
    assert listing.labels.tolist() == [0, 1, 2, 2]
    assert listing.parts == {"train": range(4)}
    assert [listing.name(place) for place in range(4)] == ["Z/y.webp", "a/x.JPEG", "b/10.jpg", "b/2.png"]
    assert source.read(2) == b"b/10.jpg"
    assert source.describe(2) == str(tmp_path / "b/10.jpg")


def test_parts_in_their_order_by_class_then_name(tmp_path: Path) -> None:
    put(tmp_path, "Test/a/1.jpg", "Test/b/1.jpg", "VAL/b/2.jpg", "VAL/a/3.jpg", "train/b/4.jpg", "train/a/5.jpg")
    listing = open_images(tmp_path).listing
    assert listing.parts == {"train": range(2), "valid": range(2, 4), "test": range(4, 6)}
    assert listing.labels.tolist() == [0, 1] * 3
    assert listing.name(0) == "train/a/5.jpg"
    assert listing.name(2) == "VAL/a/3.jpg"


@pytest.mark.parametrize("name", ["val", "valid", "Validation", "dev"])
def test_names_of_the_validation(tmp_path: Path, name: str) -> None:
    put(tmp_path, "train/a/1.jpg", "train/b/1.jpg", f"{name}/a/1.jpg", f"{name}/b/1.jpg")
    assert open_images(tmp_path).listing.parts == {"train": range(2), "valid": range(2, 4)}


def test_what_is_no_image_is_left_out(tmp_path: Path) -> None:
    put(tmp_path, "a/1.jpg", "a/._1.jpg", "a/.DS_Store", "a/Thumbs.db", "a/notes.txt", "a/x", "b/1.GIF", "readme.md")
    put(tmp_path, ".git/x.jpg", "__MACOSX/a/1.jpg", "a/.cache/2.jpg", "lost+found/")
    assert names(tmp_path) == ["a/1.jpg", "b/1.GIF"]


def test_subfolders_count_to_their_class_and_links_are_followed_once(tmp_path: Path) -> None:
    put(tmp_path / "set", "a/1.jpg", "a/more/even/2.jpg", "b/3.jpg")
    put(tmp_path, "elsewhere/9.jpg")
    (tmp_path / "set" / "c").symlink_to(tmp_path / "elsewhere")
    (tmp_path / "set" / "a" / "loop").symlink_to(tmp_path / "set" / "a" / "more")
    (tmp_path / "set" / "b" / "4.jpg").symlink_to(tmp_path / "elsewhere" / "9.jpg")
    (tmp_path / "set" / "a" / "more" / "up").symlink_to(tmp_path / "set" / "a" / "more")
    found = names(tmp_path / "set")
    assert len(found) == 5
    assert {"a/1.jpg", "b/3.jpg", "b/4.jpg", "c/9.jpg"} < set(found)


def test_names_in_any_language_and_in_none(tmp_path: Path) -> None:
    put(tmp_path, "猫/été.jpg", "собака/1.jpg")
    strange = tmp_path / "猫" / os.fsdecode(b"\xff\xfe.jpg")
    strange.write_bytes(b"strange")
    source = open_images(tmp_path)
    assert source.listing.classes == ("собака", "猫")
    assert source.read(2) == b"strange"
    assert source.describe(2) == str(strange)
    assert len(source.listing.fingerprint()) == 64


def test_the_only_data_set_in_a_folder_is_found(tmp_path: Path) -> None:
    put(tmp_path, "archive/imagenette2/train/a/1.jpg", "archive/imagenette2/train/b/1.jpg", "read.txt")
    listing = open_images(tmp_path).listing
    assert listing.name(0) == "train/a/1.jpg"
    assert "imagenette2" in listing.notes[0]
    assert listing.fingerprint() == open_images(tmp_path / "archive" / "imagenette2").listing.fingerprint()
    put(tmp_path, "archive/imagewoof/train/c/1.jpg", "archive/imagewoof/train/d/1.jpg")
    with pytest.raises(ConfigError, match=r"holds 2 data sets \(imagenette2, imagewoof\)"):
        open_images(tmp_path / "archive")


def test_a_class_may_be_called_train(tmp_path: Path) -> None:
    assert open_images(put(tmp_path, "train/1.jpg", "bus/1.jpg", "test/1.jpg")).listing.classes == (
        "bus",
        "test",
        "train",
    )


def test_test_images_without_labels_are_left_out_and_it_is_said(tmp_path: Path) -> None:
    put(tmp_path, "train/a/1.jpg", "train/b/1.jpg", "train/stray.jpg", "test/1.jpg", "test/2.jpg", "valid/")
    listing = open_images(tmp_path).listing
    assert listing.parts == {"train": range(2)}
    assert len(listing.notes) == 3
    assert any("test: left out 2 images" in note and "no labels" in note for note in listing.notes)


def test_a_class_that_is_only_trained_on_is_told(tmp_path: Path) -> None:
    listing = open_images(put(tmp_path, "train/a/1.jpg", "train/b/1.jpg", "val/a/1.jpg")).listing
    assert listing.notes == (f"{tmp_path}: b: there are images to train on, and none to validate or test with",)


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ((), "no images and no folders"),
        (("1.jpg", "2.jpg"), r"2 images, but no folders of classes; needed: one folder for each class"),
        (("a/1.jpg",), "one class only, a"),
        (("a/1.jpg", "b/1.txt"), "b: no images in the folder of a class"),
        (("train/1.jpg", "test/2.jpg"), r"there is|images?, but no folders"),
        (("val/a/1.jpg", "val/b/1.jpg", "test/a/1.jpg"), "but no train/"),
        (("train/a/1.jpg", "train/b/1.jpg", "val/a/1.jpg", "val/c/1.jpg"), "val/c: no such class in train/"),
        (("train/a/1.jpg", "train/b/1.jpg", "val/1.jpg"), "no folders of classes"),
        (("train/a/1.jpg", "train/b/1.jpg", "val/a/1.jpg", "dev/a/1.jpg"), "are the same part of a data set"),
    ],
)
def test_other_layouts_are_refused_with_advice(tmp_path: Path, files: tuple[str, ...], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        open_images(put(tmp_path, *files))


def test_no_folder(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="no such folder"):
        open_images(tmp_path / "none")


def test_a_file_that_is_gone_is_named(tmp_path: Path) -> None:
    source = open_images(put(tmp_path, "a/1.jpg", "b/1.jpg"))
    (tmp_path / "a" / "1.jpg").unlink()
    with pytest.raises(RunError, match=r"a/1.jpg: cannot be read \(No such file"):
        source.read(0)


def test_the_fingerprint_is_of_names_and_labels(tmp_path: Path) -> None:
    first = open_images(put(tmp_path / "x", "a/1.jpg", "b/1.jpg")).listing.fingerprint()
    put(tmp_path / "y", "a/1.jpg", "b/1.jpg")
    (tmp_path / "y" / "a" / "1.jpg").write_text("other content")
    assert open_images(tmp_path / "y").listing.fingerprint() == first
    assert open_images(put(tmp_path / "y", "b/2.jpg")).listing.fingerprint() != first
