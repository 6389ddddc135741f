"""The tasks. Those with 40,000 samples or more do not overfit."""

import sys
from collections import Counter
from functools import cache, partial
from pathlib import Path
from typing import Final, Literal, NamedTuple, cast

import pandas as pd
import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, interpolate

from structlearn.models import build

sys.path.append(str(Path(__file__).resolve().parents[3]))
from collections.abc import Callable

from experiments._shared import shared_data as data

CONTEXT: Final = 16
"""Characters in one sample of text."""

Samples = tuple[Tensor, Tensor]


class Splits(NamedTuple):
    """Inputs and targets of one seed."""

    train: Samples
    valid: Samples
    test: Samples


class Task(NamedTuple):
    """A model, its data and its training."""

    title: str
    model: Callable[[], nn.Module]
    data: Callable[[Path], data.Data]
    sizes: tuple[int, int]
    """Training and validation samples. Each seed draws its own."""
    batch_size: int
    steps: int
    lr: float | None
    """The learning rate of AdamW with a cosine schedule; None: the optimizer `auto`."""
    wrong_labels: float = 0.0
    """The fraction of training and validation labels that are replaced by random ones."""
    kind: Literal["classification", "sequence"] = "classification"

    def splits(self, folder: Path, seed: int) -> Splits:
        """Draw the training and validation samples of a seed. The test samples are the same for all seeds."""
        pool, generator = self.data(folder), torch.Generator().manual_seed(seed)
        chosen = torch.randperm(len(pool.inputs), generator=generator)[: sum(self.sizes)]
        inputs, targets = pool.inputs[chosen], pool.targets[chosen]
        random_labels = torch.randint(int(targets.max()) + 1, targets.shape, generator=generator)
        targets = random_labels.where(torch.rand(targets.shape, generator=generator) < self.wrong_labels, targets)
        train, valid = zip(inputs.split(list(self.sizes)), targets.split(list(self.sizes)), strict=True)
        return Splits(train, valid, (pool.test_inputs, pool.test_targets))


# --- data --------------------------------------------------------------------------------------------------


def _half_size(images: data.Data) -> data.Data:
    return images._replace(inputs=avg_pool2d(images.inputs, 2), test_inputs=avg_pool2d(images.test_inputs, 2))


@cache
def fashion(folder: Path) -> data.Data:
    """Return Fashion-MNIST at 14 x 14 pixels."""
    return _half_size(data.fashion(folder))


@cache
def cluttered_fashion(folder: Path) -> data.Data:
    """Return the absolute difference of each such image and a smooth random texture, as in MNIST-M."""
    images, generator = fashion(folder), torch.Generator().manual_seed(0)

    def clutter(inputs: Tensor) -> Tensor:
        texture = interpolate(torch.rand(len(inputs), 1, 5, 5, generator=generator), inputs.shape[2:], mode="bilinear")
        return 2 * (0.25 * inputs + 0.45 - texture).abs() - 1

    return data.Data(clutter(images.inputs), images.targets, clutter(images.test_inputs), images.test_targets)


@cache
def cifar(folder: Path) -> data.Data:
    """Return CIFAR-10 at 16 x 16 pixels."""
    return _half_size(data.cifar(folder))


@cache
def shakespeare(folder: Path) -> data.Data:
    """Return windows of characters, and the next character at each position; 32,000 characters for testing."""
    windows = [each.reshape(-1, CONTEXT) for each in data.shakespeare(folder)]
    return data.Data(windows[0], windows[1], windows[2][:2000], windows[3][:2000])


@cache
def diamonds(folder: Path, target: str = "clarity") -> data.Data:
    """Return the standardized features of diamonds, and the grade of their clarity or cut."""
    table = pd.read_csv(folder / "diamonds.csv").query("0 < z < 10 and 0 < y < 20").sample(frac=1, random_state=0)
    columns = pd.get_dummies(table.drop(columns=target), dtype=float)
    columns[["carat", "price"]] = columns[["carat", "price"]].transform("log")
    inputs = torch.tensor(((columns - columns.mean()) / columns.std()).to_numpy()).float()
    grades = torch.tensor(pd.factorize(table[target], sort=True)[0])
    return data.Data(inputs[10_000:], grades[10_000:], inputs[:10_000], grades[:10_000])


