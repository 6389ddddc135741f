"""Small programs as users of PyTorch write them. They have no random layer, and know nothing of structlearn."""

from collections.abc import Callable
from dataclasses import dataclass, field

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import Dataset

SIZES = {"train": 52, "valid": 13, "test": 19}
"""No batch size of the tests divides any of them."""
ROWS, FEATURES, CLASSES = sum(SIZES.values()), 5, 3
PROGRAMS = {}


@dataclass
class Program:
    """A model, its Datasets by split, and its loss: a function, a class with its options, or None for the model's."""

    model: nn.Module
    data: dict[str, Dataset]
    loss: Callable | None = nn.CrossEntropyLoss
    loss_options: dict = field(default_factory=dict)

    def build_loss(self):
        return self.loss(**self.loss_options) if isinstance(self.loss, type) else self.loss


def program(function):
    PROGRAMS[function.__name__] = function
    return function


def build_program(name):
    """Return new objects, with the same values in every call and process."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(154)
        return PROGRAMS[name]()


class SampleList(Dataset):
    def __init__(self, samples):
        self.samples = samples

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        return self.samples[index]


def divide(samples):
    remaining = iter(samples)
    return {split: SampleList([next(remaining) for _ in range(size)]) for split, size in SIZES.items()}


def pairs(inputs, targets):
    return divide(zip(inputs, targets, strict=True))


def labeled_points():
    points = torch.randn(ROWS, FEATURES)
    return points, points[:, :CLASSES].argmax(1)


def network(outputs=CLASSES, *, inputs=FEATURES, middle=nn.Identity):
    return nn.Sequential(nn.Linear(inputs, 7), nn.Tanh(), middle(), nn.Linear(7, outputs))


@program
def classifier():
    return Program(network(), pairs(*labeled_points()))


@program
def batch_norm():
    return Program(network(middle=lambda: nn.BatchNorm1d(7)), pairs(*labeled_points()))


@program
def flat_targets():
    points = torch.randn(ROWS, FEATURES)
    return Program(network(1).append(nn.Flatten(0)), pairs(points, 3 + 2 * points[:, 0]), nn.MSELoss)


@program
def sigmoid_and_bce():
    points = torch.randn(ROWS, FEATURES)
    return Program(network(1).append(nn.Sigmoid()), pairs(points, (points[:, :1] > 0).float()), nn.BCELoss)


class FromBytes(nn.Module):
    def forward(self, pixels):
        return pixels.flatten(1) / 127.5 - 1


@program
def uint8_inputs():
    pixels = torch.randint(256, (ROWS, 4, 4, 3), dtype=torch.uint8)
    return Program(nn.Sequential(FromBytes(), network(inputs=48)), pairs(pixels, pixels[:, 0, 0].argmax(1)))


class WithCode(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder, self.head = network(4), nn.Linear(4, CLASSES)

    def forward(self, points):
        code = self.encoder(points)
        return code, self.head(code)


def with_small_code(outputs, labels):
    code, logits = outputs
    return functional.cross_entropy(logits, labels) + 0.1 * code.square().mean()


@program
def tuple_outputs():
    return Program(WithCode(), pairs(*labeled_points()), with_small_code)


@program
def ignore_index():
    images = torch.randn(ROWS, CLASSES, 5, 5)
    masks = images.argmax(1)
    for row, mask in enumerate(masks):
        mask[: row % 4] = 255
    model = nn.Conv2d(CLASSES, CLASSES, 3, padding=1)
    return Program(model, pairs(images, masks), loss_options={"ignore_index": 255})


class PriorAdjustedLoss(nn.Module):
    """Tracks the classes' frequencies, so labels that it sees in the wrong mode change the weights."""

    def __init__(self):
        super().__init__()
        self.register_buffer("prior", torch.full((CLASSES,), 1 / CLASSES))

    def forward(self, logits, labels):
        loss = functional.cross_entropy(logits + self.prior.log(), labels)
        if self.training:
            self.prior.lerp_(functional.one_hot(labels, CLASSES).float().mean(0), 0.2)
        return loss


