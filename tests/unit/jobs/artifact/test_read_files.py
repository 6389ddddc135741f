"""A run records the files that it has read, and the artifact's README lists them."""

import array
import json
import re
import shutil
from pathlib import Path

import cv2
import numpy as np
import pytest

from structlearn.hpc.building.find_read_files import find_read_files
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.read_files import load_read_files, save_read_files
from structlearn.hpc.data import load_dataset
from structlearn.hpc.run_folder import READ_FILES_FILE, read_status
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.commands.submit import submit_sweep

LANGUAGE_MODEL = {
    "steps": 1,
    "model": {"name": "llama", "embedding": 8, "layers": 1, "heads": 1},
    "evaluation": {"samples": 8},
}
LOADER = """
import pathlib, torch
def load(path):
    sizes = {part: len(pathlib.Path(path.replace("train.", f"{part}.")).read_text()) for part in ("train", "valid")}
    return {part: (torch.randn(size, 2), torch.arange(size) % 2) for part, size in sizes.items()}
"""


@pytest.fixture(autouse=True)
def _in_project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def write_shard(path):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_bytes(array.array("H", [(i * i + len(str(path))) % 31 for i in range(600)]).tobytes())


def train(values):
    """Return the folder of the sweep's only run."""
    values = {"run_dir": "runs", "optimizer": {"name": "sgd"}, "sweep": {"seeds": 1}} | values
    Path("sweep.yaml").write_text(json.dumps(values))
    assert submit_sweep(Path("sweep.yaml"), [], "debug", dry_run=False, as_json=False) == 0
    (record,) = Path("runs").glob("*/record.h5")
    return record.parent.absolute()


def listed_inputs():
    assert collect_sweep(Path("runs"), None, as_json=True, artifact=Path("a.zip")) == 0
    shutil.unpack_archive("a.zip", "../review")
    block = re.search(r"(?s)## Provide the data.*?```text\n(.*?)\n```", Path("../review/README.md").read_text())[1]
    return {line.split("  (")[0] for line in block.splitlines()}


def tokens(root):
    return {"name": "tokens", "root": str(root), "vocab_size": 32, "length": 8, "batch_size": 4}


@pytest.mark.parametrize(
    ("root", "places"),
    [
        ("t_train_*.bin", {"t_train_1.bin": "data/t_train_1.bin", "t_val_0.bin": "data/t_val_0.bin"}),
        ("train/*.bin", {"train/1.bin": "data/corpus/train/1.bin", "val/0.bin": "data/corpus/val/0.bin"}),
    ],
    ids=["beside", "in folders"],
)
def test_the_listed_shards_give_a_reviewer_the_same_loss(tmp_path, monkeypatch, root, places):
    for name in places:
        write_shard(tmp_path / "corpus" / name)
    loss = read_status(train(LANGUAGE_MODEL | {"data": tokens(tmp_path / "corpus" / root)}))["valid_loss"]
    assert listed_inputs() == set(places.values())
    monkeypatch.chdir(tmp_path / "review")
    for name, place in places.items():
        Path(place).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "corpus" / name).rename(place)
    assert submit_sweep(Path("study.yaml"), [], "debug", dry_run=False, as_json=False) == 0
    assert [read_status(record.parent)["valid_loss"] for record in Path("runs").glob("*/*/record.h5")] == [loss]


def test_a_run_without_the_file_keeps_the_list_of_its_configuration():
    for name in ("train_1", "val_0"):
        write_shard(f"shards/{name}.bin")
    run_dir = train(LANGUAGE_MODEL | {"data": tokens("shards/train_*.bin")})
    assert listed_inputs() == {"shards/train_1.bin", "shards/val_0.bin"}
    (run_dir / READ_FILES_FILE).unlink()
    assert listed_inputs() == {"shards/train_*.bin"}


def test_what_a_custom_function_opens_beside_its_option_is_listed(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path.cwd())
    Path("sibling_loader.py").write_text(LOADER)
    for name in ("train", "valid", "unread"):
        (tmp_path / f"{name}.txt").write_text("x" * 40)
    train({"steps": 1, "data": {"name": "sibling_loader:load", "path": str(tmp_path / "train.txt")}})
    assert listed_inputs() == {"code/train.txt", "code/valid.txt"}


def test_weights_teachers_and_the_images_of_a_table_are_recorded():
    rows = [(f"photos/{number % 2}/{number}.png", number % 2) for number in range(20)]
    for number, (name, _) in enumerate(rows):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        cv2.imwrite(name, np.full((8, 8, 3), number, np.uint8))
    Path("labels.csv").write_text("path,label\n" + "".join(f"{name},{label}\n" for name, label in rows))
    for name in ("w.safetensors", "t.safetensors"):
        Path(name).touch()
    config = validate_config(
        {
            "data": {"name": "images", "root": "labels.csv", "size": 8},
            "model": {"name": "mlp", "weights": "w.safetensors"},
            "regularizers": [{"name": "distill", "teacher": "t.safetensors"}],
        }
    )
    files = find_read_files(config, load_dataset(config.data, 0), ())
    assert {key: set(paths) for key, paths in files.items()} == {
        "data.root": {".", "../photos"},
        "model.weights": {"."},
        "regularizers.0.teacher": {"."},
    }


def test_published_data_without_a_root_get_the_place_where_a_run_looks(tmp_path, monkeypatch):
    monkeypatch.setenv("STRUCTLEARN_DATA", str(tmp_path))
    (tmp_path / "svhn").mkdir()
    for part in ("train", "test"):
        (tmp_path / "svhn" / f"{part}_32x32.mat").touch()
    files = find_read_files(validate_config({"data": {"name": "svhn"}}), None, ())
    assert files == {"data.root": ["data/svhn/train_32x32.mat", "data/svhn/test_32x32.mat"]}


def test_consecutive_shards_are_one_pattern_and_a_gap_stays_visible():
    save_read_files(Path(), {"data.root": [f"../a1_{number:03}.bin" for number in (*range(8, 13), 14)]})
    assert load_read_files(Path()) == {"data.root": ["../a1_014.bin", "../a1_{008..012}.bin"]}
