"""A user's program. It continues to prune models of many classes, from the states that it stored before their cuts."""

import sys

import torch
from torch import nn

import structlearn
from structlearn import methods

torch.manual_seed(0)
y = torch.randint(40, (256,))
x = torch.randn(40, 4)[y] + 0.3 * torch.randn(256, 4)
CASES = {
    "scalp with a target": methods.scalp(target={"parameters": 0.7}),
    "scalp": methods.scalp(),
    "norm": methods.norm(strength=0.001),
}


def start(method):
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(4, 10), nn.BatchNorm1d(10), nn.ReLU(), nn.Linear(10, 40))
    run = structlearn.prepare(model, method, example=x[:2], samples=256, steps=64)
    return run, run.optimizer(torch.optim.SGD, lr=0.2)


def train(run, optimizer, epochs):
    for _ in range(epochs):
        run.model.train()
        for rows in torch.arange(256).split(32):
            run.loss(run.model(x[rows]), y[rows]).backward()
            optimizer.step()
            optimizer.zero_grad()
        outputs = run.export_model().eval()(x[:8]).detach()
        run.end_epoch(-nn.functional.cross_entropy(outputs, y[:8]).item())
    return outputs


for name, method in CASES.items():
    file = name.replace(" ", "-")
    if sys.argv[1:] == ["store"]:
        run, optimizer = start(method)
        train(run, optimizer, 1)
        torch.save(run.state_dict(), f"{file}.pt")
        torch.save(train(run, optimizer, 7), f"{file}-outputs.pt")
    run, optimizer = start(method)
    run.load_state_dict(torch.load(f"{file}.pt", weights_only=True))
    difference = (train(run, optimizer, 7) - torch.load(f"{file}-outputs.pt", weights_only=True)).abs().max()
    print(name, float(difference))
    assert difference < 1e-3, name
