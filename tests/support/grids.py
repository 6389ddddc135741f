"""Fields on grids of several sizes, with models that take any grid or only one."""

import torch
from torch import nn


def fields(count, points, seed, power=2):
    """Return sine waves with drawn phases, (count, 1, points), and a power of each."""
    phase = 6.28 * torch.rand(count, 1, 1, generator=torch.Generator().manual_seed(seed))
    waves = torch.sin(6.28 * torch.arange(points) / points + phase)
    return waves, 3 + waves**power


def named_sets(shift=0):
    return {"fine": fields(20, 32, 2 + shift), "coarse": fields(9, 8, 3), "nu=0.01": fields(12, 16, 4, power=3)}


def load(shift=0):
    return {"train": fields(64, 16, 0), "valid": fields(16, 16, 1), "test": named_sets(shift)}


def pointwise(width=8):
    return nn.Sequential(nn.Conv1d(1, width, 1), nn.ReLU(), nn.Conv1d(width, 1, 1))


def dense():
    return nn.Linear(16, 16)
