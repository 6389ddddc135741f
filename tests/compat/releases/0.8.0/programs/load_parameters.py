"""A user's program. It gives parameters to the one line, and resumes from the two state dicts that it stored."""

import sys

import torch
from torch import nn

import structlearn
from structlearn import methods

torch.manual_seed(0)
x = torch.randn(256, 6)
y = x[:, :1] * x[:, 1:2] + 0.3 * torch.randn(256, 1)


def start():
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(6, 12), nn.ReLU(), nn.Linear(12, 1))
    return model, structlearn.optimizer(model.parameters(), methods.auto(pretrained=False, lr_scale=0.5))


def train(model, optimizer):
    """Take 20 steps, and return the outputs of the averaged weights."""
    optimizer.train()
    for _ in range(20):
        nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    optimizer.eval()
    return model(x).detach()


if sys.argv[1:] == ["store"]:
    model, optimizer = start()
    train(model, optimizer)
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "parameters.pt")
    torch.save(train(model, optimizer), "parameters-outputs.pt")
    optimizer.close()
model, optimizer = start()
state = torch.load("parameters.pt", weights_only=True)
model.load_state_dict(state["model"])
optimizer.load_state_dict(state["optimizer"])
difference = (train(model, optimizer) - torch.load("parameters-outputs.pt", weights_only=True)).abs().max()
optimizer.close()
print("parameters", float(difference))
assert difference < 1e-2
