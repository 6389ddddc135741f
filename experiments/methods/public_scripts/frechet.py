"""Score DCGAN's saved generator: the Fréchet distance to real images, in the features of a small classifier."""

import contextlib
import io
import runpy
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from unittest import mock

import torch
from PIL import Image
from torch import Tensor, nn
from torch.nn import functional

from experiments._shared.shared_data import fashion

BATCHES: Final = 32
BATCH_SIZE: Final = 64


def load_generator(script: Path, options: Sequence[str], weights: Path) -> nn.Module:
    """Let the unchanged script load a generator, in a run of no epochs."""
    arguments = [str(script), *options, "--niter=0", f"--netG={weights}"]
    with mock.patch.object(sys, "argv", arguments), contextlib.redirect_stdout(io.StringIO()):
        generator: nn.Module = runpy.run_path(str(script))["netG"]
    return generator


@torch.no_grad()
def sample(generator: nn.Module) -> Tensor:
    """Return images of 28 by 28 pixels between 0 and 1, always from the same noise."""
    noise = torch.randn(BATCHES, BATCH_SIZE, 100, 1, 1, generator=torch.Generator().manual_seed(0))
    images = torch.cat([generator(batch) for batch in noise])
    return functional.interpolate((images + 1) / 2, size=28, mode="bilinear")


def save_row(images: Tensor, path: Path) -> None:
    """Save the first images side by side."""
    row = torch.cat(list(images[:16, 0]), dim=1)
    path.parent.mkdir(exist_ok=True)
    Image.fromarray((255 * row).byte().numpy()).save(path)


def load_features(data: Path, stored: Path) -> nn.Module:
    """Return the hidden layers of a classifier of Fashion-MNIST. It trains for one epoch unless `stored` exists."""
    torch.manual_seed(0)
    convolutions = [nn.Conv2d(1, 16, 5, 2), nn.ReLU(), nn.Conv2d(16, 32, 3, 2), nn.ReLU()]
    features = nn.Sequential(*convolutions, nn.Flatten(), nn.Linear(800, 64), nn.ReLU())
    if not stored.exists():
        real = fashion(data)
        classifier = nn.Sequential(features, nn.Linear(64, 10))
        optimizer = torch.optim.Adam(classifier.parameters(), lr=3e-3)
        for images, labels in zip(real.inputs.split(100), real.targets.split(100), strict=True):
            optimizer.zero_grad()
            functional.cross_entropy(classifier(images), labels).backward()
            optimizer.step()
        print(
            "accuracy of the classifier:", (classifier(real.test_inputs).argmax(1) == real.test_targets).float().mean()
        )
        torch.save(features.state_dict(), stored)
    features.load_state_dict(torch.load(stored, weights_only=True))
    return features


@torch.no_grad()
def distance(images: Tensor, features: nn.Module, data: Path) -> float:
    """Return the squared Fréchet distance between Gaussians fitted to the features of `images` and of the test set."""
    real = features(fashion(data).test_inputs).double().T
    fake = features((images - 0.45) / 0.25).double().T  # standardized as in shared_data.py
    cross = torch.linalg.eigvals(real.cov() @ fake.cov()).real.clamp(min=0).sqrt().sum()
    return float((real.mean(1) - fake.mean(1)).square().sum() + real.cov().trace() + fake.cov().trace() - 2 * cross)
