"""A model whose state dict describes its constructor under `_metadata`, as those of neuraloperator do."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import structlearn
from structlearn import ConfigError
from structlearn.hpc.trained.export_model import export_run
from structlearn.torch_utils.state_tree import flatten_state, unflatten_state

pytestmark = pytest.mark.cpu

X = torch.randn(48, 1, 8, generator=torch.Generator().manual_seed(0))


class Operator(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Conv1d(1, 4, 3, padding=1), nn.Conv1d(4, 1, 1)

    def forward(self, x):
        return self.last(nn.functional.gelu(self.first(x)))

    def state_dict(self, *args, **keys):
        state = super().state_dict(*args, **keys)
        state["_metadata"] = {"width": 4, "activation": nn.functional.gelu}
        return state

    def load_state_dict(self, state, *args, **keys):
        state.pop("_metadata", None)
        return super().load_state_dict(state, *args, **keys)


class NeedsMetadata(Operator):
    def load_state_dict(self, state, *args, **keys):
        self.activation = state["_metadata"]["activation"]
        return super().load_state_dict(state, *args, **keys)


def wrapped():
    return nn.Sequential(Operator())


def train(run_dir, build, epochs=2, **model):
    data = {"train": (X[:32], X[:32].roll(1, -1)), "valid": (X[32:], X[32:].roll(1, -1))}
    data = {"name": data, "batch_size": 8}
    model = {"name": f"{__name__}:{build.__name__}", **model}
    optimizer = {"name": "sgd", "lr": 0.05}
    return structlearn.train(
        model=model, data=data, optimizer=optimizer, epochs=epochs, run_dir=run_dir, progress="none"
    )


@pytest.mark.parametrize("build", [Operator, wrapped])
def test_it_trains_resumes_loads_and_exports(tmp_path, build):
    train(tmp_path / "whole", build)
    train(tmp_path / "resumed", build, epochs=1)
    summary = train(tmp_path / "resumed", build)
    whole, resumed = structlearn.load(tmp_path / "whole"), structlearn.load(tmp_path / "resumed")
    assert torch.equal(whole(X), resumed(X))
    assert summary["valid_loss"] == pytest.approx((resumed(X[32:]) - X[32:].roll(1, -1)).square().mean().item())

    export_run(tmp_path / "resumed", "safetensors", tmp_path / "net.safetensors")
    new = build()
    new.load_state_dict(load_file(tmp_path / "net.safetensors"))
    assert torch.equal(new(X), whole(X))
    assert train(tmp_path / "on", build, weights=str(tmp_path / "whole"))["valid_loss"] < summary["valid_loss"]


def test_a_model_that_needs_the_entry_is_refused_before_training(tmp_path):
    with pytest.raises(ConfigError, match="_metadata"):
        train(tmp_path, NeedsMetadata)


def test_only_metadata_that_cannot_be_stored_is_left_out():
    assert unflatten_state(*flatten_state({"_metadata": {"version": 2}})) == {"_metadata": {"version": 2}}
    assert unflatten_state(*flatten_state({"_metadata": {"function": print}, "steps": 3})) == {"steps": 3}
    with pytest.raises(TypeError, match="function"):
        flatten_state({"function": print})
