"""Validation images in one folder get their classes from a table, as in Tiny ImageNet."""

from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from structlearn.hpc.config.sections.data_images import CustomImages
from structlearn.hpc.data.image_dataset import read_image_dataset
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.data.tables import read_path_table
from structlearn.hpc.images.open_dataset import open_images
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.starter.recognize import starter_for
from tests.support.tiny_imagenet import IDS, VALIDATION, write_files, write_tiny_imagenet

ROWS = "".join(f"{name},{label}\n" for name, label in VALIDATION.items())


def held_out(root: Path, part: str = "valid", *, imagenet: bool = False, encoding: str | None = None) -> dict[str, str]:
    listing = open_images(root, imagenet=imagenet, read_table=partial(read_path_table, encoding=encoding)).listing
    assert listing.parts == {"train": range(3), part: range(3, len(listing))}
    return {Path(listing.name(index)).name: listing.classes[listing.labels[index]] for index in listing.parts[part]}


def test_tiny_imagenet_is_read_as_it_unpacks(tmp_path):
    root = write_tiny_imagenet(tmp_path / "tiny-imagenet-200")
    for given in (root, tmp_path):
        assert held_out(given) == held_out(given, "test", imagenet=True) == VALIDATION


@pytest.mark.parametrize(
    ("name", "text", "encoding"),
    [
        ("val/val_annotations.txt", ROWS.replace(",", " ").replace("\n", "\r\n"), "utf-16"),
        ("val/labels.csv", "My labels;\n;\nfile;class\n" + ROWS.replace(",", ";") + ";\n", "utf-8-sig"),
        ("val_labels.csv", "id,breed\n" + ROWS.replace(".JPEG", ""), "utf-8"),
        ("val.csv", "".join(f"{label},val\\images\\{name}\n" for name, label in VALIDATION.items()), "utf-8"),
    ],
    ids=["blanks", "spreadsheet", "no extensions", "paths last"],
)
def test_the_table_may_have_another_name_and_form(tmp_path, name, text, encoding):
    write_tiny_imagenet(tmp_path)
    (tmp_path / "val/val_annotations.txt").unlink()
    (tmp_path / name).write_text(text, encoding)
    assert held_out(tmp_path, encoding=encoding) == VALIDATION


def test_numbered_classes_beside_other_numbers_need_a_header(tmp_path):
    write_files(tmp_path, "train/00/a.jpg", "train/01/a.jpg", "train/02/a.jpg", "val/a.jpg", "val/b.jpg")
    (tmp_path / "val/labels.csv").write_text("a.jpg,0,2\nb.jpg,0,1\n")
    with pytest.raises(ConfigError, match="header"):
        held_out(tmp_path)
    (tmp_path / "val/labels.csv").write_text("file,left,ClassId\na.jpg,0,2\nb.jpg,0,1\n")
    assert held_out(tmp_path) == {"a.jpg": "02", "b.jpg": "01"}


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("", "val_annotations.txt"),
        (f"{ROWS}val_9.JPEG,{IDS[0]}\n", "val_9.JPEG"),
        (ROWS.replace(IDS[1], "n99999999"), "n99999999"),
        (f"{ROWS}val_0.JPEG,{IDS[1]}\n", "val_0.JPEG"),
    ],
    ids=["empty", "missing image", "unknown class", "two classes"],
)
def test_a_table_that_does_not_fit_is_refused_also_by_init(tmp_path, text, named):
    write_tiny_imagenet(tmp_path)
    (tmp_path / "val/val_annotations.txt").write_text(text)
    for read in (held_out, lambda root: starter_for(root, {})):
        with pytest.raises(ConfigError, match=named):
            read(tmp_path)


def test_images_without_a_row_are_counted(tmp_path):
    write_files(write_tiny_imagenet(tmp_path), "val/images/more.JPEG")
    assert held_out(tmp_path) == VALIDATION
    notes = open_images(tmp_path, read_table=read_path_table).listing.notes
    assert any("1 image" in note and "val_annotations.txt" in note for note in notes)


@pytest.mark.parametrize("other", ["sea\xa0lion", "sea li\u200bon", "Sea Lion", "sea lions"])
def test_classes_that_look_the_same_need_to_be_allowed(tmp_path, other):
    write_files(tmp_path, "a.jpg", "b.jpg")
    (tmp_path / "images.csv").write_text(f"path,label\na.jpg,sea lion\nb.jpg,{other}\n", "utf-8")
    config = CustomImages(root=str(tmp_path / "images.csv"))
    read = partial(read_image_dataset, seed=0, check_files=False)
    with nullcontext() if other == "sea lions" else pytest.raises(ConfigError, match=r"data\.similar_classes"):
        read(config)
    assert len(read(replace(config, similar_classes="allow")).labels) == 2
    assert len(read(config, prior=PriorTraining(resumed=True)).labels) == 2
