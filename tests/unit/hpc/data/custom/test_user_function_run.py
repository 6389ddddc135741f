"""Whole runs on data of the user's own: which networks take them, and what is exported."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from devices import DEVICE
from torch import nn

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.run import train_run
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.export_model import export_run

CHANCE = np.random.default_rng(0)
IMAGES = CHANCE.integers(0, 256, (60, 3, 12, 12)).astype(np.uint8)
TOKENS = CHANCE.integers(0, 7, (60, 6))
CLASSES = np.arange(60) % 3
LINES = CHANCE.normal(size=(60, 4, 5))
SMALL = {
    "mlp": {"widths": [12, 8]},
    "cnn": {"channels": [6, 8, 8], "hidden": [12]},
    "lstm": {"hidden": 12, "embedding": 6},
    "vit": {"embedding": 8, "layers": 1},
    "gpt": {"embedding": 8, "layers": 1, "tied": True},
    "llama": {"embedding": 8, "layers": 1, "kv_heads": 2},
}


class Embedded(nn.Module):
    """A class for a whole sequence of tokens."""

    def __init__(self, outputs: int) -> None:
        super().__init__()
        self.embedding, self.head = nn.Embedding(7, 4), nn.Linear(4, outputs)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.head(self.embedding(x).mean(1))
        return y


@pytest.fixture
def trained(tmp_path: Path, user_module: Any) -> Any:
    """Train on what a function returns."""
    user_module.embedded = lambda **sizes: Embedded(sizes["outputs"])
    user_module.linear = lambda input_shape, outputs: nn.Linear(input_shape[-1], outputs)

    def started(x: Any, y: Any, model: str, **more: Any) -> Path:
        user_module.load = lambda: (x, y)
        values = {"run_dir": str(tmp_path / "run"), "epochs": 1, "compute": {"device": DEVICE.type}, **more}
        network = {"name": model, **SMALL.get(model, {})}
        config = validate_config({"data": {"name": "mine:load", "batch_size": 8}, "model": network, **values})
        with StopRequest() as stop:
            assert train_run(config, SingleProcess(), stop, progress="none") == 0
        return tmp_path / "run"

    return started


@pytest.mark.parametrize(
    ("x", "y", "model", "answer"),
    [
        (IMAGES, CLASSES, "cnn", (5, 3)),
        (IMAGES / 255, CLASSES, "mlp", (5, 3)),
        (LINES[:, 0], LINES[:, 1, :2], "mlp", (5, 2)),
        (LINES, LINES * 2, "mine:linear", (5, 4, 5)),
        (TOKENS, (TOKENS + 1) % 7, "lstm", (5, 6, 7)),
        (IMAGES, CLASSES, "vit", (5, 3)),
        (TOKENS, (TOKENS + 1) % 7, "gpt", (5, 6, 7)),
        (TOKENS, (TOKENS + 1) % 7, "llama", (5, 6, 7)),
        (TOKENS, CLASSES, "mine:embedded", (5, 3)),
    ],
)
def test_networks_are_trained_and_exported(trained: Any, x: Any, y: Any, model: str, answer: Any) -> None:
    folder = trained(x, y, model)
    export_run(folder, "pt2", folder / "net.pt2")
    extra = {"structlearn.json": ""}
    program = torch.export.load(folder / "net.pt2", extra_files=extra)
    about = json.loads(extra["structlearn.json"])["data"]
    inputs = (torch.tensor(x[:5]) - about["mean"]) / about["std"]
    assert program.module()(inputs.to(getattr(torch, about["input_type"]))).shape == answer


@pytest.mark.parametrize(
    ("x", "y", "model", "more", "message"),
    [
        (
            TOKENS,
            CLASSES,
            "mlp",
            {},
            "model.name: mlp takes numbers, but the inputs are int64, which stands for tokens",
        ),
        (IMAGES, CLASSES, "lstm", {}, "model.name: lstm takes int64 tokens, but the inputs are numbers"),
        (TOKENS, CLASSES, "lstm", {}, "model.name: lstm has outputs at each position, but this is a classification"),
        (IMAGES, CLASSES, "gpt", {}, "model.name: gpt takes int64 tokens, but the inputs are numbers"),
        (LINES[:, 0], CLASSES, "vit", {}, r"model: vit takes inputs of shape \(channels, height, width\), got \(5,\)"),
        (LINES[:, 0], CLASSES, "cnn", {}, r"model: cnn takes inputs of shape \(channels, height, width\), got \(5,\)"),
        (LINES, LINES, "mlp", {}, r"its outputs have the shape \(8, 5\), but the targets are \(8, 4, 5\)"),
        (
            LINES,
            CLASSES,
            "mlp",
            {"compute": {"channels_last": True, "device": DEVICE.type}},
            "compute.channels_last: only im",
        ),
        (TOKENS, TOKENS, "lstm", {"regularizers": [{"name": "input_noise"}]}, "regularizers.0.name: .*given tokens"),
        (LINES, CLASSES, "mlp", {"regularizers": [{"name": "label_noise", "deviation": 0.1}]}, "takes rate"),
    ],
)
def test_what_does_not_go_together(trained: Any, x: Any, y: Any, model: str, more: Any, message: str) -> None:
    with pytest.raises(RunError, match=message):
        trained(x, y, model, **more)
