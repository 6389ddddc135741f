"""A program written against 0.1.2. It resumes a loop's state, and loads a pruned folder, that it stored then."""

import json
import sys
from pathlib import Path

import structlearn
import torch
from structlearn import methods
from torch import nn

torch.manual_seed(0)
x = torch.randn(256, 12)
y = (x[:, 0] * x[:, 1] + 0.5 * torch.randn(256) > 0).long()
net = nn.Sequential(nn.Linear(12, 48), nn.ReLU(), nn.Linear(48, 32), nn.ReLU(), nn.Linear(32, 2))
untouched = net[0].weight.clone()


def start():
    run = structlearn.prepare(net, methods.auto(), methods.budget(flops=0.4), example=x[:2], steps=80)
    return run, run.optimizer()


def train(run, optimizer, steps):
    for _ in range(steps):
        run.loss(run.model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    return loss_of(run.export_model())


def loss_of(model):
    return nn.functional.cross_entropy(model(x), y).item()


if sys.argv[1:] == ["store"]:
    run, optimizer = start()
    train(run, optimizer, 20)
    torch.save(run.state_dict(), "loop.pt")
    Path("loop.json").write_text(json.dumps(train(run, optimizer, 60)))
    structlearn.save_pruned(run, "small")
stored = json.loads(Path("loop.json").read_text())
assert train(*start(), 80) < 0.65
assert torch.equal(net[0].weight, untouched), "prepare trains a copy"
run, optimizer = start()
run.load_state_dict(torch.load("loop.pt", weights_only=True))
assert abs(train(run, optimizer, 60) - stored) < 0.1 * stored, "a stored state resumes"
assert abs(loss_of(structlearn.load_pruned("small", net)) - stored) < 1e-5, "a pruned folder loads"
print("loop:", stored)
