"""A user's program. It loads the folder in which it stored a pruned model."""

import sys

import torch
from torch import nn

import structlearn
from structlearn import methods

torch.manual_seed(0)
x = torch.rand(64, 6)
model = nn.Sequential(nn.Linear(6, 32), nn.ReLU(), nn.Linear(32, 2))
if sys.argv[1:] == ["store"]:
    run = structlearn.prepare(model, methods.auto(), methods.budget(flops=0.5), example=x[:2], steps=40)
    optimizer = run.optimizer()
    for _ in range(40):
        run.loss(run.model(x), x[:, :2].argmax(1)).backward()
        optimizer.step()
        optimizer.zero_grad()
    structlearn.save_pruned(run, "small")
    torch.save(run.export_model()(x).detach(), "small-outputs.pt")
torch.testing.assert_close(
    structlearn.load_pruned("small", model)(x), torch.load("small-outputs.pt", weights_only=True)
)
