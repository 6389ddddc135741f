"""Image tasks: their data as tensors in memory, their models, and the parts of the loop that all sides share."""

import gzip
import math
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple, cast

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn

from structlearn.models import build
from structlearn.models.torchvision_weights import from_published

IMAGENETTE_CLASSES: Final = [0, 217, 482, 491, 497, 566, 569, 571, 574, 701]
"""The numbers of Imagenette's classes in ImageNet."""


class Samples(NamedTuple):
    """Standardized images, or windows of text, and their classes."""

    images: Tensor
    classes: Tensor


class Task(NamedTuple):
    """A model, its data and the length of its training."""

    title: str
    model: Callable[..., nn.Module]
    """Returns the model, and takes a factor on its widths."""
    dataset: str
    train_samples: int
    batch_size: int
    steps: int


def _read_fashion(folder: Path, split: str) -> tuple[np.ndarray, np.ndarray]:
    def read(name: str, header: int) -> np.ndarray:
        file = folder / f"{'t10k' if split == 'test' else split}-{name}-ubyte.gz"
        return np.frombuffer(gzip.decompress(file.read_bytes()), np.uint8, offset=header)

    return read("images-idx3", 16).reshape(-1, 28, 28, 1), read("labels-idx1", 8)


def _read_folders(folder: Path, side: int) -> tuple[np.ndarray, np.ndarray]:
    files = [(file, number) for number, each in enumerate(sorted(folder.iterdir())) for file in sorted(each.iterdir())]
    images = [Image.open(file).convert("RGB").resize((side, side), Image.Resampling.BICUBIC) for file, _ in files]
    return np.stack(images), np.array([number for _, number in files])


@cache
def read_split(folder: Path, dataset: str, split: str) -> Samples:
    """Return a published split in a fixed random order. Decoded images are kept in a file beside the data set."""
    if not (file := folder / f"{dataset}-{split}.npz").exists():
        if dataset == "fashion-mnist":
            images, classes = _read_fashion(folder / dataset, split)
        elif dataset == "cifar10":
            images, classes = _read_folders(folder / dataset / split, 16)
        else:
            images, classes = _read_folders(folder / dataset / ("val" if split == "test" else split), 64)
        order = np.random.default_rng(0).permutation(len(images))
        np.savez(file, images=images[order], classes=classes[order])
    with np.load(file) as saved:
        pixels, classes = torch.from_numpy(saved["images"]).permute(0, 3, 1, 2), torch.from_numpy(saved["classes"])
    return Samples((pixels.float() / 255 - 0.45) / 0.25, classes.long())


def load(task: Task, folder: Path, part: str) -> Samples:
    """Return the samples for "train", "valid" (up to 10,000 training images that are not trained on) or "test"."""
    if part == "test":
        return read_split(folder, task.dataset, "test")
    count = task.train_samples
    chosen = slice(count) if part == "train" else slice(count, count + 10_000)
    return Samples(*(each[chosen] for each in read_split(folder, task.dataset, "train")))


def _convolution(inputs: int, outputs: int, size: int = 3, stride: int = 1) -> list[nn.Module]:
    return [nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), nn.BatchNorm2d(outputs)]


def _with_head(layers: list[nn.Module], width: int) -> nn.Module:
    model = nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(width, 10))
    return cast("nn.Module", model.to(memory_format=torch.channels_last))  # type: ignore[call-overload]


def mlp(width: float = 1.0) -> nn.Module:
    """Return a perceptron with two hidden layers of 256 units."""
    return build("mlp", (1, 28, 28), 10, widths=(round(256 * width),) * 2)


def vgg(width: float = 1.0) -> nn.Module:
    """Return a VGG with BatchNorm: convolutions of 32, 64, 64, 128 and 128 channels, and two max poolings."""
    layers, before = [], 3
    for number, channels in enumerate(round(each * width) for each in (32, 64, 64, 128, 128)):
        layers += [*_convolution(before, channels), nn.ReLU(), *[nn.MaxPool2d(2)] * (number in (0, 2))]
        before = channels
    return _with_head(layers, before)


