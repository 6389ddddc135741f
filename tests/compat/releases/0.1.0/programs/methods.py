"""A program written against 0.1.0: every public name that its README and docs/ use."""

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from structlearn import models
from structlearn.alrao import adopt
from structlearn.maxmin import convert
from structlearn.models import width_for
from structlearn.penalties import penalise
from structlearn.pruning import BnLasso, Norm, ScaLP
from structlearn.regularizers import Reve, Shade
from structlearn.scala import adopt as scale
from structlearn.scala import unscaled
from structlearn.structure import Plan, Structure

torch.manual_seed(0)
inputs, classes = torch.randn(256, 20), torch.randint(0, 4, (256,))


def plain() -> nn.Module:
    return nn.Sequential(nn.Linear(20, 16), nn.ReLU(), nn.Linear(16, 12), nn.ReLU(), nn.Linear(12, 4))


def mlp() -> nn.Module:
    return models.build("mlp", (20,), 4, widths=[16, 12])


# Alrao, adopted in one line, also with Adam and for regression.
for options in ({}, {"optimizer": "adam"}):
    net, optimizer = adopt(plain(), **options)
    first = None
    for _ in range(60):
        loss = net.loss(net(inputs), classes)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        first = first or float(loss.detach().mean())
    net.eval()
    assert net(inputs).shape == (256, 4)
    assert net.best()(inputs).shape == (256, 4)
adopt(nn.Sequential(nn.Linear(20, 8), nn.ReLU(), nn.Linear(8, 1)), task="regression")

# Structure, plans and pruners around a loop of one's own.
model = plain()
structure = Structure(model, inputs[:2])
assert structure.sets and structure.fixed is not None
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
pruner = Norm(structure, penalty="group_lasso", strength=1e-2, proximal=True)
for _ in range(3):
    cross_entropy(model(inputs), classes).backward()
    pruner.regularise()
    optimizer.step()
    pruner.after_step(optimizer)
    optimizer.zero_grad()
    pruner.cut(pruner.plan(), optimizer)
    pruner.after_epoch(0.5)
structure.apply(Plan({"0": (0, 3, 4)}), optimizer)
assert model[0].out_features == 3
assert ScaLP and BnLasso

# Scalings, MaxMin, widths.
scaled = scale(plain())
assert unscaled(scaled)(inputs).shape == (256, 4)
assert convert(plain(), inputs[:2]).model(inputs).shape == (256, 4)
assert mlp()(inputs).shape == (256, 4)
width, count = width_for("lenet", (1, 28, 28), 10, parameters=20_000)
assert abs(count - 20_000) < 1_000

# Regularisers and penalties.
model = plain()
shade, reve = Shade(model, inputs[:2], strength=1e-3), Reve(model, strength=1e-4)
penalty = penalise(model, "group_lasso", strength=0.1 / len(inputs))
(cross_entropy(model(inputs), classes) + shade.loss(classes) + reve.loss(classes)).backward()
penalty.regularise()
print("methods: every name works")
