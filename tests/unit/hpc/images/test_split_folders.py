"""Split folders under many names are found, and whatever is left out is reported."""

import unicodedata
from pathlib import Path

import pytest

from structlearn.hpc.images.open_dataset import describe_listing, open_images
from structlearn.hpc.runtime.errors import ConfigError

JPEG = b"\xff\xd8\xff\xe0"


def make(root: Path, *patterns: str, content: bytes = JPEG) -> Path:
    """Make files; a pattern that ends in / gets the classes cat and dog, with one image each."""
    for pattern in patterns:
        for name in [f"{pattern}cat/1.jpg", f"{pattern}dog/1.jpg"] if pattern.endswith("/") else [pattern]:
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_bytes(content)
    return root


@pytest.mark.parametrize(
    "folders",
    [
        {"train": "Training", "test": "Testing"},
        {"train": "Training", "test": "Test"},
        {"train": "train", "test": "Testing"},
        {"train": "TRAIN", "valid": "Validation Set", "test": "holdout"},
        {"train": "seg_train/seg_train", "test": "seg_test/seg_test"},
        {"train": "train2017", "valid": "val2017"},
        {"train": "training_set", "test": "test_set"},
        {"train": "trainset", "valid": "devset", "test": "TestImages"},
        {"train": "train", "valid": "eval"},
        {"train": "train", "valid": "dev", "test": "evaluation"},
        {"train": "1_train/images", "valid": "2_val/images"},
    ],
    ids=str,
)
@pytest.mark.parametrize("wrapper", ["", "archive/fruit/"])
def test_splits_are_found_under_other_names(tmp_path, folders, wrapper):
    listing = open_images(make(tmp_path, *(f"{wrapper}{name}/" for name in folders.values()))).listing
    assert listing.classes == ("cat", "dog")
    found = {part: [listing.name(index) for index in indices] for part, indices in listing.parts.items()}
    assert found == {part: [f"{name}/cat/1.jpg", f"{name}/dog/1.jpg"] for part, name in folders.items()}


@pytest.mark.parametrize(
    ("files", "parts", "note"),
    [
        (["train/", "extra/"], ["train"], "since the splits are train/: extra/"),
        (["train/", "train_extra/", "test/"], ["train", "test"], "train_extra/"),
        (["train/", "val/", "eval/", "test/"], ["train", "valid", "test"], ": eval/"),
        (["seg_train/", "seg_test/", "seg_pred/seg_pred/1.jpg"], ["train", "test"], "seg_pred/"),
        (["Training/", "single_prediction/1.jpg"], ["train"], "single_prediction/"),
        (["train/", "test1/1.jpg"], ["train"], "1 image in no class folder"),
        (["train/", "val/", "test/images/1.jpg"], ["train", "valid"], "in no class folder: no labels"),
        (["train/", "test/", "preview.jpg"], ["train", "test"], "1 image beside the split folders"),
        (["set/train/", "more/1.jpg"], ["train"], "left out beside it: more/"),
        (["./", "test/1.jpg"], ["train"], "test/ is taken as a class"),
        (["fold1/", "fold2/"], ["train"], "the former are taken as the classes"),
    ],
    ids=str,
)
def test_what_is_left_out_or_doubtful_is_reported(tmp_path, files, parts, note):
    listing = open_images(make(tmp_path, *files)).listing
    assert list(listing.parts) == parts
    assert any(note in each for each in listing.notes), listing.notes


@pytest.mark.parametrize(
    ("files", "message"),
    [
        (["Validation/", "Testing/"], "but no train/"),
        (["./", "test/"], "test/ holds class folders as a split does"),
        (["photos/", "photos_test/"], "photos_test/ holds class folders as a split does"),
        (["train_a/", "train_b/", "test/"], "are the same part"),
        (["train/", "test_easy/", "test_hard/"], "are the same part"),
        (["Training/1.jpg", "Testing/1.jpg"], "no folders of classes"),
        (["cat/Training/1.jpg", "cat/Testing/1.jpg", "dog/Training/1.jpg", "dog/Testing/1.jpg"], "inside the classes"),
        (["uno/", "uno/cat/2.jpg", "uno/dog/2.jpg", "dos/"], "they look like splits"),
    ],
    ids=str,
)
def test_splits_never_become_classes(tmp_path, files, message):
    with pytest.raises(ConfigError, match=message):
        open_images(make(tmp_path, *files))


def test_classes_may_have_the_words_of_splits(tmp_path):
    files = [
        "bullet_train/1.jpg",
        "test_tube/1.jpg",
        "train_station/hall/1.jpg",
        "train_station/yard/1.jpg",
        "zoo/1.jpg",
    ]
    listing = open_images(make(tmp_path, *files)).listing
    assert listing.classes == ("bullet_train", "test_tube", "train_station", "zoo")
    assert listing.notes == ()


def test_other_endings_are_read_by_content_or_counted(tmp_path):
    make(tmp_path, "./", "cat/2.jfif", "cat/3.HEIC", "cat/download", "cat/folder.png/4.jpg", "cat/1.jpg.bak")
    make(tmp_path, "dog/2.heic", "dog/3.HEIC", "dog/1.xml", content=b"\0\0\0\x18ftypheic")
    listing = open_images(tmp_path).listing
    assert listing.labels.tolist() == [0, 0, 0, 0, 0, 1]
    assert listing.skipped == {".heic": 2, ".xml": 1, ".bak": 1}
    assert "left out 4 files, not read as images: 2 .heic" in listing.notes[0]


@pytest.mark.parametrize("level", ["", "train/", "train/cat/"])
def test_files_of_the_system_are_ignored_at_every_level(tmp_path, level):
    extras = ["@eaDir/1.jpg/THUMB.jpg", "__MACOSX/1.jpg", "Thumbs.db", "._1.jpg", ".ipynb_checkpoints/1.jpg"]
    listing = open_images(make(tmp_path, "train/", *(level + name for name in extras))).listing
    assert (len(listing), listing.classes, listing.notes) == (2, ("cat", "dog"), ())


def test_unicode_forms_are_one_class(tmp_path):
    composed, decomposed = (unicodedata.normalize(form, "éclair") for form in ("NFC", "NFD"))
    make(tmp_path, f"train/{composed}/1.jpg", "train/flan/1.jpg", f"test/{decomposed}/1.jpg", "test/flan/1.jpg")
    listing = open_images(tmp_path).listing
    assert listing.classes == ("flan", composed)
    assert [(listing.name(index), listing.labels[index]) for index in listing.parts["test"]] == [
        ("test/flan/1.jpg", 0),
        (f"test/{decomposed}/1.jpg", 1),
    ]


def test_the_description_names_classes_and_splits(tmp_path):
    make(tmp_path, "Training/", "Testing/")
    assert describe_listing(open_images(tmp_path).listing) == (
        "2 classes (cat, dog); training: 2 images in Training/, test: 2 images in Testing/"
    )
    assert describe_listing(open_images(tmp_path / "Testing").listing) == "2 classes (cat, dog); 2 images"
