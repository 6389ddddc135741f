"""A user's model whose large first layers are frozen."""

from torch import nn


def build():
    model = nn.Sequential(
        nn.Flatten(), nn.Linear(64, 520), nn.ReLU(), nn.Linear(520, 520), nn.ReLU(), nn.Linear(520, 10)
    )
    model[3].weight.data = model[3].weight.data.sign() / 32  # so that the stored file compresses
    model[:4].requires_grad_(False)
    return model
