"""The pretrained models, their data, and what all sides of a task share. The splits are the same for every seed."""

import csv
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple, cast

import numpy as np
import pandas as pd
import torch
from huggingface_hub import hf_hub_download
from PIL import Image
from safetensors.torch import load_file
from torch import Tensor, nn

from experiments._shared import shared_data
from structlearn.models import build
from structlearn.models.torchvision_weights import from_published

type Splits = dict[str, tuple[Tensor, Tensor]]


class MiniLM(nn.Module):
    """The pretrained MiniLM, with a new head on the mean of each question's tokens."""

    def __init__(self) -> None:
        from transformers import AutoModel

        super().__init__()
        self.bert = AutoModel.from_pretrained(shared_data.MINILM, add_pooling_layer=False).train()
        self.head = nn.Linear(384, 6)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits of padded questions. They run as one sequence without padding; a mask keeps them apart."""
        questions, positions = tokens.nonzero(as_tuple=True)
        packed = tokens[questions, positions][None]
        hidden = self.bert(
            input_ids=packed,
            token_type_ids=torch.zeros_like(packed),
            position_ids=positions[None],
            attention_mask=(questions[:, None] == questions)[None, None],
        ).last_hidden_state[0]
        sums = hidden.new_zeros(len(tokens), 384).index_add(0, questions, hidden)
        return cast("Tensor", self.head(sums / tokens.count_nonzero(1)[:, None]))


def resnet() -> nn.Module:
    """Return timm's ResNet-18, trained on ImageNet, with a new output layer."""
    model = build("resnet18", (3, 32, 32), 1000, stem="imagenet")
    weights = load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"))
    model.load_state_dict(from_published("resnet18", model, weights))
    model.head = nn.Linear(512, 10)
    return model


def _permutation(count: int) -> Tensor:
    return torch.randperm(count, generator=torch.Generator().manual_seed(0))


def _select(inputs: Tensor, targets: Tensor, **rows: Tensor) -> Splits:
    return {split: (inputs[indices], targets[indices]) for split, indices in rows.items()}


@cache
def trec(folder: str) -> Splits:
    """Return TREC's questions as MiniLM's tokens, padded with 0, and their six classes. 300 of them validate."""
    from transformers import AutoTokenizer

    files = [Path(folder, "trec", name) for name in ("train.tsv", "test.tsv")]
    table = pd.concat([pd.read_csv(file, sep="\t", quoting=csv.QUOTE_NONE) for file in files])
    tokenize: Any = AutoTokenizer.from_pretrained(shared_data.MINILM)
    tokens = tokenize(list(table.question), padding=True, return_tensors="pt")["input_ids"]
    classes = torch.tensor(pd.factorize(table.label, sort=True)[0])
    valid, train = _permutation(5452).tensor_split([300])
    return _select(tokens, classes, train=train, valid=valid, test=torch.arange(5452, len(table)))


def cifar(folder: str) -> Splits:
    """Return images of CIFAR-10: 4,000 to train, 500 to validate, 1,500 to test."""
    images = shared_data.cifar(Path(folder))
    order = _permutation(len(images.inputs))
    splits = _select(images.inputs, images.targets, train=order[:4000], valid=order[-500:])
    test = _permutation(len(images.test_inputs))[:1500]
    return splits | _select(images.test_inputs, images.test_targets, test=test)


@cache
def imagenette(folder: str) -> Splits:
    """Return photographs of 64 x 64 pixels, standardized by channel: 640 to train, 200 to validate, 600 to test."""
    paths = []
    for split, count in (("train", 840), ("val", 600)):
        available = sorted(Path(folder, "imagenette", split).glob("*/*.JPEG"))
        paths += [available[index] for index in _permutation(len(available))[:count]]
    pixels = np.stack([np.asarray(Image.open(path).convert("RGB").resize((64, 64))) for path in paths])
    images = torch.tensor((pixels - pixels.mean((0, 1, 2))) / pixels.std((0, 1, 2))).float().permute(0, 3, 1, 2)
    _, classes = np.unique([path.parent.name for path in paths], return_inverse=True)
    train, valid, test = torch.arange(len(paths)).tensor_split([640, 840])
    return _select(images.contiguous(), torch.tensor(classes), train=train, valid=valid, test=test)


class Task(NamedTuple):
    """One entry of small.yaml.

    Attributes:
        title: Its name in the table.
        model: A class or function of this module.
        data: A function of this module.
        batch_size: The samples in a step.
        steps: The length of a run.
        evaluation: That section of a run's configuration.
        head_factor: The tuned sides' rate for the new head, relative to that of the rest.
        matrices: The keys of a parameter group that choose Muon's weights.
        trials: The rates and weight decays that each tuned side tries.
    """

    title: str
    model: str
    data: str
    batch_size: int
    steps: int
    evaluation: dict[str, int]
    head_factor: float
    matrices: dict[str, Any]
    trials: dict[str, list[list[float]]]