@cache
def _minilm() -> nn.Module:
    from transformers import AutoModel

    return cast("nn.Module", AutoModel.from_pretrained(data.MINILM).eval())


@cache
def wordnet(folder: Path) -> data.Data:
    """Return the input of MiniLM's last MLP for the first token of WordNet's definitions, and their categories."""
    texts, seen = data.wordnet(folder), list[Tensor]()
    last = _minilm().get_submodule("encoder.layer.5.intermediate")
    with torch.no_grad(), last.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0][:, 0].clone())):
        for tokens in torch.cat([texts.test_inputs, texts.inputs[:3500]]).split(100):
            _minilm()(input_ids=tokens, attention_mask=tokens != 0)
    features, targets = torch.cat(seen), torch.cat([texts.test_targets, texts.targets[:3500]])
    return data.Data(features[3000:], targets[3000:], features[:3000], targets[:3000])


@cache
def word_counts(folder: Path) -> data.Data:
    """Return which of the 1,000 most frequent tokens each of WordNet's definitions has, and its category."""
    texts = data.wordnet(folder)
    frequent = texts.inputs.flatten().bincount().argsort(descending=True, stable=True)[:1000]
    bags = torch.cat([texts.inputs[:6500], texts.test_inputs])[:, :, None].eq(frequent).any(1).float()
    targets = torch.cat([texts.targets[:6500], texts.test_targets])
    return data.Data(bags[:3000], targets[:3000], bags[3000:], targets[3000:])


@cache
def adult(folder: Path) -> data.Data:
    """Return 66 standardized census features, and whether the income is high; 10,000 rows for testing."""
    table = pd.read_csv(folder / "adult" / "train.csv")
    columns = pd.get_dummies(table.drop(columns=["income", "native_country"]), dtype=float)
    inputs = torch.tensor(((columns - columns.mean()) / columns.std()).to_numpy()).float()
    targets = torch.tensor(pd.factorize(table.income, sort=True)[0])
    return data.Data(inputs[10_000:], targets[10_000:], inputs[:10_000], targets[:10_000])


@cache
def questions(folder: Path) -> data.Data:
    """Return which of the 300 most frequent words each of TREC's questions has, and its class; 3,000 for testing."""
    table = pd.read_csv(folder / "trec" / "train.tsv", sep="\t", quoting=3)
    texts = [question.lower().split() for question in table.question]
    frequent = Counter(word for text in texts for word in text).most_common(300)
    bags = torch.tensor([[word in text for word, _ in frequent] for text in texts]).float()
    targets = torch.tensor(pd.factorize(table.label, sort=True)[0])
    return data.Data(bags[3000:], targets[3000:], bags[:3000], targets[:3000])


# --- models ------------------------------------------------------------------------------------------------


def cnn() -> nn.Module:
    """Return two convolutions of 16 channels with max pooling, and a linear layer."""
    return nn.Sequential(
        nn.Conv2d(1, 16, 3), nn.MaxPool2d(2), nn.ReLU(), nn.Conv2d(16, 16, 3, padding=1), nn.MaxPool2d(2), nn.ReLU(),
        nn.Flatten(), nn.Linear(144, 10),
    ).to(memory_format=torch.channels_last)  # type: ignore[call-overload,no-any-return]  # fmt: skip


def batch_norm_cnn() -> nn.Module:
    """Return two strided convolutions with BatchNorm, and two linear layers."""
    layers: list[nn.Module] = []
    for before, after in ((3, 24), (24, 32)):
        layers += [nn.Conv2d(before, after, 3, 2, padding=1, bias=False), nn.BatchNorm2d(after), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(512, 64), nn.ReLU(), nn.Linear(64, 10))


def strided_cnn() -> nn.Module:
    """Return two strided convolutions and a linear layer."""
    return nn.Sequential(
        nn.Conv2d(3, 16, 3, 2, padding=1), nn.ReLU(), nn.Conv2d(16, 32, 3, 2, padding=1), nn.ReLU(),
        nn.Flatten(), nn.Linear(512, 10),
    )  # fmt: skip


