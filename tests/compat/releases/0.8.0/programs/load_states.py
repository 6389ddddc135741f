"""A user's program. It continues trainings from the states that it stored in their middle."""

import sys

import torch
from torch import nn

import structlearn
from structlearn import methods

torch.manual_seed(0)
x = torch.rand(256, 6) * 2 - 1
y = (x[:, 0] + x[:, 1] + torch.rand(256) > 0.5).long()
SGD = [torch.optim.SGD], {"lr": 0.1, "momentum": 0.9}
DEFAULT = [], {}
CASES = {
    "default optimizer": ([methods.label_smoothing()], DEFAULT),
    "average of wrapped layers": ([methods.alrao(), methods.ema(decay=0.99)], DEFAULT),
    "average of masked layers": ([methods.magnitude(share=0.5), methods.ema(decay=0.99)], SGD),
    "shade": ([methods.shade(strength=1e-3)], SGD),
    "auto": ([methods.auto()], DEFAULT),
    "automatic decay": ([methods.auto(weight_decay="auto")], DEFAULT),
    "automatic penalty": ([methods.l2_penalty(strength="auto")], SGD),
}


def start(chosen, optimizer):
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(6, 12), nn.ReLU(), nn.Linear(12, 2))
    run = structlearn.prepare(model, *chosen, example=x[:2], samples=128)
    return run, run.optimizer(*optimizer[0], **optimizer[1])


def train(run, optimizer):
    """Train on half of the samples for four epochs, and return the outputs for the others."""
    for _ in range(4):
        run.model.train()
        for rows in torch.arange(128).split(32):
            run.loss(run.model(x[rows]), y[rows]).backward()
            optimizer.step()
            optimizer.zero_grad()
        outputs = run.export_model().eval()(x[128:]).detach()
        loss = nn.functional.cross_entropy(outputs, y[128:]).item()
        run.end_epoch(-loss, valid_loss=loss)
    return outputs


for name, case in CASES.items():
    file = name.replace(" ", "-")
    if sys.argv[1:] == ["store"]:
        run, optimizer = start(*case)
        train(run, optimizer)
        torch.save(run.state_dict(), f"{file}.pt")
        torch.save(train(run, optimizer), f"{file}-outputs.pt")
    run, optimizer = start(*case)
    run.load_state_dict(torch.load(f"{file}.pt", weights_only=True))
    difference = (train(run, optimizer) - torch.load(f"{file}-outputs.pt", weights_only=True)).abs().max()
    print(name, float(difference))
    assert difference < 1e-3, name
