"""The six tasks of this experiment. Three are those of `image_tasks.py`, which other experiments use too."""

from pathlib import Path
from typing import Final

import torch
from torch import nn

from experiments._shared import image_tasks, shared_data
from experiments._shared.image_tasks import Samples, Task
from experiments.methods.budget_pruning.attention_models import Gpt, Vit

VALID_IMAGES: Final = 3000
VALID_WINDOWS: Final = 200

TASKS: Final = {name: image_tasks.TASKS[name] for name in ("mlp", "vgg", "resnet")} | {
    "gpt": Task("GPT, Shakespeare", Gpt, "shakespeare", 16_000, 8, 1200),
    "mobilenet": Task("MobileNet, CIFAR-10", image_tasks.mobilenet, "cifar10", 40_000, 32, 1500),
    "vit": Task("ViT, Fashion-MNIST", Vit, "fashion-mnist", 50_000, 32, 1000),
}


def load(task: Task, folder: Path) -> tuple[Samples, Samples, Samples]:
    """Return the samples for training, validation and testing."""
    if task.dataset == "shakespeare":
        inputs, targets, *held_out = shared_data.shakespeare(folder)
        train = Samples(inputs[: task.train_samples], targets[: task.train_samples])
        return train, Samples(inputs[-VALID_WINDOWS:], targets[-VALID_WINDOWS:]), Samples(*held_out)
    train, valid, test = (image_tasks.load(task, folder, part) for part in ("train", "valid", "test"))
    return train, Samples(valid.images[:VALID_IMAGES], valid.classes[:VALID_IMAGES]), test


def new_model(task: Task, seed: int, width: float = 1.0) -> nn.Module:
    """Return the task's model with a factor on its widths."""
    torch.manual_seed(seed)
    return task.model(width)
