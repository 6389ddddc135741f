"""A user's program. It continues trainings with its own methods from the states that it stored between two cuts."""

import sys
from pathlib import Path

import torch
from torch import nn

import structlearn
from structlearn import methods

sys.path.insert(0, str(Path.cwd()))
import own

torch.manual_seed(0)
x = torch.randn(160, 6)
y = (x[:, 0] + x[:, 1] + torch.randn(160) > 0).long()
CASES = {
    "own-classes": lambda: [own.OuterMomentum(), own.GrowingCuts(), own.Pull()],
    "own-criterion": lambda: [methods.budget(flops=0.5, criterion=own.taylor)],
}


def start(chosen):
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(6, 24), nn.Tanh(), nn.Linear(24, 2))
    run = structlearn.prepare(model, *chosen, example=x[:2], steps=50)
    return run, run.optimizer(torch.optim.SGD, lr=0.1)


def train(run, optimizer, epochs):
    """Take five steps in each epoch, and return the outputs."""
    for _ in range(epochs):
        for rows in torch.arange(160).split(32):
            run.loss(run.model(x[rows]), y[rows]).backward()
            optimizer.step()
            optimizer.zero_grad()
        outputs = run.export_model()(x).detach()
        run.end_epoch(-nn.functional.cross_entropy(outputs, y).item())
    return outputs


for name, choose in CASES.items():
    if sys.argv[1:] == ["store"]:
        run, optimizer = start(choose())
        train(run, optimizer, 3)
        torch.save(run.state_dict(), f"{name}.pt")
        torch.save(train(run, optimizer, 7), f"{name}-outputs.pt")
        run.finish()
    run, optimizer = start(choose())
    run.load_state_dict(torch.load(f"{name}.pt", weights_only=True))
    width = run.model[0].out_features
    difference = (train(run, optimizer, 7) - torch.load(f"{name}-outputs.pt", weights_only=True)).abs().max()
    run.finish()
    print(name, width, run.model[0].out_features, float(difference))
    assert 24 > width > run.model[0].out_features, name
    assert difference < 1e-3, name
