"""A program written against 0.1.2. It continues ScaLP towards a target, from a state of the default optimizer."""

import sys

import torch
from torch import nn

import structlearn
from structlearn import methods

torch.manual_seed(0)
x = torch.rand(128, 6) * 2 - 1
y = (x[:, 0] > x[:, 1]).long()
model = nn.Sequential(nn.Linear(6, 24), nn.ReLU(), nn.Linear(24, 2))


def start():
    run = structlearn.prepare(model, methods.scalp(target={"flops": 0.5}), example=x[:2], steps=120)
    return run, run.optimizer()


def train(run, optimizer, steps):
    for _ in range(steps):
        run.loss(run.model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()


if sys.argv[1:] == ["store"]:
    run, optimizer = start()
    train(run, optimizer, 30)
    torch.save([run.state_dict(), run.model(x).detach()], "target.pt")
state, outputs = torch.load("target.pt", weights_only=True)
run, optimizer = start()
run.load_state_dict(state)
torch.testing.assert_close(run.model(x), outputs, atol=1e-4, rtol=0)
train(run, optimizer, 90)
small = run.export_model()
assert next(layer for layer in small.modules() if isinstance(layer, nn.Linear)).out_features <= 12
assert (small(x).argmax(1) == y).float().mean() > 0.9
