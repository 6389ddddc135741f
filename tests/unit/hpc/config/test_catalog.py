"""The lists of data sets and networks: all that there are, each told apart, with what was found of its files."""

from pathlib import Path

import pytest

from structlearn.hpc.config.catalog import CUSTOM_NAME, list_datasets, list_models
from structlearn.hpc.config.data_files.locate import PUBLISHED_DATASETS
from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.config.sections.model import ModelConfig
from structlearn.hpc.config.sections.named_unions import section_names


def test_every_network_is_listed_and_described() -> None:
    found = {each.name: each for each in list_models()}
    assert list(found) == [*section_names(ModelConfig), CUSTOM_NAME]
    assert len({each.about for each in found.values()}) == len(found)  # also of those that share a section
    takes = {name: found[name].takes for name in ("mlp", "lstm", "vgg16", "resnet18")}
    assert takes == {
        "mlp": "any samples", "lstm": "text", "vgg16": "images, 32 x 32 or larger", "resnet18": "images",
    }  # fmt: skip


def test_every_data_set_is_listed_with_what_was_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("STRUCTLEARN_DATA", str(tmp_path / "shared"))
    files = tmp_path / "shared" / "cifar10" / "cifar-10-batches-bin"
    files.mkdir(parents=True)
    for (name,) in PUBLISHED_DATASETS["cifar10"].files.values():
        (files / name).touch()
    found = {each.name: each for each in list_datasets()}
    assert list(found) == [*section_names(DataConfig), CUSTOM_NAME]
    assert (found["cifar10"].found, found["cifar10"].folder) == (True, str(files))
    missing = found["svhn"]
    assert (missing.found, missing.folder, missing.needs) == (False, None, "train_32x32.mat, test_32x32.mat")
    assert missing.looked_in == (
        f"{tmp_path}/shared/svhn", f"{tmp_path}/.cache/structlearn/svhn", "data/svhn",
    )  # fmt: skip
    assert "housenumbers" in missing.advice
    assert found["tabular"].found is None
    assert found["tabular"].needs.startswith("data.root: ")
