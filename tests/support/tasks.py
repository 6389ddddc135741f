"""Data, models and tasks as users bring them, for the tests of tasks. Configurations name this module as `tasks`."""

from types import SimpleNamespace

import torch
from torch import nn
from torch.nn import functional

TOKENS = 11


def texts(samples=60):
    """Texts of 2 to 12 tokens; each is its own labels, as for a causal language model."""
    generator = torch.Generator().manual_seed(0)
    lengths = torch.randint(2, 13, (samples,), generator=generator).tolist()
    starts = torch.randint(TOKENS, (samples,), generator=generator).tolist()
    rows = [(start + torch.arange(length)) % TOKENS for start, length in zip(starts, lengths, strict=True)]
    found = [{"input_ids": row, "attention_mask": torch.ones_like(row), "labels": row} for row in rows]
    return {"train": found[:48], "valid": found[48:53], "test": found[53:]}


def tagged_texts():
    """The same texts, with a tag for each token."""
    return {name: [row | {"labels": TOKENS - 1 - row["labels"]} for row in rows] for name, rows in texts().items()}


def pad(samples):
    return {
        key: nn.utils.rnn.pad_sequence([each[key] for each in samples], True, -100 * (key == "labels"))
        for key in samples[0]
    }


class Bigram(nn.Module):
    """Computes its own loss, as the models of transformers do; with `shift`, as their causal language models."""

    def __init__(self, shift=True, tokens=TOKENS):
        super().__init__()
        self.embedding, self.head, self.shift = nn.Embedding(TOKENS, 6), nn.Linear(6, tokens), shift

    def forward(self, input_ids, attention_mask, labels=None):
        logits = self.head(self.embedding(input_ids) * attention_mask[..., None])
        if labels is None:
            return SimpleNamespace(logits=logits, loss=None)
        used, wanted = (logits[:, :-1], labels[:, 1:]) if self.shift else (logits, labels)
        return SimpleNamespace(logits=logits, loss=functional.cross_entropy(used.flatten(0, 1), wanted.flatten()))


class Tagger(Bigram):
    """Takes no labels, and returns a tensor."""

    def forward(self, input_ids, attention_mask):
        return super().forward(input_ids, attention_mask).logits


class NextToken:
    """A task with counts."""

    def loss(self, model, batch):
        logits, labels = model(batch["input_ids"], batch["attention_mask"]).logits[:, :-1], batch["labels"][:, 1:]
        return functional.cross_entropy(logits.flatten(0, 1), labels.flatten(), reduction="sum"), (labels >= 0).sum()

    def metrics(self, model, batch):
        logits, labels = model(batch["input_ids"], batch["attention_mask"]).logits[:, :-1], batch["labels"][:, 1:]
        hits = (logits.argmax(-1) == labels).sum(), (labels >= 0).sum()
        return {"accuracy": hits, "length": batch["attention_mask"].sum(1).float().mean()}


class Vae(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder, self.decoder = nn.Linear(64, 8), nn.Linear(4, 64)

    def forward(self, images):
        mean, log_variance = self.encoder(images.flatten(1)).chunk(2, 1)
        return self.decoder(mean + torch.randn_like(mean) * (log_variance / 2).exp()), mean, log_variance


class Elbo:
    """A task with a mean, random numbers and state."""

    def __init__(self, ramp=50):
        self.ramp, self.steps = ramp, 0

    def loss(self, model, batch):
        self.steps += model.training
        decoded, mean, log_variance = model(batch[0])
        divergence = (mean.square() + log_variance.exp() - log_variance - 1).mean() / 2
        return functional.mse_loss(decoded, batch[0].flatten(1)) + min(1, self.steps / self.ramp) * divergence

    def state_dict(self):
        return {"steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state["steps"]


class Faulty:
    """A task with one of the usual mistakes."""

    def __init__(self, mistake):
        self.mistake = mistake
        if mistake == "state":
            self.state_dict = dict

    def loss(self, model, batch):
        losses = functional.cross_entropy(model(batch[0]), batch[1], reduction="none")
        match self.mistake:
            case "vector":
                return losses
            case "detached":
                return losses.mean().detach()
            case "terms":
                return losses.mean(), losses.std()
            case "raises":
                return batch["image"]
        return losses.mean()

    def metrics(self, model, batch):
        return [1.0] if self.mistake == "metrics" else {}


def masks():
    """Images whose bright pixels are class 1; the top row has no label."""
    images = torch.randn(60, 1, 6, 6, generator=torch.Generator().manual_seed(0))
    classes = (images[:, 0] > 0).long()
    classes[::2, 0] = -100
    return {"train": (images[:48], classes[:48]), "test": (images[48:], classes[48:])}


def tags():
    rows = torch.randn(60, 5, generator=torch.Generator().manual_seed(0))
    labels = (rows[:, :3] > 0).float()
    labels[::3, 1:] = -100
    return {"train": (rows[:48], labels[:48]), "test": (rows[48:], labels[48:])}


def pixels(outputs):
    return nn.Conv2d(1, outputs, 1)


def linear(input_shape, outputs):
    return nn.Linear(input_shape[0], outputs)