@program
def loss_with_buffer():
    return Program(network(), pairs(*labeled_points()), PriorAdjustedLoss)


class TemperedLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.log_scale = nn.Parameter(torch.zeros(()))

    def forward(self, logits, labels):
        return functional.cross_entropy(logits * self.log_scale.exp(), labels)


@program
def loss_with_parameter():
    return Program(network(), pairs(*labeled_points()), TemperedLoss)


class Ramp(nn.Module):
    def __init__(self):
        super().__init__()
        self.calls = 0

    def forward(self, hidden):
        if self.training:
            self.calls += 1
        return hidden * (1 + self.calls / 20)


@program
def plain_attribute():
    return Program(network(middle=Ramp), pairs(*labeled_points()))


class PeakScaling(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("peak", torch.ones(7))

    def forward(self, hidden):
        if self.training:
            self.peak.lerp_(hidden.detach().abs().amax(0), 0.3)
        return hidden / self.peak.clone()


@program
def buffer_that_training_reads():
    return Program(network(middle=PeakScaling), pairs(*labeled_points()))


@program
def parameter_hooks():
    model = network()
    model[0].weight.register_hook(torch.tril)
    model[-1].bias.register_hook(lambda gradient: 0.1 * gradient)
    return Program(model, pairs(*labeled_points()))


class MeanTeacher(nn.Module):
    def __init__(self):
        super().__init__()
        self.student, self.teacher = network(), network().requires_grad_(False)

    def forward(self, points):
        if self.training:
            for name, weight in self.teacher.named_parameters():
                weight.data.mul_(0.8).add_(self.student.get_parameter(name).data, alpha=0.2)
        return {"student": self.student(points), "teacher": self.teacher(points)}


def with_consistency(outputs, labels):
    return functional.cross_entropy(outputs["student"], labels) + functional.mse_loss(*outputs.values())


@program
def momentum_teacher():
    return Program(MeanTeacher(), pairs(*labeled_points()), with_consistency)


class GrowingInputs(SampleList):
    scale = 1.0

    def set_epoch(self, epoch):
        self.scale = 0.5 + epoch / 4

    def __getitem__(self, index):
        point, label = self.samples[index]
        return self.scale * point, label


@program
def set_epoch():
    data = pairs(*labeled_points())
    return Program(network(), data | {"train": GrowingInputs(data["train"].samples)})


class ForceField(nn.Module):
    def __init__(self):
        super().__init__()
        self.energy = nn.Sequential(nn.Linear(FEATURES, 7), nn.Softplus(), nn.Linear(7, 1, bias=False))

    @torch.enable_grad()
    def forward(self, positions):
        positions = positions.detach().requires_grad_()
        return -torch.autograd.grad(self.energy(positions).sum(), positions, create_graph=self.training)[0]


@program
def grad_in_forward():
    positions = torch.randn(ROWS, FEATURES)
    return Program(ForceField(), pairs(positions, -positions), nn.MSELoss)


@program
def float64():
    points = torch.randn(ROWS, FEATURES, dtype=torch.float64)
    return Program(network(2).double(), pairs(points, points[:, :2].sin()), nn.MSELoss)


class MaskedMean(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(9, FEATURES), network()

    def forward(self, tokens, mask, labels=None):
        logits = self.head((self.embedding(tokens) * mask[..., None]).sum(1) / mask.sum(1, keepdim=True))
        return {"logits": logits} | ({} if labels is None else {"loss": functional.cross_entropy(logits, labels)})


@program
def dicts_with_own_loss():
    samples = [
        {"tokens": tokens, "mask": torch.arange(6) <= row % 6, "labels": int(tokens[0]) % CLASSES}
        for row, tokens in enumerate(torch.randint(9, (ROWS, 6)))
    ]
    return Program(MaskedMean(), divide(samples), loss=None)
