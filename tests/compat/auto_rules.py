"""Small trainings with each of `auto`'s four earlier rules, which the code of commit beaf15c4 has stopped and finished.

With that code on the path, ``python tests/compat/auto_rules.py`` writes ``auto_rules.pt.xz``.
"""

import copy
import lzma
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import mse_loss

import structlearn
from structlearn import methods

STORED = Path(__file__).with_name("auto_rules.pt.xz")
KINDS = ("scratch", "fine-tuning", "probe", "sparse table")
STOP, END = 102, 300


def build(kind):
    torch.manual_seed(0)
    if kind == "probe":
        return nn.Linear(12, 2)
    if kind == "sparse table":
        return nn.Sequential(nn.Embedding(40, 8, sparse=True), nn.Linear(8, 12), nn.Tanh(), nn.Linear(12, 2))
    model = nn.Sequential(nn.Linear(12, 32), nn.Tanh(), nn.Linear(32, 2))
    if kind == "fine-tuning":
        model[0].weight.data += 0.3 * torch.randn(32, 1) * torch.randn(12)
    return model


def start(kind, **options):
    run = structlearn.prepare(build(kind), methods.auto(**options))
    run.optimizer()
    return run


def loss_of(model, kind, seed, samples=32):
    generator = torch.Generator().manual_seed(seed)
    if kind == "sparse table":
        inputs = torch.randint(40, (samples,), generator=generator)
        targets = torch.stack([inputs.sin(), inputs.cos()], 1)
    else:
        inputs = torch.randn(samples, 12, generator=generator)
        targets = inputs[:, :2].tanh() + inputs[:, 2:4].sin()
    return mse_loss(model(inputs), targets + 0.3 * torch.randn(samples, 2, generator=generator))


def train(run, kind, steps):
    for step in steps:
        loss_of(run.model, kind, step).backward()
        run.active_optimizer.step()
        run.active_optimizer.zero_grad()
    return run


def final_loss(run, kind):
    return loss_of(run.export_model(), kind, END, samples=4096).item()


def store():
    stored = {}
    for kind in KINDS:
        for rule in (1, 2, 3, 4):
            run = train(start(kind, rule=rule), kind, range(STOP))
            stopped = {"state": copy.deepcopy(run.state_dict()), "average": run.export_model().state_dict()}
            stored[kind, rule] = stopped | {"final_loss": final_loss(train(run, kind, range(STOP, END)), kind)}
    with lzma.open(STORED, "wb") as file:
        torch.save(stored, file)


if __name__ == "__main__":
    store()
