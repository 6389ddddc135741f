"""A user's program. It resumes from the two state dicts that it stored, between two cuts."""

import json
import sys
from pathlib import Path

import torch
from torch import nn

import structlearn
from structlearn import methods

torch.manual_seed(0)
x = torch.randn(2048, 12)
y = (x[:, 0] * x[:, 1] + 0.5 * torch.randn(2048) > 0).long()


def build():
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(12, 48), nn.ReLU(), nn.Linear(48, 32), nn.ReLU(), nn.Linear(32, 2))


def start():
    model = build()
    return model, structlearn.optimizer(model, methods.budget(flops=0.4), steps=80)


def train(model, optimizer, steps):
    model.train()
    for _ in range(steps):
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    return loss_of(model)


def loss_of(model):
    return nn.functional.cross_entropy(model.eval()(x), y).item()


if sys.argv[1:] == ["store"]:
    model, optimizer = start()
    train(model, optimizer, 20)
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "loop.pt")
    Path("loop.json").write_text(json.dumps(train(model, optimizer, 60)))
    torch.save(model.state_dict(), "small.pt")
stored = json.loads(Path("loop.json").read_text())
assert train(*start(), 80) < 0.6
model, optimizer = start()
state = torch.load("loop.pt", weights_only=True)
model.load_state_dict(state["model"])
optimizer.load_state_dict(state["optimizer"])
assert abs(train(model, optimizer, 60) - stored) < 0.05 * stored, "two state dicts resume"
small = structlearn.load_pruned(torch.load("small.pt", weights_only=True), build())
assert abs(loss_of(small) - stored) < 1e-5, "a pruned state dict loads"
data = torch.utils.data.TensorDataset(x, y)
structlearn.train(model=build(), data=data, optimizer="auto", epochs=3, run_dir="objects")
assert sum(weight.numel() for weight in structlearn.load("pruned").parameters()) < 1500, "a run's model loads"
print("loop:", stored)