class Block(nn.Module):
    """A residual block. One that halves the resolution has the shortcut of ResNet-D (He et al. 2019)."""

    def __init__(self, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        self.branch = nn.Sequential(
            *_convolution(inputs, outputs, stride=stride), nn.ReLU(), *_convolution(outputs, outputs)
        )
        self.shortcut = nn.Sequential(*([nn.AvgPool2d(2), *_convolution(inputs, outputs, 1)] if stride > 1 else []))

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the rectified sum of branch and shortcut."""
        return torch.relu(self.branch(inputs) + self.shortcut(inputs))


def resnet(width: float = 1.0) -> nn.Module:
    """Return a ResNet-8, with stages of 24, 48 and 96 channels."""
    first, second, third = (round(each * width) for each in (24, 48, 96))
    blocks = [Block(first, first, 1), Block(first, second, 2), Block(second, third, 2)]
    return _with_head([*_convolution(3, first), nn.ReLU(), *blocks], third)


def mobilenet(width: float = 1.0) -> nn.Module:
    """Return a MobileNet: a convolution of 32 channels, then four depthwise separable ones of 64 to 256."""
    before = round(32 * width)
    layers = [*_convolution(3, before), nn.ReLU()]
    for full, stride in ((64, 2), (128, 2), (128, 1), (256, 1)):
        channels = round(full * width)
        depthwise = nn.Conv2d(before, before, 3, stride, 1, groups=before, bias=False)
        layers += [depthwise, nn.BatchNorm2d(before), nn.ReLU(), *_convolution(before, channels, 1), nn.ReLU()]
        before = channels
    return _with_head(layers, before)


def pretrained_resnet18() -> nn.Module:
    """Return timm's ResNet-18, trained on ImageNet, with the outputs of Imagenette's ten classes."""
    from huggingface_hub import hf_hub_download
    from safetensors.torch import load_file

    weights = load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"))
    weights |= {name: weights[name][IMAGENETTE_CLASSES] for name in ("fc.weight", "fc.bias")}
    model = build("resnet18", (3, 64, 64), 10, stem="imagenet")
    model.load_state_dict(from_published("resnet18", model, weights))
    return model


TASKS: Final = {
    "mlp": Task("MLP, Fashion-MNIST", mlp, "fashion-mnist", 30_000, 256, 2500),
    "vgg": Task("VGG, CIFAR-10", vgg, "cifar10", 4000, 64, 1250),
    "resnet": Task("ResNet-8, CIFAR-10", resnet, "cifar10", 4000, 64, 1250),
}


def batches(task: Task, samples: Samples, steps: int, seed: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield shuffled passes over the samples, the same for every side. Every other batch of photographs is mirrored."""
    generator, needed, count = torch.Generator().manual_seed(seed), steps * task.batch_size, len(samples.classes)
    order = torch.cat([torch.randperm(count, generator=generator) for _ in range(needed // count + 1)])
    for step, indices in enumerate(order.split(task.batch_size)[:steps]):
        images = samples.images[indices]
        mirrored = step % 2 and task.dataset == "cifar10"
        yield _in_layout(task, images.flip(3) if mirrored else images), samples.classes[indices]


def _in_layout(task: Task, images: Tensor) -> Tensor:
    return images.contiguous(
        memory_format=torch.channels_last if task.dataset == "cifar10" else torch.contiguous_format
    )


def example(task: Task, samples: Samples, size: int = 2) -> Tensor:
    """Return the first images."""
    return _in_layout(task, samples.images[:size])


def set_rate(optimizer: torch.optim.Optimizer, lr: float, step: int, steps: int) -> None:
    """Set the learning rate of a step: it rises linearly for 5 % of the steps, then falls to zero along a cosine."""
    warmup = steps // 20
    factor = (step + 1) / warmup if step < warmup else (1 + math.cos(math.pi * (step - warmup) / (steps - warmup))) / 2
    for group in optimizer.param_groups:
        group["lr"] = lr * factor


@torch.no_grad()
def accuracy(task: Task, model: nn.Module, samples: Samples) -> float:
    """Return the accuracy in percent."""
    model.eval()
    predicted = torch.cat([model(_in_layout(task, each)).argmax(-1) for each in samples.images.split(100)])
    return 100 * float((predicted == samples.classes).float().mean())
