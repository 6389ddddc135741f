"""Weights of torchvision and timm compute here what they compute there.

Neither library is installed for the tests. Their networks are written out below, by the names that their weights have.
"""

from itertools import pairwise
from typing import ClassVar

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import adaptive_avg_pool2d, max_pool2d, relu, relu6

from structlearn.models import build
from structlearn.models.torchvision_weights import PUBLISHED, from_published

WIDTH = 1 / 8
SIZE = (3, 64, 64)


def c(channels: int) -> int:
    return round(channels * WIDTH)


class Named(nn.Module):
    """Layers by dotted names; a network's forward pass calls them by these."""

    def __init__(self) -> None:
        super().__init__()
        self.steps: list[str] = []

    def add(self, name: str, layer: nn.Module) -> None:
        *path, leaf = name.split(".")
        place: nn.Module = self
        for part in path:
            if not hasattr(place, part):
                place.add_module(part, nn.Module())
            place = getattr(place, part)
        place.add_module(leaf, layer)

    def conv(self, name: str, before: int, after: int, kernel: int = 1, stride: int = 1, **options) -> None:
        self.add(name, nn.Conv2d(before, after, kernel, stride, **{"padding": kernel // 2, "bias": False, **options}))

    def __call__(self, x: Tensor, *names: str) -> Tensor:
        for name in names:
            x = self.get_submodule(name)(x)
        return x if names else self.forward(x)


class ResNet(Named):
    def __init__(self, depths: tuple[int, ...], kernels: tuple[int, ...], expansion: int) -> None:
        super().__init__()
        self.blocks, self.number, before = [], len(kernels), c(64)
        self.conv("conv1", 3, before, 7, 2)
        self.add("bn1", nn.BatchNorm2d(before))
        for stage, depth in enumerate(depths, 1):
            filters = c(64 * 2 ** (stage - 1))
            for at in range(depth):
                name, stride, start = f"layer{stage}.{at}", 2 if stage > 1 and at == 0 else 1, before
                for place, kernel in enumerate(kernels, 1):
                    after = filters * (expansion if place == len(kernels) else 1)
                    self.conv(
                        f"{name}.conv{place}", before, after, kernel, stride if place == kernels.index(3) + 1 else 1
                    )
                    self.add(f"{name}.bn{place}", nn.BatchNorm2d(after))
                    before = after
                if stride > 1 or start != before:
                    self.conv(f"{name}.downsample.0", start, before, 1, stride)
                    self.add(f"{name}.downsample.1", nn.BatchNorm2d(before))
                self.blocks.append(name)
        self.add("fc", nn.Linear(before, 10))

    def forward(self, x: Tensor) -> Tensor:
        x = max_pool2d(relu(self(x, "conv1", "bn1")), 3, 2, 1)
        for name in self.blocks:
            y = x
            for place in range(1, self.number + 1):
                y = self(y, f"{name}.conv{place}", f"{name}.bn{place}")
                y = relu(y) if place < self.number else y
            short = hasattr(self.get_submodule(name), "downsample")
            x = relu(y + (self(x, f"{name}.downsample.0", f"{name}.downsample.1") if short else x))
        return self(x.mean((2, 3)), "fc")


class Vgg(Named):
    """With BatchNorm; timm has convolutions where torchvision has linear layers."""

    def __init__(self, depths: tuple[int, ...], *, timm: bool = False) -> None:
        super().__init__()
        place, before, self.depths, self.timm = 0, 3, depths, timm
        for depth, filters in zip(depths, (64, 128, 256, 512, 512), strict=True):
            for _ in range(depth):
                self.conv(f"features.{place}", before, c(filters), 3, bias=True)
                self.add(f"features.{place + 1}", nn.BatchNorm2d(c(filters)))
                place, before = place + 3, c(filters)
            place += 1
        if timm:
            self.conv("pre_logits.fc1", before, c(4096), 7, padding=0, bias=True)
            self.conv("pre_logits.fc2", c(4096), c(4096), bias=True)
            self.add("head.fc", nn.Linear(c(4096), 10))
        else:
            sizes = (before * 49, c(4096), c(4096), 10)
            for number, (one, other) in enumerate(pairwise(sizes)):
                self.add(f"classifier.{3 * number}", nn.Linear(one, other))

    def forward(self, x: Tensor) -> Tensor:
        place = 0
        for depth in self.depths:
            for _ in range(depth):
                x = relu(self(x, f"features.{place}", f"features.{place + 1}"))
                place += 3
            x, place = max_pool2d(x, 2), place + 1
        x = adaptive_avg_pool2d(x, 7)
        if self.timm:
            x = relu(self(relu(self(x, "pre_logits.fc1")), "pre_logits.fc2"))
            return self(x.flatten(1), "head.fc")
        return self(relu(self(relu(self(x.flatten(1), "classifier.0")), "classifier.3")), "classifier.6")


class AlexNet(Named):
    def __init__(self) -> None:
        super().__init__()
        self.conv("features.0", 3, c(64), 11, 4, padding=2, bias=True)
        self.conv("features.3", c(64), c(192), 5, bias=True)
        for place, before, after in ((6, 192, 384), (8, 384, 256), (10, 256, 256)):
            self.conv(f"features.{place}", c(before), c(after), 3, bias=True)
        for place, before, after in ((1, c(256) * 36, c(4096)), (4, c(4096), c(4096)), (6, c(4096), 10)):
            self.add(f"classifier.{place}", nn.Linear(before, after))

    def forward(self, x: Tensor) -> Tensor:
        for place in (0, 3, 6, 8, 10):
            x = relu(self(x, f"features.{place}"))
            x = max_pool2d(x, 3, 2) if place in {0, 3, 10} else x
        x = adaptive_avg_pool2d(x, 6).flatten(1)
        return self(relu(self(relu(self(x, "classifier.1")), "classifier.4")), "classifier.6")


class DenseNet(Named):
    def __init__(self) -> None:
        super().__init__()
        new = c(32)
        before = 2 * new
        self.conv("features.conv0", 3, before, 7, 2)
        self.add("features.norm0", nn.BatchNorm2d(before))
        for block, depth in enumerate((6, 12, 24, 16), 1):
            for layer in range(1, depth + 1):
                name = f"features.denseblock{block}.denselayer{layer}"
                self.add(f"{name}.norm1", nn.BatchNorm2d(before))
                self.conv(f"{name}.conv1", before, 4 * new)
                self.add(f"{name}.norm2", nn.BatchNorm2d(4 * new))
                self.conv(f"{name}.conv2", 4 * new, new, 3)
                before += new
            if block < 4:
                self.add(f"features.transition{block}.norm", nn.BatchNorm2d(before))
                self.conv(f"features.transition{block}.conv", before, before // 2)
                before //= 2
        self.add("features.norm5", nn.BatchNorm2d(before))
        self.add("classifier", nn.Linear(before, 10))

    def forward(self, x: Tensor) -> Tensor:
        x = max_pool2d(relu(self(x, "features.conv0", "features.norm0")), 3, 2, 1)
        for block, depth in enumerate((6, 12, 24, 16), 1):
            for layer in range(1, depth + 1):
                name = f"features.denseblock{block}.denselayer{layer}"
                y = self(relu(self(x, f"{name}.norm1")), f"{name}.conv1")
                x = torch.cat([x, self(relu(self(y, f"{name}.norm2")), f"{name}.conv2")], 1)
            if block < 4:
                x = self(relu(self(x, f"features.transition{block}.norm")), f"features.transition{block}.conv")
                x = nn.functional.avg_pool2d(x, 2)
        return self(relu(self(x, "features.norm5")).mean((2, 3)), "classifier")


class MobileNet(Named):
    """Version 2. Each step of `blocks` is a convolution, its BatchNorm, and whether an activation follows."""

    def __init__(self, *, timm: bool = False) -> None:
        super().__init__()
        self.parts: list[tuple[bool, list[tuple[str, str, bool]]]] = []
        before, number = c(32), 0
        self.ends = [("conv_stem", "bn1"), ("conv_head", "bn2")] if timm else [
            (f"features.{place}.0", f"features.{place}.1") for place in (0, 18)
        ]  # fmt: skip
        self.both(*self.ends[0], 3, before, 3, 2)
        table = (
            (1, 16, 1, 1),
            (6, 24, 2, 2),
            (6, 32, 3, 2),
            (6, 64, 4, 2),
            (6, 96, 3, 1),
            (6, 160, 3, 2),
            (6, 320, 1, 1),
        )
        for stage, (factor, filters, repeats, first) in enumerate(table):
            for at in range(repeats):
                number += 1
                stride, wide, after = 1 if at else first, before * factor, c(filters)
                there = f"blocks.{stage}.{at}." if timm else f"features.{number}.conv."
                if timm:
                    names = [("conv_pw", "bn1"), ("conv_dw", "bn2"), ("conv_pwl", "bn3")]
                    names = names if stage else [("conv_dw", "bn1"), ("conv_pw", "bn2")]
                else:
                    names = [("0.0", "0.1"), ("1.0", "1.1"), ("2", "3")] if stage else [("0.0", "0.1"), ("1", "2")]
                names = [(there + conv, there + norm) for conv, norm in names]
                if stage:
                    self.both(*names[0], before, wide)
                self.both(*names[-2], wide, wide, 3, stride, groups=wide)
                self.both(*names[-1], wide, after)
                steps = [(*each, each is not names[-1]) for each in names]
                self.parts.append((stride == 1 and before == after, steps))
                before = after
        self.both(*self.ends[1], before, c(1280))
        self.last = "classifier" if timm else "classifier.1"
        self.add(self.last, nn.Linear(c(1280), 10))

    def both(self, conv: str, norm: str, before: int, after: int, *sizes: int, **options) -> None:
        self.conv(conv, before, after, *sizes, **options)
        self.add(norm, nn.BatchNorm2d(after))

    def forward(self, x: Tensor) -> Tensor:
        x = relu6(self(x, *self.ends[0]))
        for residual, steps in self.parts:
            y = x
            for conv, norm, active in steps:
                y = self(y, conv, norm)
                y = relu6(y) if active else y
            x = x + y if residual else y
        return self(relu6(self(x, *self.ends[1])).mean((2, 3)), self.last)


class GoogLeNet(Named):
    """With the poolings of ours, which begin one pixel earlier than those of torchvision."""

    MODULES: ClassVar = {
        "3a": (64, 96, 128, 16, 32, 32), "3b": (128, 128, 192, 32, 96, 64),
        "4a": (192, 96, 208, 16, 48, 64), "4b": (160, 112, 224, 24, 64, 64), "4c": (128, 128, 256, 24, 64, 64),
        "4d": (112, 144, 288, 32, 64, 64), "4e": (256, 160, 320, 32, 128, 128),
        "5a": (256, 160, 320, 32, 128, 128), "5b": (384, 192, 384, 48, 128, 128),
    }  # fmt: skip

    def __init__(self) -> None:
        super().__init__()
        self.both("conv1", 3, c(64), 7, 2)
        self.both("conv2", c(64), c(64))
        self.both("conv3", c(64), c(192), 3)
        before = c(192)
        for name, sizes in self.MODULES.items():
            one, three_before, three, five_before, five, pool = map(c, sizes)
            self.both(f"inception{name}.branch1", before, one)
            self.both(f"inception{name}.branch2.0", before, three_before)
            self.both(f"inception{name}.branch2.1", three_before, three, 3)
            self.both(f"inception{name}.branch3.0", before, five_before)
            self.both(f"inception{name}.branch3.1", five_before, five, 3)
            self.both(f"inception{name}.branch4.1", before, pool)
            before = one + three + five + pool
        self.both("aux1.conv", c(512), 8)  # for training, and not in our network
        self.add("fc", nn.Linear(before, 10))

    def both(self, name: str, before: int, after: int, *sizes: int) -> None:
        self.conv(f"{name}.conv", before, after, *sizes)
        self.add(f"{name}.bn", nn.BatchNorm2d(after, eps=1e-3))

    def act(self, x: Tensor, *names: str) -> Tensor:
        for name in names:
            x = relu(self(x, f"{name}.conv", f"{name}.bn"))
        return x

    def forward(self, x: Tensor) -> Tensor:
        x = max_pool2d(self.act(x, "conv1"), 3, 2, 1)
        x = max_pool2d(self.act(x, "conv2", "conv3"), 3, 2, 1)
        for name in self.MODULES:
            at = f"inception{name}"
            x = max_pool2d(x, 3, 2, 1) if name in {"4a", "5a"} else x
            parts = [self.act(x, f"{at}.branch1"), self.act(x, f"{at}.branch2.0", f"{at}.branch2.1")]
            parts += [self.act(x, f"{at}.branch3.0", f"{at}.branch3.1")]
            x = torch.cat([*parts, self.act(max_pool2d(x, 3, 1, 1), f"{at}.branch4.1")], 1)
        return self(x.mean((2, 3)), "fc")


THEIRS = {
    "alexnet": AlexNet,
    "vgg11": lambda: Vgg((1, 1, 2, 2, 2)),
    "vgg16": lambda: Vgg((2, 2, 3, 3, 3)),
    "vgg19": lambda: Vgg((2, 2, 4, 4, 4)),
    "vgg16 of timm": lambda: Vgg((2, 2, 3, 3, 3), timm=True),
    "googlenet": GoogLeNet,
    "mobilenet_v2": MobileNet,
    "mobilenet_v2 of timm": lambda: MobileNet(timm=True),
    "resnet18": lambda: ResNet((2, 2, 2, 2), (3, 3), 1),
    "resnet50": lambda: ResNet((3, 4, 6, 3), (1, 3, 1), 4),
    "resnet101": lambda: ResNet((3, 4, 23, 3), (1, 3, 1), 4),
    "densenet121": DenseNet,
}


def trained(which: str) -> nn.Module:
    """Their network with random weights, and statistics as after training; in evaluation."""
    torch.manual_seed(0)
    model = THEIRS[which]().double().eval()
    with torch.no_grad():
        for name, each in model.state_dict().items():
            if name.endswith(("running_var", "bn.weight", "norm.weight")):
                each.uniform_(0.5, 2)
            elif name.endswith(("running_mean", "bias")):
                each.normal_(std=0.3)
    return model


def ours(which: str) -> nn.Module:
    name = which.partition(" ")[0]
    activation = "relu6" if name == "mobilenet_v2" else "relu"
    return build(name, SIZE, 10, width=WIDTH, stem="imagenet", activation=activation).double().eval()


def test_all_published_networks_are_here() -> None:
    assert {which.partition(" ")[0] for which in THEIRS} == PUBLISHED.keys()


@pytest.mark.parametrize("which", THEIRS)
def test_their_weights_compute_here_what_they_compute_there(which: str) -> None:
    there, here = trained(which), ours(which)
    found = from_published(which.partition(" ")[0], here, there.state_dict())
    state = here.state_dict()
    assert found.keys() == state.keys()
    here.load_state_dict({name: value.reshape(state[name].shape) for name, value in found.items()})
    x = torch.randn(2, *SIZE, dtype=torch.float64)
    torch.testing.assert_close(here(x), there(x), rtol=1e-9, atol=1e-9)
    assert here(x).std() > 1e-6


def test_names_of_the_published_densenet_file_are_known() -> None:
    there, here = trained("densenet121").state_dict(), ours("densenet121")
    older = {name.replace("norm1.", "norm.1.").replace("conv2.", "conv.2."): value for name, value in there.items()}
    assert older.keys() != there.keys()
    found = from_published("densenet121", here, older)
    assert found.keys() == here.state_dict().keys()


@pytest.mark.parametrize("which", ["resnet50", "vgg16", "alexnet"])
def test_weights_of_another_network_are_none(which: str) -> None:
    assert from_published("resnet18", ours("resnet18"), trained(which).state_dict()) == {}
    assert from_published("mlp", build("mlp", (4,), 3), trained(which).state_dict()) == {}
