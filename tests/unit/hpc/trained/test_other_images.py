"""A model of images scores and predicts the same, in whatever form its new images are stored."""

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest
from PIL import Image

from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.predictions import predict
from structlearn.hpc.trained.score_samples import evaluate
from tests.support.with_sgd import resolve_with_sgd

IDS = ["n00000001", "n00000002", "n00000003"]
LAST = np.random.default_rng(0).integers(256, size=(30, 8, 8, 3), dtype=np.uint8)
FIRST, CLASSES = LAST.transpose(0, 3, 1, 2), np.arange(30) % 3
TEST = range(24, 30)


def save(folder: Path, numbers: range, name: Any) -> Path:
    for number in numbers:
        path = folder / name(number)
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(LAST[number]).save(path, "PNG")
    return folder


def by_id(number: int) -> str:
    return f"{IDS[number % 3]}/{number}.png"


def train(run_dir: Path, data: dict[str, Any]) -> Path:
    model = {"name": "cnn", "channels": [4], "hidden": []}
    values = {"epochs": 1, "model": model, "data": {"batch_size": 8, **data}, "run_dir": str(run_dir)}
    assert run_rank(resolve_with_sgd(values), StopRequest(), progress="none") == 0
    return run_dir


@pytest.fixture(scope="module")
def imagenet_run(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, float]:
    """A run's folder and its test loss."""
    folder = tmp_path_factory.mktemp("imagenet")
    save(folder / "data/train", range(24), by_id)
    save(folder / "data/val", TEST, by_id)
    data = {"name": "imagenet", "root": str(folder / "data"), "size": 6, "centre": 0.5, "validation": 0.0}
    run_dir = train(folder / "run", data)
    return run_dir, evaluate(run_dir)["test_loss"]


@pytest.mark.parametrize(
    "layout", ["ids", "numbers", "only val", "tiny", "published", "images first", "images last", "Images"]
)
def test_a_copy_of_the_test_images_scores_as_they_did(imagenet_run, tmp_path, layout):
    run_dir, loss = imagenet_run
    data = {"root": str(tmp_path)}
    if layout == "numbers":
        save(tmp_path, TEST, lambda number: f"{number % 3}/{number}.png")
    elif layout == "tiny":
        save(tmp_path, TEST, "images/val_{}.png".format)
        (tmp_path / "val_annotations.txt").write_text("".join(f"val_{i}.png\t{IDS[i % 3]}\t0\n" for i in TEST))
    elif layout == "published":
        save(tmp_path, TEST, "val/ILSVRC2012_val_{:08d}.JPEG".format)
        rows = "".join(f"ILSVRC2012_val_{i:08d},{IDS[i % 3]} 1 2 3 4\n" for i in TEST)
        (tmp_path / "LOC_val_solution.csv").write_text(f"ImageId,PredictionString\n{rows}")
    else:
        save(tmp_path / "val" if layout == "only val" else tmp_path, TEST, by_id)
    if layout == "images last":
        data["name"] = "images"
    elif layout in {"images first", "Images"}:
        data = {"name": layout.split()[0], **data}
    assert evaluate(run_dir, data)["test_loss"] == pytest.approx(loss, rel=1e-5)


def test_some_of_the_classes_keep_their_outputs_and_unknown_ones_are_refused(imagenet_run, tmp_path, capsys):
    run_dir = imagenet_run[0]
    shutil.rmtree(save(tmp_path, TEST, by_id) / IDS[0])
    found = predict(run_dir, tmp_path, probabilities=True)["probabilities"]
    loss = -np.log(found[range(4), [1, 1, 2, 2]]).mean()
    assert evaluate(run_dir, {"root": str(tmp_path)})["test_loss"] == pytest.approx(loss, rel=1e-4)
    assert "2 of the model's 3" in capsys.readouterr().err
    for name in IDS[1:]:  # some numbers do not tell where they start
        (tmp_path / name).rename(tmp_path / str(IDS.index(name)))
    with pytest.raises(ConfigError, match="does not know the class"):
        evaluate(run_dir, {"root": str(tmp_path)})


FORMS = {
    "bytes": lambda images, classes: (images, classes),
    "fractions": lambda images, classes: (images / 255, classes),
    "dicts": lambda images, classes: [{"x": x / 255, "label": int(y)} for x, y in zip(images, classes, strict=True)],
}


@pytest.fixture(scope="module", params=FORMS)
def array_run(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, str]]:
    """The folder of a run on images with the channels last, and the form of its samples."""
    form, module = FORMS[request.param], ModuleType("my_images")
    vars(module).update(
        load=lambda: {"train": form(LAST[:24], CLASSES[:24]), "test": form(LAST[24:], CLASSES[24:])},
        last=lambda: form(LAST[24:], CLASSES[24:]),
        first=lambda: form(FIRST[24:], CLASSES[24:]),
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "my_images", module)
        yield train(tmp_path_factory.mktemp("arrays") / "run", {"name": "my_images:load"}), request.param


def test_new_arrays_may_have_the_channels_first_or_last(array_run):
    run_dir, form = array_run
    loss = evaluate(run_dir)["test_loss"]
    for name, images in {"last": LAST[24:], "first": FIRST[24:]}.items():
        assert evaluate(run_dir, {"name": f"my_images:{name}"})["test_loss"] == pytest.approx(loss, rel=1e-5)
        inputs = [{"x": image / 255} for image in images] if form == "dicts" else images
        found = predict(run_dir, inputs, probabilities=True)["probabilities"]
        assert -np.log(found[range(6), CLASSES[24:]]).mean() == pytest.approx(loss, rel=1e-4)


def test_image_files_get_the_size_and_scale_of_the_training_arrays(array_run, tmp_path):
    run_dir, form = array_run
    data = {"name": "images", "root": str(save(tmp_path, TEST, lambda number: f"{number % 3}/{number}.png"))}
    if form == "dicts":
        with pytest.raises(ConfigError, match=r"data\.name"):
            evaluate(run_dir, data)
    else:
        assert evaluate(run_dir, data)["test_loss"] == pytest.approx(evaluate(run_dir)["test_loss"], rel=1e-4)
