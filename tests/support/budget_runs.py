"""Small runs that prune to a number of parameters, on any ranks."""

import itertools

import torch
from auto_runs import Run
from torch import nn

SMALL = {
    "answer": "best",
    "pruning": {"name": "budget", "parameters": 0.3},
    "optimizer": {"name": "sgd"},
    "model": {"name": "mlp", "widths": [32, 24]},
    "data": {"name": "digits", "train_size": 576, "batch_size": 16},
    "record": {"noise_every": None},
}
"""Two epochs, of 36 steps on one rank."""


def small(**sections):
    """Return SMALL with other sections. One without a name only changes the keys that it gives."""
    changed = {
        key: SMALL[key] | each
        for key, each in sections.items()
        if isinstance(SMALL.get(key), dict) and "name" not in each
    }
    return SMALL | sections | changed


def count_parameters(model):
    return sum(each.numel() for each in model.parameters())


class BudgetRun(Run):
    """A run that notes the steps after which it has cut."""

    def __init__(self, run_dir, comm=None, **sections):
        super().__init__(run_dir, comm, **small(**sections))
        self.pruner, self.cuts = self.parts.training.pruner, []
        cut = self.parts.training.cuts.after_step

        def noted(step, *arguments):
            self.cuts.append(step)
            return cut(step, *arguments)

        self.parts.training.cuts.after_step = noted

    def assert_within_budget(self):
        assert self.engine.state.progress.ended_by
        assert self.pruner.next_cut is None
        assert count_parameters(self.parts.model) <= self.pruner.limit.limits[-1] < self.pruner.limit.measure.full
        assert self.engine.state.record.selected_row()["parameters"] <= self.pruner.limit.limits[-1]


class Tagger(nn.Module):
    """A model for the dicts of `tasks:texts`."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Embedding(11, 4), nn.Linear(4, 40), nn.ReLU(), nn.Linear(40, 11))

    def forward(self, input_ids, attention_mask):
        return self.layers(input_ids) * attention_mask[..., None]


class Shortcut(nn.Module):
    """A strided 1x1 convolution whose inputs can be pruned."""

    def __init__(self):
        super().__init__()
        self.stem, self.down, self.head = nn.Conv2d(1, 7, 3, padding=1), nn.Conv2d(7, 24, 1, 2), nn.Linear(24, 10)

    def forward(self, x):
        return self.head(self.down(self.stem(x).relu()).relu().mean((2, 3)))


class PartlyRigid(nn.Module):
    """A model with a hard-coded size of one layer."""

    def __init__(self):
        super().__init__()
        self.free, self.rigid, self.head = nn.Linear(64, 64), nn.Linear(64, 4), nn.Linear(4, 10)

    def forward(self, x):
        return self.head(self.rigid(self.free(x.flatten(1)).relu()).view(-1, 4))


class TwoHeads(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b, self.head, self.other = (
            nn.Linear(64, 64),
            nn.Linear(64, 32),
            nn.Linear(32, 10),
            nn.Linear(32, 3),
        )

    def forward(self, x, *, other=False):
        return (self.other if other else self.head)(self.b(self.a(x.flatten(1)).relu()).relu())


def stream():
    """Return an endless stream of samples."""

    class Endless(torch.utils.data.IterableDataset):
        def __iter__(self):
            return ((torch.eye(8)[each % 8] + each % 5 / 10, each % 4) for each in itertools.count())

    return Endless()


def bert(layers=3):
    """Return a small BERT for the dicts of `tasks:texts`."""
    import transformers

    sizes = {"hidden_size": 16, "num_attention_heads": 4, "intermediate_size": 32, "num_hidden_layers": layers}
    return transformers.BertForTokenClassification(transformers.BertConfig(vocab_size=11, num_labels=11, **sizes))


class Residual(nn.Module):
    """A block with 2,000 parameters that only its removal saves."""

    def __init__(self):
        super().__init__()
        self.gains = nn.Parameter(torch.ones(2000))
        self.branch = nn.Sequential(nn.Conv1d(16, 8, 1), nn.BatchNorm1d(8), nn.PReLU(), nn.Conv1d(8, 16, 1))

    def forward(self, x):
        return x + self.gains.mean() * self.branch(x.transpose(1, 2)).transpose(1, 2)


class Deep(nn.Module):
    """A model for digits with all kinds of units. It must lose blocks to reach 30 % of its parameters."""

    def __init__(self):
        super().__init__()
        self.stem, self.head = nn.Linear(8, 16), nn.Linear(8 * 16, 10)
        attention = nn.TransformerEncoderLayer(16, 4, 16, dropout=0, batch_first=True)
        self.layers = nn.Sequential(attention, Residual(), Residual())

    def forward(self, images):
        return self.head(self.layers(self.stem(images[:, 0])).flatten(1))


DEEP = {"model": {"name": "budget_runs:Deep"}, "data": {"train_size": 288}, "evaluation": {"samples": 32}}
