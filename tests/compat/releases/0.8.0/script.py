"""A user's script for a sweep."""

import sys
from pathlib import Path

import torch

import structlearn

torch.manual_seed(0)
x, model = torch.randn(64, 4), torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=float(sys.argv[1]), momentum=0.5)
job = structlearn.job()
for epoch in job.epochs(6, model=model, optimizer=optimizer):
    loss = (model(x) - x[:, :1]).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    job.log(valid_loss=loss)
    with Path("epochs.txt").open("a") as file:
        print(sys.argv[1], epoch, file=file)
