"""A program written against 0.1.0. It continues a training with Alrao from the two state dicts that it stored."""

import sys

import torch
from torch import nn

from structlearn.alrao import adopt

torch.manual_seed(0)
x = torch.rand(64, 6) * 2 - 1
y = (x[:, 0] > x[:, 1]).long()


def start():
    return adopt(nn.Sequential(nn.Linear(6, 12), nn.Tanh(), nn.Linear(12, 2)), lr_max=0.1)


def train(model, optimizer):
    for _ in range(10):
        model.loss(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.best()(x).detach()


if sys.argv[1:] == ["store"]:
    model, optimizer = start()
    train(model, optimizer)
    torch.save([model.state_dict(), optimizer.state_dict()], "loop.pt")
    torch.save(train(model, optimizer), "loop-outputs.pt")
model, optimizer = start()
for part, state in zip((model, optimizer), torch.load("loop.pt", weights_only=True)):
    part.load_state_dict(state)
torch.testing.assert_close(train(model, optimizer), torch.load("loop-outputs.pt", weights_only=True), atol=1e-4, rtol=0)
