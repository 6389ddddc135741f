"""ImageNet as it is published, in small."""

from pathlib import Path

import numpy as np
import pytest

from structlearn.hpc.images.imagenet import GROUND_TRUTH, KAGGLE, _read_kaggle_labels
from structlearn.hpc.images.open_dataset import open_images
from structlearn.hpc.runtime.errors import ConfigError

IDS = ["n01440764", "n01443537", "n02102040"]
TRUTH = [3, 1, 2, 1, 3]
"""Classes of five validation images, by numbers that are not in the order of the ids."""
BY_NUMBER = {1: IDS[1], 2: IDS[2], 3: IDS[0]}


def train(folder: Path, ids: list[str]) -> None:
    for name in ids:
        (folder / name).mkdir(parents=True)
        for number in (7, 10):
            (folder / name / f"{name}_{number}.JPEG").write_text(name)


def flat(folder: Path) -> None:
    folder.mkdir(parents=True)
    for number, label in enumerate(TRUTH, 1):
        (folder / f"ILSVRC2012_val_{number:08d}.JPEG").write_text(BY_NUMBER[label])


def kit(folder: Path) -> None:
    from scipy.io import savemat

    folder.mkdir(parents=True, exist_ok=True)
    (folder / GROUND_TRUTH).write_text("".join(f"{label}\n" for label in TRUTH))
    kind = [("ILSVRC2012_ID", "O"), ("WNID", "O"), ("num_children", "O")]
    rows = [(number, name, 0) for number, name in BY_NUMBER.items()] + [(1001, "n00001740", 3)]
    savemat(folder / "meta.mat", {"synsets": np.array(rows, kind)[:, None]})


def table(path: Path) -> None:
    rows = [f"ILSVRC2012_val_{number:08d},{BY_NUMBER[label]} 1 2 3 4 " for number, label in enumerate(TRUTH, 1)]
    path.write_text("\n".join(["ImageId,PredictionString", *reversed(rows)]) + "\n")


def check(root: Path, ids: list[str] = IDS) -> None:
    """Every image is in the class that is written in it."""
    source = open_images(root, imagenet=True)
    listing = source.listing
    assert listing.classes == tuple(ids)
    assert listing.parts["train"] == range(2 * len(ids))
    assert len(listing.parts["test"]) == sum(BY_NUMBER[label] in ids for label in TRUTH)
    for place in range(len(listing)):
        assert source.read(place).decode() == listing.classes[listing.labels[place]]
    for places in listing.parts.values():
        order = [(listing.labels[place], listing.name(place)) for place in places]
        assert order == sorted(order)


def test_archives_unpacked_and_the_development_kit(tmp_path: Path) -> None:
    train(tmp_path / "train", IDS)
    flat(tmp_path / "ILSVRC2012_img_val")
    kit(tmp_path / "ILSVRC2012_devkit_t12" / "data")
    check(tmp_path)


def test_labels_beside_the_images(tmp_path: Path) -> None:
    train(tmp_path / "train", IDS)
    flat(tmp_path / "val")
    kit(tmp_path)
    check(tmp_path)


