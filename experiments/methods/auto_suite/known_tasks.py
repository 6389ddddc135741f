"""Short versions of the tasks on which `auto` has done well: those of `optimizers` and `auto_unseen`, and two more."""

import math
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

import suite_data as data
import torch
import unseen_data
import unseen_models
from suite_loops import MakeOptimizer, Task, batches, descend, evaluated, fit, mlp
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from structlearn import models

IMAGE: Final = (1, 28, 28)
CHARACTERS: Final = 65


def perceptron(make: MakeOptimizer, steps: int = 300) -> float:
    """Classify clothes with two hidden layers."""
    return fit(mlp(784, 96, 96, 10), make, data.clothes(flat=True), batch=128, steps=steps)


def cnn(make: MakeOptimizer, steps: int = 200) -> float:
    """Classify clothes with three convolutions and BatchNorm."""
    model = models.build("cnn", IMAGE, 10, channels=[8, 16, 32], kernels=[3, 3, 3], pool=2, hidden=[], norm="batch")
    return fit(model, make, data.clothes(), batch=48, steps=steps)


def gpt(make: MakeOptimizer, steps: int = 200) -> float:
    """Predict characters with a transformer."""
    model = models.build("gpt", (data.CONTEXT,), CHARACTERS, embedding=48, layers=2)
    return fit(model, make, data.characters(), batch=16, steps=steps)


def lstm(make: MakeOptimizer) -> float:
    """Predict characters with an LSTM."""
    model = models.build("lstm", (data.CONTEXT,), CHARACTERS, embedding=32, hidden=96, layers=1, dropout=0)
    return fit(model, make, data.characters(), batch=16, steps=200)


def llama(make: MakeOptimizer) -> float:
    """Predict words with one block of a Llama."""
    model = models.build("llama", (data.CONTEXT,), data.WORDS, embedding=48, layers=1, heads=3)
    return fit(model, make, data.words(), batch=8, steps=200)


class Mixer(nn.Module):
    """Two blocks of an MLP-Mixer (Tolstikhin et al. 2021) on 16 patches."""

    def __init__(self, width: int = 32) -> None:
        super().__init__()
        self.embed, self.norm, self.head = nn.Linear(49, width), nn.LayerNorm(width), nn.Linear(width, 10)
        self.norms = nn.ModuleList(nn.LayerNorm(width) for _ in range(4))
        self.tokens = nn.ModuleList(mlp(16, 32, 16, activation=nn.GELU) for _ in range(2))
        self.channels = nn.ModuleList(mlp(width, 2 * width, width, activation=nn.GELU) for _ in range(2))

    def forward(self, images: Tensor) -> Tensor:
        """Return the logits."""
        x = self.embed(images.view(-1, 4, 7, 4, 7).transpose(2, 3).reshape(-1, 16, 49))
        for block, (tokens, channels) in enumerate(zip(self.tokens, self.channels, strict=True)):
            x = x + tokens(self.norms[2 * block](x).mT).mT
            x = x + channels(self.norms[2 * block + 1](x))
        logits: Tensor = self.head(self.norm(x).mean(1))
        return logits


def mixer(make: MakeOptimizer) -> float:
    """Classify clothes with a Mixer."""
    return fit(Mixer(), make, data.clothes(), batch=40, steps=200)


def _helmholtz_loss(model: nn.Module, points: int) -> Tensor:
    """Return the residual of an equation whose solution is sin(pi x) sin(2 pi y), within a square and on its edge."""
    inside = (2 * torch.rand(points, 2) - 1).requires_grad_()
    value = model(inside)[:, 0]
    (slope,) = torch.autograd.grad(value.sum(), inside, create_graph=True)
    bends = [torch.autograd.grad(slope[:, axis].sum(), inside, create_graph=True)[0][:, axis] for axis in (0, 1)]
    x, y = math.pi * inside.detach().T
    residual = (sum(bends) + value) / (1 - 5 * math.pi**2) - x.sin() * (2 * y).sin()
    edge = 2 * torch.rand(points // 4, 2) - 1
    edge[::2, 0], edge[1::2, 1] = edge[::2, 0].sign(), edge[1::2, 1].sign()
    loss: Tensor = residual.square().mean() + model(edge).square().mean()
    return loss


def pinn(make: MakeOptimizer) -> float:
    """Solve Helmholtz's equation with a physics-informed network."""
    model = mlp(2, 32, 32, 32, 1, activation=nn.Tanh)
    optimizer = make(model)
    for _ in range(400):
        descend(optimizer, _helmholtz_loss(model, 128))
    model.eval()
    return _helmholtz_loss(model, 4096).sqrt().item()


@cache
def _loaded(load: Callable[[], dict[str, TensorDataset]]) -> dict[str, TensorDataset]:
    return load()


def _with_own_loss(build: Callable[[], nn.Module], load: Any, batch: int, steps: int, make: MakeOptimizer) -> float:
    model, parts = build(), _loaded(load)
    optimizer = make(model)
    for _, rows in zip(range(steps), batches(len(parts["train"]), batch), strict=False):
        descend(optimizer, model(*parts["train"][rows]))
    return evaluated(model, lambda: model(*parts["valid"].tensors))


TASKS: Final = {
    "mlp": Task(perceptron, 0.003),
    "cnn": Task(cnn, 0.003),
    "gpt": Task(gpt, 0.003),
    "lstm": Task(lstm, 0.003),
    "llama": Task(llama, 0.003),
    "mixer": Task(mixer, 0.003),
    "pinn": Task(pinn, 0.01),
    "mamba": Task(partial(_with_own_loss, unseen_models.Mamba, unseen_data.questions, 16, 100), 0.003),
    "switch": Task(partial(_with_own_loss, unseen_models.Switch, unseen_data.vowels, 16, 150), 0.003),
    "autoencoder": Task(partial(_with_own_loss, unseen_models.MaskedAutoencoder, unseen_data.clothes, 32, 150), 0.003),
    "flow": Task(partial(_with_own_loss, unseen_models.Flow, unseen_data.digits, 64, 500), 0.003),
}
