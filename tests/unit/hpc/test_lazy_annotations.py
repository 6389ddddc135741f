"""The user's code may annotate, without quotes, with names that exist only under TYPE_CHECKING."""

import inspect
import sys
from types import ModuleType

import pytest
import torch

from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.methods.optim.custom_constructor import _arguments_of, _is_for_model
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.export_formats import write_pt2
from structlearn.hpc.trained.export_model import load_exportable
from structlearn.inspection.fx_graph import trace_graph
from structlearn.structure.size_attributes import names_in_code

CODE = """
from typing import TYPE_CHECKING
import torch
if TYPE_CHECKING:
    from numbers import Real
    from torch import Tensor, nn

class Net(torch.nn.Module):
    only_annotated: Real

    def __init__(self, outputs: Real = 2):
        super().__init__()
        self.hidden, self.head = torch.nn.Linear(4, 8), torch.nn.Linear(8, outputs)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.hidden(x).relu())

def loss(output: Tensor, target: Tensor) -> Tensor:
    return torch.nn.functional.cross_entropy(output, target)

def hits(output: Tensor, target: Tensor) -> Tensor:
    return (output.argmax(1) == target).float().mean()

class Descent(torch.optim.SGD):
    def __init__(self, params: list[Tensor], lr: Real):
        super().__init__(params, lr=lr)

    def step(self, closure: Real | None = None) -> Tensor | None:
        return super().step(closure)

def data(samples: Real = 64) -> dict[str, Tensor]:
    x = torch.linspace(-1, 1, 4 * samples).view(samples, 4)
    parts = {"train": x, "valid": 2 * x, "test": 3 * x}
    return {name: torch.utils.data.TensorDataset(inputs, (x[:, 0] > 0).long()) for name, inputs in parts.items()}

def factory(evaluated: torch.nn.Module, quoted: "nn.Module", forward: nn.Module, number: float, other: Real): ...
"""


@pytest.fixture
def code(monkeypatch):
    module = ModuleType("lazy_code")
    exec(CODE, vars(module))
    monkeypatch.setitem(sys.modules, "lazy_code", module)
    return module


@pytest.mark.usefixtures("code")
def test_a_run_trains_and_exports_it(tmp_path):
    parts = {"model": "Net", "data": "data", "loss": "loss"}
    values = {key: {"name": f"lazy_code:{name}"} for key, name in parts.items()}
    values |= {"optimizer": {"name": "lazy_code:Descent", "lr": 0.1}, "metrics": ["lazy_code:hits"]}
    config = validate_config(values | {"run_dir": str(tmp_path / "run"), "epochs": 1})
    assert run_rank(config, StopRequest(), progress="plain") == 0
    write_pt2(load_exportable(tmp_path / "run"), tmp_path / "model.pt2")
    assert torch.export.load(tmp_path / "model.pt2").module()(torch.zeros(3, 4, device="cpu")).shape == (3, 2)


def test_its_graph_is_traced_and_its_annotations_stay_as_they_were(code):
    graph = trace_graph(code.Net())
    assert [node.target for node in graph.nodes if node.op == "call_module"] == ["hidden", "head"]
    code.Tensor = torch.Tensor
    assert inspect.signature(code.Net.forward).return_annotation is torch.Tensor


def test_an_optimizer_gets_the_model_however_that_is_annotated(code):
    found = [name for name, argument in _arguments_of(code.factory).items() if _is_for_model(argument)]
    assert found == ["evaluated", "quoted", "forward"]


def test_an_attribute_that_is_only_annotated_does_not_count_as_used(code):
    names = names_in_code((code.Net,))
    assert "hidden" in names
    assert "only_annotated" not in names
