"""Weights go into the model that they came from, or a warning says what differs."""

from dataclasses import asdict
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.model_differences import find_model_differences
from structlearn.hpc.data import load_dataset
from structlearn.hpc.methods.build_model import describe_model
from structlearn.hpc.methods.pretrained.load_weights import PretrainedWeights, load_matching_layers, make_weight_loader
from structlearn.hpc.rank import run_rank
from structlearn.hpc.run import build_components
from structlearn.hpc.run_folder import WARNINGS_FILE
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.export_model import export_run
from structlearn.models import build

LLAMA, MINE = {"name": "llama"}, {"name": "mine:make"}


@pytest.mark.parametrize(
    ("source", "model", "expected"),
    [
        (LLAMA | {"heads": 8}, LLAMA | {"tied": True}, ["model.heads: 8 (here 4)", "model.tied: false (here true)"]),
        ({"name": "gpt", "heads": 8}, LLAMA, ["model.name: gpt (here llama)"]),
        ({"name": "mlp", "batch_norm": True}, {"name": "mlp"}, ["model.norm: batch (here none)"]),
        ({"name": "mlp", "batch_norm": True}, {"name": "mlp", "norm": "batch"}, []),
        ({"name": "resnet18"}, {"name": "resnet18", "norm": "batch", "stem": "cifar"}, []),
        (LLAMA | {"init_std": 0.1, "dropout": 0.1}, LLAMA | {"freeze": "head", "weights": "run"}, []),
        (MINE | {"sizes": {"depth": 2}}, MINE | {"weights": "run"}, ["model.sizes.depth: 2 (here left out)"]),
        (MINE | {"api_key": "s3cr3t-Value1"}, MINE | {"api_key": "0ther-Value22"}, []),
    ],
)
def test_the_keys_that_change_a_trained_model_are_named(source, model, expected):
    trained, new = (resolve_config({"model": section}).model for section in (source, model))
    assert find_model_differences(asdict(trained), new) == expected
    if source["name"] != MINE["name"]:  # an export would import it
        assert find_model_differences(describe_model(trained), new) == expected


def llama(**keys):
    return build("llama", (4,), 11, **{"embedding": 8, "heads": 2, "layers": 1} | keys)


def load(model, tensors):
    warnings = []
    load_matching_layers(model, "file", (tensors, tensors), "mine:make", 11, warn=warnings.append)
    return warnings


def test_tensors_without_a_place_are_named_but_not_those_of_a_new_output_layer():
    tensors = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 5), nn.Linear(5, 5)).state_dict()
    (warning,) = load(nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 11)), tensors)
    assert "use 2.weight, 2.bias of file" in warning


def test_tied_tensors_that_differ_are_named_with_the_one_that_counts():
    model, tensors = llama(tied=True), llama().state_dict()
    (warning,) = load(model, tensors)
    assert "tied" in warning
    assert torch.equal(model.head.weight, tensors[warning.split()[-1]])
    assert not load(llama(tied=True), model.state_dict())
    assert not load(llama(), model.state_dict())


def test_a_run_keeps_the_warning_for_a_folder_and_for_its_export(tmp_path):
    def configure(name, **model):
        values = {"epochs": 1, "data": {"train_size": 64}, "optimizer": {"name": "sgd"}}
        return resolve_config(values | {"run_dir": str(tmp_path / name), "model": {"widths": [8], **model}})

    assert run_rank(configure("source", activation="tanh"), StopRequest(), progress="none") == 0
    export_run(tmp_path / "source", "safetensors", tmp_path / "source.safetensors")
    for name in ("source", "source.safetensors"):
        config = configure(f"after-{name}", weights=str(tmp_path / name))
        freeze_config(config)
        build_components(config, SingleProcess(), SimpleNamespace(requested=False), lambda _: None)
        assert "model.activation: tanh (here relu)" in (tmp_path / f"after-{name}" / WARNINGS_FILE).read_text()


def test_a_custom_option_that_is_named_like_a_width_is_compared():
    def configure(**options):
        return resolve_config({"model": MINE | options})

    source, model, warnings = configure(embedding="fourier"), nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 10)), []
    weights = PretrainedWeights("run", (model.state_dict(),) * 2, None, source, None, model=asdict(source.model))
    data = load_dataset(source.data, 0)
    make_weight_loader(configure(), SingleProcess(), weights, data, lambda _: None, warnings.append)(model)
    assert "model.embedding: fourier (here left out)" in warnings[0]