def test_the_archive_of_kaggle_from_any_of_its_folders(tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    images = archive / "ILSVRC" / "Data" / "CLS-LOC"
    train(images / "train", IDS)
    flat(images / "val")
    (images / "test").mkdir()
    (images / "test" / "ILSVRC2012_test_00000001.JPEG").write_text("?")
    table(archive / KAGGLE)
    for root in (tmp_path, archive, archive / "ILSVRC", images):
        check(root)


def test_validation_images_sorted_into_classes(tmp_path: Path) -> None:
    train(tmp_path / "train", IDS)
    train(tmp_path / "val", IDS)
    assert open_images(tmp_path, imagenet=True).listing.parts == {"train": range(6), "test": range(6, 12)}


def test_some_of_the_classes(tmp_path: Path) -> None:
    train(tmp_path / "train", IDS[:2])
    flat(tmp_path / "val")
    table(tmp_path / KAGGLE)
    check(tmp_path, IDS[:2])
    assert "1 image of classes without training images" in open_images(tmp_path, imagenet=True).listing.notes[0]


def test_what_is_missing_is_named(tmp_path: Path) -> None:
    def message() -> str:
        with pytest.raises(ConfigError) as caught:
            open_images(tmp_path, imagenet=True)
        return str(caught.value)

    assert "ILSVRC2012_img_train.tar from https://image-net.org" in message()
    (tmp_path / "ILSVRC2012_img_train.tar").touch()
    assert "mkdir train && tar -xf ILSVRC2012_img_train.tar -C train && cd train && for" in message()
    (tmp_path / "train").mkdir()
    (tmp_path / "train" / "n01440764.tar").touch()
    assert "1 archives of classes (n01440764.tar) are not unpacked yet" in message()
    (tmp_path / "train" / "n01440764.tar").unlink()
    train(tmp_path / "train", IDS)
    assert "validation images are not here (looked for val/" in message()
    (tmp_path / "ILSVRC2012_img_val.tar").touch()
    assert "mkdir val && tar -xf ILSVRC2012_img_val.tar -C val" in message()
    flat(tmp_path / "val")
    assert f"{GROUND_TRUTH} and meta.mat of the development kit" in message()
    (tmp_path / "ILSVRC2012_devkit_t12.tar.gz").touch()
    assert "tar -xf ILSVRC2012_devkit_t12.tar.gz" in message()
    kit(tmp_path)
    check(tmp_path)
    (tmp_path / "meta.mat").write_text("no MATLAB")
    assert "is not the development kit's" in message()
    table(tmp_path / KAGGLE)
    check(tmp_path)
    (tmp_path / "val" / "holiday.jpg").touch()
    assert "val/holiday.jpg: no label is published" in message()
    (tmp_path / "train" / "cat").mkdir()
    assert "cat: ImageNet's folders are WordNet ids" in message()


def test_the_folder_of_the_training_images(tmp_path: Path) -> None:
    train(tmp_path, IDS)
    with pytest.raises(ConfigError, match="give the folder that has train/ and val/"):
        open_images(tmp_path, imagenet=True)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("header", ["", "Étiquettes\n\nImageId;PredictionString\n"])
def test_kaggles_table_is_read_as_a_spreadsheet_saves_it(tmp_path: Path, encoding: str, header: str) -> None:
    rows = f'"ILSVRC2012_val_00000002";"{IDS[0]} 1 2 3 4"\r\n;\r\n7\tILSVRC2012_val_00000001\t{IDS[1]}\n\n'
    (tmp_path / KAGGLE).write_text(header + rows, encoding)
    assert _read_kaggle_labels(tmp_path / KAGGLE) == {2: IDS[0], 1: IDS[1]}
    (tmp_path / KAGGLE).write_text(f"{rows}ILSVRC2012_val_00000003,", encoding)
    with pytest.raises(ConfigError, match=r"line 5: .* has no WordNet id"):
        _read_kaggle_labels(tmp_path / KAGGLE)
    (tmp_path / KAGGLE).write_text(header + rows, "utf-16")
    with pytest.raises(ConfigError, match="save it as UTF-8"):
        _read_kaggle_labels(tmp_path / KAGGLE)


def test_files_beside_the_class_folders_are_counted(tmp_path: Path) -> None:
    for split in ("train", "val"):
        train(tmp_path / split, IDS)
    for name in ("train/loose.jpg", "val/more.zip"):
        (tmp_path / name).touch()
    for imagenet in (True, False):
        notes = " ".join(open_images(tmp_path, imagenet=imagenet).listing.notes)
        assert "left out 1 image beside the class folders" in notes
        assert "left out 1 file, not read as images: 1 .zip" in notes
