"""The two tasks: their tokens, their full models, and the parts of the loop that all sides share."""

import json
import math
import sys
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
from safetensors.torch import load_model, save_model
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

from structlearn import save_pruned

sys.path.append(str(Path(__file__).resolve().parents[3]))
from collections.abc import Iterator

from experiments._shared.image_tasks import set_rate
from experiments._shared.shared_data import MINILM, wordnet

DISTILGPT2: Final = "distilbert/distilgpt2"
CONTEXT: Final = 64
"""Tokens in one sample of Shakespeare."""
FINE_TUNING_SEED: Final = 100
"""No run has this seed, so none repeats the batches of the fine-tuning."""


class Samples(NamedTuple):
    """Tokens, and the class of each sample or the next token at each position."""

    tokens: Tensor
    targets: Tensor


class Task(NamedTuple):
    """A pretrained model, and how it is trained."""

    name: str
    kind: str
    """The task as `structlearn.prepare` names it."""
    layers: str
    """The name of the model's list of layers."""
    budgets: tuple[float, ...]
    """Fractions of the full model's FLOPs. The first one, with the first seed, is also for tuning."""
    batch_size: int
    steps: int
    first_lr: float
    """The learning rate that is tried first."""
    fine_tuning: tuple[int, int, float]
    """The batch size, the steps and the learning rate that make the full model."""

    @property
    def is_language_model(self) -> bool:
        """Whether it predicts the next token, and its quality is a perplexity."""
        return self.kind == "sequence"


TASKS: Final = {
    "minilm": Task("minilm", "classification", "bert.encoder.layer", (0.25, 0.5), 16, 100, 3e-4, (16, 600, 1.5e-4)),
    "distilgpt2": Task("distilgpt2", "sequence", "transformer.h", (0.5,), 2, 55, 1e-4, (4, 80, 1e-4)),
}


@cache
def _shakespeare(folder: Path) -> tuple[Tensor, Tensor]:
    """Return the numbers that GPT-2 has for the tokens that occur, and the text as indices into them."""
    text = (folder / "shakespeare.txt").read_text(encoding="utf-8")
    vocabulary, codes = torch.tensor(AutoTokenizer.from_pretrained(DISTILGPT2).encode(text)).unique(return_inverse=True)
    return vocabulary, codes


def load(task: Task, folder: Path, part: str) -> Samples:
    """Return the samples for "train", "valid" or "test"."""
    if task.is_language_model:
        windows = _shakespeare(folder)[1].unfold(0, CONTEXT + 1, CONTEXT)
        train, valid, test = windows.tensor_split([len(windows) * 18 // 20, len(windows) * 19 // 20])
        chosen = {"train": train, "valid": valid[::6], "test": test[::3]}[part]
        return Samples(chosen[:, :-1].contiguous(), chosen[:, 1:].contiguous())
    data = wordnet(folder)
    rows = {"test": slice(3000), "valid": slice(3000, 4500), "train": slice(4500, None)}[part]
    return Samples(torch.cat([data.test_inputs, data.inputs])[rows], torch.cat([data.test_targets, data.targets])[rows])


def arguments(task: Task, tokens: Tensor) -> dict[str, Tensor]:
    """Return the model's arguments for a batch."""
    return {"input_ids": tokens} | ({} if task.is_language_model else {"attention_mask": (tokens != 0).long()})


def batches(samples: Samples, size: int, steps: int, seed: int) -> Iterator[Samples]:
    """Yield shuffled passes over the samples, the same for every side."""
    generator, count = torch.Generator().manual_seed(seed), len(samples.tokens)
    order = torch.cat([torch.randperm(count, generator=generator) for _ in range(steps * size // count + 1)])
    for indices in order.split(size)[:steps]:
        yield Samples(samples.tokens[indices], samples.targets[indices])


def task_loss(logits: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross-entropy of samples or of positions."""
    return cross_entropy(logits.flatten(0, -2), targets.flatten())


@torch.no_grad()
def quality(task: Task, model: nn.Module, samples: Samples) -> float:
    """Return the perplexity, or the accuracy in percent."""
    model.eval()
    size, total = 512 // samples.tokens.shape[1], 0.0
    for tokens, targets in zip(samples.tokens.split(size), samples.targets.split(size), strict=True):
        logits = model(**arguments(task, tokens)).logits
        mean = task_loss(logits, targets) if task.is_language_model else (logits.argmax(1) == targets).float().mean()
        total += float(mean) * len(tokens) / len(samples.tokens)
    return round(math.exp(total) if task.is_language_model else 100 * total, 2)


def _pretrained(task: Task, folder: Path) -> Any:
    """Return the published model without dropout: MiniLM with a new output layer, GPT-2 with the text's tokens only."""
    if not task.is_language_model:
        return AutoModelForSequenceClassification.from_pretrained(
            MINILM, num_labels=26, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0
        )
    model = AutoModelForCausalLM.from_pretrained(
        DISTILGPT2, attn_pdrop=0.0, embd_pdrop=0.0, resid_pdrop=0.0, use_cache=False
    )
    rows = model.get_input_embeddings().weight.detach()[_shakespeare(folder)[0]]
    model.resize_token_embeddings(len(rows)).weight.data = rows
    for config in (model.config, model.generation_config):
        config.bos_token_id = config.eos_token_id = None  # the text does not have this token
    return model


def _fine_tune(task: Task, model: nn.Module, samples: Samples) -> None:
    """Adapt a pretrained model to its task. A new output layer has 30 times the learning rate."""
    size, steps, lr = task.fine_tuning
    new = [each for name, each in model.named_parameters() if name.startswith("classifier")]
    old = [each for name, each in model.named_parameters() if not name.startswith("classifier")]
    optimizer = torch.optim.AdamW([{"params": old}, {"params": new}], fused=True)
    model.train()
    for step, (tokens, targets) in enumerate(batches(samples, size, steps, FINE_TUNING_SEED)):
        set_rate(optimizer, lr, step, steps)
        optimizer.param_groups[1]["lr"] *= 30
        task_loss(model(**arguments(task, tokens)).logits, targets).backward()
        optimizer.step()
        optimizer.zero_grad()


def full_model(task: Task, folder: Path) -> Any:
    """Return the model that every run starts from. It is fine-tuned once, and kept in a file beside the data."""
    torch.manual_seed(FINE_TUNING_SEED)
    model, file = _pretrained(task, folder), folder / f"{task.name}-fine-tuned.safetensors"
    if not file.exists():
        _fine_tune(task, model, load(task, folder, "train"))
        save_model(model, str(file))
    load_model(model, file)
    return model.eval()


def full_quality(task: Task, folder: Path) -> dict[str, float]:
    """Return the full model's quality on "valid" and "test". It is kept in a file beside the data."""
    if not (file := folder / f"{task.name}-fine-tuned.json").exists():
        model = full_model(task, folder)
        file.write_text(
            json.dumps({part: quality(task, model, load(task, folder, part)) for part in ("valid", "test")})
        )
    return dict(json.loads(file.read_text()))


def save(task: Task, model: Any, folder: Path, target: Path) -> None:
    """Save a model with its tokenizer. GPT-2's token i is the tokenizer's token `token_ids[i]`, which is saved too."""
    save_pruned(model, target, overwrite=True)
    AutoTokenizer.from_pretrained(DISTILGPT2 if task.is_language_model else MINILM).save_pretrained(target)
    if task.is_language_model:
        (target / "token_ids.json").write_text(json.dumps(_shakespeare(folder)[0].tolist()))