class MiniLMTop(nn.Module):
    """The pretrained MLP and normalization of MiniLM's last block, with a new output layer for 26 classes."""

    def __init__(self) -> None:
        super().__init__()
        self.up, self.act, self.down = nn.Linear(384, 1536), nn.GELU(), nn.Linear(1536, 384)
        self.norm, self.head = nn.LayerNorm(384), nn.Linear(384, 26)
        for layer, name in (
            (self.up, "intermediate.dense"),
            (self.down, "output.dense"),
            (self.norm, "output.LayerNorm"),
        ):
            layer.load_state_dict(_minilm().get_submodule(f"encoder.layer.5.{name}").state_dict())

    def forward(self, hidden: Tensor) -> Tensor:
        """Return the logits."""
        return cast("Tensor", self.head(self.norm(hidden + self.down(self.act(self.up(hidden))))))


mlp = partial(build, "mlp", (1, 14, 14), 10, widths=(128, 128))
gpt = partial(build, "gpt", (CONTEXT,), 65, embedding=48, layers=1, heads=2)
table_mlp = partial(build, "mlp", (19,), 8, widths=(128, 128))
cut_mlp = partial(build, "mlp", (22,), 5, widths=(128, 128))
cifar_mlp = partial(build, "mlp", (3, 16, 16), 10, widths=(128, 64))
words_mlp = partial(build, "mlp", (1000,), 26, widths=(64, 64))
adult_mlp = partial(build, "mlp", (66,), 2, widths=(64, 64))
questions_mlp = partial(build, "mlp", (300,), 6, widths=(128,))
deep_mlp = partial(build, "mlp", (1, 14, 14), 10, widths=(96, 96, 96))

SEARCHED: Final = {
    "clutter": Task("250 cluttered images", cnn, cluttered_fashion, (250, 1000), 32, 500, 3e-3),
    "noisy": Task("Noisy labels", mlp, fashion, (2000, 1000), 64, 800, None, wrong_labels=0.4),
    "text": Task("8,000 characters", gpt, shakespeare, (500, 250), 16, 600, 1e-2, kind="sequence"),
    "images": Task("50,000 images", mlp, fashion, (50_000, 2000), 128, 600, None),
    "cifar": Task("1,000 photographs", batch_norm_cnn, cifar, (1000, 1000), 32, 600, None),
    "table": Task("Table of 500 rows", table_mlp, diamonds, (500, 1000), 32, 800, 3e-3),
    "fine_tuning": Task("Fine-tuning MiniLM", MiniLMTop, wordnet, (500, 500), 32, 200, 1e-3),
    "corpus": Task("A million characters", gpt, shakespeare, (60_000, 500), 16, 400, None, kind="sequence"),
    "few": Task("100 images", mlp, fashion, (100, 1000), 25, 400, None),
    "noisy_cifar": Task("Noisy photographs", cifar_mlp, cifar, (2000, 1000), 64, 500, 1e-3, wrong_labels=0.2),
    "words": Task("1,000 definitions", words_mlp, word_counts, (1000, 1000), 32, 400, 3e-3),
    "cut": Task("Table of 300 rows", cut_mlp, partial(diamonds, target="cut"), (300, 1000), 32, 600, None),
    "large_table": Task("Table of 40,000 rows", table_mlp, diamonds, (40_000, 2000), 128, 600, 1e-2),
}
"""The tasks that also have a search."""
DEVELOPMENT: Final = SEARCHED | {
    "hundreds": Task("300 images", mlp, fashion, (300, 300), 32, 600, None),
    "census": Task("Census of 400 rows", adult_mlp, adult, (400, 500), 32, 500, None),
}
HELD_OUT: Final = {
    "questions": Task("800 questions", questions_mlp, questions, (800, 500), 32, 500, None),
    "small_cifar": Task("500 photographs", strided_cnn, cifar, (500, 500), 32, 500, 3e-3),
    "deep": Task("600 images", deep_mlp, fashion, (600, 200), 32, 600, 3e-3),
}
TASKS: Final = DEVELOPMENT | HELD_OUT
