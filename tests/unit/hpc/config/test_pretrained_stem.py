"""A model with two forms takes that of its trained weights."""

import json

import pytest

from structlearn import models
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import resolve_config, resolve_for_resume, validate_config

SHAPED = ["alexnet", "vgg11", "googlenet", "mobilenet_v2", "resnet18", "resnet50", "densenet121"]


def shapes_of(name, stem):
    model = models.build(name, (3, 64, 64), 10, stem=stem, width=0.1)
    return {key: {"shape": list(value.shape)} for key, value in model.state_dict().items()}


def write_header(path, header):
    text = json.dumps(header).encode()
    path.write_bytes(len(text).to_bytes(8, "little") + text)
    return str(path)


def values(name, weights, size, **keys):
    return {"data": {"name": "images", "root": "x", "size": size}, "model": {"name": name, "weights": weights, **keys}}


def stems(name, weights):
    """Return the stem that small and large images get."""
    return [resolve_config(values(name, weights, size)).model.stem for size in (64, 224)]


@pytest.mark.parametrize("name", SHAPED)
def test_the_shapes_of_a_file_decide(tmp_path, name):
    path = tmp_path / "w.safetensors"
    assert stems(name, write_header(path, shapes_of(name, "imagenet"))) == ["imagenet", "auto"]
    assert stems(name, write_header(path, shapes_of(name, "cifar"))) == ["auto", "cifar"]


def test_an_export_says_its_stem(tmp_path):
    about = {"model": {"stem": "auto"}, "data": {"input_shape": [3, 128, 128]}}
    weights = write_header(tmp_path / "w.safetensors", {"__metadata__": {"structlearn": json.dumps(about)}})
    assert stems("mobilenet_v1", weights) == ["imagenet", "auto"]


def test_a_run_says_its_stem(tmp_path):
    freeze_config(validate_config(values("mobilenet_v1", None, 32) | {"run_dir": str(tmp_path)}))
    assert stems("mobilenet_v1", str(tmp_path)) == ["auto", "cifar"]


def test_the_checkpoint_decides_for_a_run_on_custom_data(tmp_path):
    freeze_config(
        validate_config({"run_dir": str(tmp_path), "data": {"name": "mine:load"}, "model": {"name": "resnet18"}})
    )
    tensors = {f"answer/{key}": each for key, each in shapes_of("resnet18", "imagenet").items()}
    (tmp_path / "checkpoints" / "step-1").mkdir()
    manifest = {"manifest": {"files": {"shared.h5": {"tensors": tensors}}}}
    (tmp_path / "checkpoints" / "step-1" / "manifest.json").write_text(json.dumps(manifest))
    assert stems("resnet18", str(tmp_path)) == ["imagenet", "auto"]


def test_a_given_stem_and_that_of_a_begun_run_stay(tmp_path):
    weights = write_header(tmp_path / "w.safetensors", shapes_of("resnet18", "imagenet"))
    assert resolve_config(values("resnet18", weights, 64, stem="cifar")).model.stem == "cifar"
    given = values("resnet18", weights, 64)
    given["data"]["continue_order"] = False  # the other default that weights bring
    earlier, today = validate_config(given), resolve_config(given)
    assert resolve_for_resume(given, earlier) == earlier
    (tmp_path / "w.safetensors").unlink()
    assert resolve_for_resume(given, today) == today != earlier
