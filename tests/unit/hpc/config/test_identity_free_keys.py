"""The keys that are free change no number: runs that differ in all of them end bit-identical."""

import struct
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import cv2
import numpy as np
import pytest

from structlearn.hpc.config.identity import NON_IDENTITY_KEYS

pytest.importorskip("torch", reason="torch is not installed")
pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[4]
FREE = {
    "run_dir": "two",
    "data.root": "moved",
    "original_paths": [["new", "old"]],
    "data.placement": "host",
    "data.prefetch": 5,
    "checkpoint.every_epochs": 3,
    "checkpoint.every_steps": 3,
    "checkpoint.keep": 4,
    "checkpoint.min_interval_s": 0,
    "loggers": ["tensorboard"],
    "compute.share_devices": True,
    "compute.deadline_s": 60,
    "compute.backend": "gloo",
    "compute.device_pointers": "never",
}
OF_IMAGES = {"data.root": "packed.h5", "data.threads": 3, "data.stage": "$HERE/copies", "data.prefetch": 5}
OF_IMAGES |= {"data.workers": 1}
CONFIG = """
run_dir: one
seed: 5
epochs: 2
data: {name: mnist, root: here, batch_size: 10, augment: {pad: 1, flip: true}}
model: {name: cnn, channels: [4], dropout: 0.25}
optimizer: {name: adam}
compute: {device: cpu}
"""


def mnist(folder: Path) -> None:
    folder.mkdir()
    for stem, count in (("train", 90), ("t10k", 20)):
        images = bytes(place * place % 251 for place in range(count * 64))
        (folder / f"{stem}-images-idx3-ubyte").write_bytes(struct.pack(">4I", 0x803, count, 8, 8) + images)
        labels = bytes(place % 10 for place in range(count))
        (folder / f"{stem}-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 0x801, count) + labels)


@pytest.fixture
def python(tmp_path: Path, environment: dict[str, str]) -> Callable[..., str]:
    """What a Python program prints that runs in the test's folder."""

    def run(*line: str) -> str:
        done = subprocess.run(
            [sys.executable, *line],
            cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=360, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


def test_what_is_free_changes_no_number(tmp_path: Path, python: Callable[..., str]) -> None:
    assert FREE.keys() | OF_IMAGES.keys() | {"answer", "defaults_version", "data.encoding"} == NON_IDENTITY_KEYS | {
        "data.root"
    }  # which of the same networks
    mnist(tmp_path / "here")
    mnist(tmp_path / "moved")
    (tmp_path / "config.yaml").write_text(CONFIG, encoding="utf-8")
    train = ("-m", "structlearn.jobs", "train", "config.yaml", "--progress", "none")
    python(*train)
    python(*train, *(f"--{key}={value}" for key, value in FREE.items()))
    compare = str(ROOT / "tests" / "support" / "identical.py")
    assert python(compare, "one", "two") == "identical\n"


def test_images_from_a_folder_and_from_a_copied_packed_file_give_the_same_bits(
    tmp_path: Path, python: Callable[..., str], monkeypatch: pytest.MonkeyPatch, environment: dict[str, str]
) -> None:
    chance = np.random.default_rng(0)
    for name in ("a", "b"):
        (tmp_path / "photos" / name).mkdir(parents=True)
        for number in range(30):
            pixels = chance.integers(0, 256, (*chance.integers(20, 40, 2), 3), dtype=np.uint8)
            cv2.imwrite(str(tmp_path / "photos" / name / f"{number}.jpg"), pixels)
    monkeypatch.setitem(environment, "HERE", str(tmp_path))
    augment = "{trivial: true, jitter: 0.2, erase: 0.2, mixup: 0.2}"
    keys = ["--data.name=images", "--data.size=16", "--data.batch_size=8", f"--data.augment={augment}", "--epochs=2"]
    train = ("-m", "structlearn.jobs", "train", "--model.name=cnn", "--progress", "none", *keys)
    python(*train, "--data.root=photos", "--run_dir=one")
    python("-m", "structlearn.jobs", "data", "pack", "photos", "--out", "packed.h5")
    python(*train, *(f"--{key}={value}" for key, value in OF_IMAGES.items()), "--run_dir=two")
    assert len(list((tmp_path / "copies").iterdir())) == 1
    assert python(str(ROOT / "tests" / "support" / "identical.py"), "one", "two") == "identical\n"


def test_a_moved_data_set_is_trained_on(tmp_path: Path, python: Callable[..., str]) -> None:
    """Resumed with other free keys: nothing is refused, and what is in the folder is what was given last."""
    mnist(tmp_path / "here")
    (tmp_path / "config.yaml").write_text(CONFIG, encoding="utf-8")
    train = ("-m", "structlearn.jobs", "train", "config.yaml", "--progress", "none")
    python(*train)
    (tmp_path / "here").rename(tmp_path / "moved")
    python(*train, "--data.root", "moved")
    assert "root: moved" in (tmp_path / "one" / "config.yaml").read_text(encoding="utf-8")
