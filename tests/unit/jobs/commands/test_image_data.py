"""``structlearn data``: what it prints, and its exit codes."""

import io
import json
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

cv2 = pytest.importorskip("cv2", reason="the extra train is not installed")

# ruff: noqa: E402 - what follows needs cv2
import numpy as np
from typer.testing import CliRunner

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.cli import app
from structlearn.jobs.commands import image_data as commands

Run = Callable[..., tuple[int, str]]


@pytest.fixture
def images(tmp_path: Path) -> Path:
    for number in range(12):
        path = tmp_path / "set" / ("train", "val")[number % 3 == 2] / "ab"[number % 2] / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        assert cv2.imwrite(str(path), np.full((10 + number, 30, 3), number, np.uint8))
    return tmp_path / "set"


@pytest.fixture
def run() -> Run:
    def call(*arguments: object) -> tuple[int, str]:
        done = CliRunner().invoke(app, ["data", *map(str, arguments)])
        if done.exception and not isinstance(done.exception, SystemExit):
            raise done.exception
        return done.exit_code, done.stdout

    return call


def test_pack_info_and_verify(images: Path, tmp_path: Path, run: Run) -> None:
    out = tmp_path / "x.h5"
    code, text = run("pack", images, "--out", out)
    assert (code, text.startswith(f"{out}: 12 images, ")) == (0, True)
    assert run("pack", images, "--out", out)[1].startswith(f"{out}: already exists")
    for path in (images, out):
        code, text = run("info", path)
        assert code == 0
        assert "train 8, valid 4" in text
        assert "PNG 100.0%" in text
        assert "all 10 x 30 to 21 x 30" in text
        assert run("verify", path) == (0, f"{path}: 12 images, all can be read\n")


def test_what_cannot_be_read_is_named(images: Path, tmp_path: Path, run: Run) -> None:
    for number in range(7):
        (images / "train" / "a" / f"bad{number}.jpg").write_text("text")
    code, text = run("pack", images, "--out", tmp_path / "x.h5")
    assert code == 0
    assert "skipped, because they cannot be read: 7 images" in text
    assert "bad0.jpg: is no image" in text
    assert f"and 2 more; structlearn data verify {images} lists them all" in text
    code, text = run("verify", images)
    assert code == 1
    assert text.count("is no image") == 7
    assert text.endswith("19 images, 7 cannot be read\n")


def test_json(images: Path, tmp_path: Path, run: Run) -> None:
    (images / "train" / "a" / "bad.jpg").write_text("text")
    out = tmp_path / "x.h5"
    packed = json.loads(run("pack", images, "--out", out, "--size", 12, "--json")[1])
    assert packed["file"] == str(out)
    assert packed["images"] == 12
    assert packed["unreadable"][0]["image"].endswith("bad.jpg")
    about = json.loads(run("info", out, "--json")[1])
    assert about["parts"] == {"train": 8, "valid": 4}
    assert about["changed"] == "size=12,quality=90"
    assert about["pixels"]["most"][0] == 12
    code, text = run("verify", images, "--json")
    assert code == 1
    assert len(json.loads(text)["unreadable"]) == 1


def test_mistakes(tmp_path: Path, run: Run) -> None:
    with pytest.raises(ConfigError, match="there is no such folder"):
        run("info", tmp_path / "none")
    with pytest.raises(ConfigError, match="training images are not here"):
        run("info", tmp_path, "--imagenet")
    assert run("pack", tmp_path)[0] == 2
    assert run("pack", tmp_path, "--out", "x", "--quality", 101)[0] == 2


def test_progress_is_a_line_now_and_then(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(commands, "LINE_EVERY_S", 0.0)
    with commands._progress_display("packed", 1000, sys.stdout) as shown:
        shown.show(401, 2_500_000)
        shown.show(402)
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("packed 401 of 1,000  2.5 MB  ")
    assert lines[0].endswith(" s left")
    assert lines[1].startswith("packed 402 of 1,000  ")


def test_progress_on_a_terminal_is_a_bar_that_goes_away(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")

    class Terminal(io.StringIO):
        encoding = "utf-8"

        def isatty(self) -> bool:
            return True

    out = Terminal()
    with commands._progress_display("verified", 1000, out) as shown:
        shown.show(500)
    assert "verified" in out.getvalue()
    assert "500/1000" in out.getvalue()


@pytest.mark.parametrize("command", ["verify", "pack"])
def test_classes_splits_and_skipped_files_are_reported(images: Path, tmp_path: Path, command: str) -> None:
    (images / "train" / "a" / "photo.heic").write_text("?")
    out = ["--out", str(tmp_path / "x.h5")] if command == "pack" else []
    done = CliRunner().invoke(app, ["data", command, str(images), *out])
    assert "2 classes (a, b); training: 8 images in train/, validation: 4 images in val/" in done.output
    assert "left out 1 file, not read as images: 1 .heic" in done.output
    found = json.loads(CliRunner().invoke(app, ["data", command, str(images), *out, "--json"]).stdout)
    assert (found["names"], found["parts"], found["skipped"]) == (["a", "b"], {"train": 8, "valid": 4}, {".heic": 1})
