"""Weights go into the model that they came from, or a warning says what differs."""

from dataclasses import asdict, replace
from itertools import pairwise
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import resolve_config, resolve_for_resume
from structlearn.hpc.config.model_differences import find_model_differences
from structlearn.hpc.data import load_dataset
from structlearn.hpc.methods.build_model import describe_model
from structlearn.hpc.methods.pretrained.load_weights import PretrainedWeights, load_matching_layers, make_weight_loader
from structlearn.hpc.rank import run_rank
from structlearn.hpc.run import build_components
from structlearn.hpc.run_folder import WARNINGS_FILE
from structlearn.hpc.runtime.errors import ConfigError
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


def chain(*widths):
    return nn.Sequential(*(nn.Linear(*sizes) for sizes in pairwise(widths)))


def named(**layers):
    return nn.ModuleDict(layers)


@pytest.mark.parametrize(
    ("source", "model"),
    [
        (chain(3, 4, 5, 5), chain(3, 4, 11)),
        (named(body=chain(3, 4, 4), head=nn.Linear(4, 11)), named(body=chain(3, 4), head=nn.Linear(4, 11))),
        (llama(layers=2), llama()),
        (chain(3, 4).append(nn.BatchNorm1d(4)), chain(3, 4).append(nn.LayerNorm(4))),
        (chain(3, 4).append(nn.GroupNorm(1, 4)), chain(3, 4).append(nn.BatchNorm1d(4))),
    ],
)
def test_lost_hidden_layers_and_other_norms_are_refused(source, model):
    with pytest.raises(ConfigError, match=r"model\.weights"):
        load(model, source.state_dict())


@pytest.mark.parametrize(
    "source", [named(body=chain(3, 4, 4), pooler=nn.Linear(4, 4), head=nn.Linear(4, 5)), named(body=chain(3, 4, 4, 5))]
)
def test_an_unused_pooler_and_a_replaced_head_are_ordinary(source):
    model = named(body=chain(3, 4, 4), head=nn.Linear(4, 11))
    assert not load(model, source.state_dict())
    assert torch.equal(model.body[1].weight, source.body[1].weight)


def test_tied_tensors_that_differ_are_named_with_the_one_that_counts():
    model, tensors = llama(tied=True), llama().state_dict()
    (warning,) = load(model, tensors)
    assert "tied" in warning
    assert torch.equal(model.head.weight, tensors[warning.split()[-1]])
    assert not load(llama(tied=True), model.state_dict())
    assert not load(llama(), model.state_dict())


def test_omitted_keys_follow_a_folder_and_its_export_and_stay_when_they_are_gone(tmp_path):
    def values(folder, **model):
        return {"run_dir": str(tmp_path / folder), "epochs": 1, "data": {"train_size": 64}, "model": model}

    source = resolve_config(values("source", name="cnn", activation="tanh", width=0.25, dropout=0.1))
    assert run_rank(source, StopRequest(), progress="none") == 0
    export_run(tmp_path / "source", "safetensors", tmp_path / "source.safetensors")
    for name in ("source.safetensors", "source"):
        weights = str(tmp_path / name)
        begun = resolve_config(values("follower", weights=weights))
        assert begun.model == replace(source.model, weights=weights, dropout=0.0)
        config = resolve_config(values(f"after-{name}", weights=weights, activation="relu"))
        freeze_config(config)
        build_components(config, SingleProcess(), SimpleNamespace(requested=False), lambda _: None)
        assert "model.activation: tanh (here relu)" in (tmp_path / f"after-{name}" / WARNINGS_FILE).read_text()
        (tmp_path / name).rename(tmp_path / f"gone-{name}")
        assert resolve_for_resume(values("follower", weights=weights), begun) == begun


def test_a_custom_option_that_is_named_like_a_width_is_compared():
    def configure(**options):
        return resolve_config({"model": MINE | options})

    source, model, warnings = configure(embedding="fourier"), nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 10)), []
    weights = PretrainedWeights("run", (model.state_dict(),) * 2, None, source, None, model=asdict(source.model))
    data = load_dataset(source.data, 0)
    with pytest.raises(ConfigError, match=r"model\.embedding: fourier"):
        make_weight_loader(configure(), SingleProcess(), weights, data, lambda _: None, warnings.append)
    other = configure(embedding="learned")
    make_weight_loader(other, SingleProcess(), weights, data, lambda _: None, warnings.append)(model)
    assert "model.embedding: fourier (here learned)" in warnings[0]
