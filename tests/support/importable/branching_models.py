"""Models with parts that one example does not reach. `uses(x)` calls a model in all the ways that must keep working."""

import torch
from torch import nn

WIDTH = 32


def trunk():
    return nn.Sequential(
        *(layer for size in (16, WIDTH, WIDTH) for layer in (nn.Linear(size, WIDTH), nn.ReLU())),
    )


class TwoHeads(nn.Module):
    def __init__(self):
        super().__init__()
        self.trunk, self.head, self.other = trunk(), nn.Linear(WIDTH, 4), nn.Linear(WIDTH, 4)

    def forward(self, x, task=0):
        return (self.other if task else self.head)(self.trunk(x))

    def uses(self, x):
        return [self(x, 1)]


class Flat(nn.Module):
    """All hidden states are in one method and have one width, so sizes do not tell what another layer meets."""

    def __init__(self, **others):
        super().__init__()
        self.a, self.b, self.c = nn.Linear(16, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.head = nn.Linear(WIDTH, 4)
        for name, other in others.items():
            setattr(self, name, other)

    def forward(self, x):
        return self.head(self.c(self.b(self.a(x).relu()).relu()).relu())


class EarlyExit(Flat):
    def __init__(self):
        super().__init__(exit=nn.Linear(WIDTH, 4))

    def forward(self, x, *, early=False):
        hidden = self.b(self.a(x).relu()).relu()
        return self.exit(hidden) if early else self.head(self.c(hidden).relu())

    def uses(self, x):
        return [self(x, early=True)]


class OtherMethod(Flat):
    def __init__(self):
        super().__init__(projection=nn.Linear(WIDTH, 4))

    def stem(self, x):
        return self.b(self.a(x).relu()).relu()

    def embed(self, x):
        return nn.functional.normalize(self.projection(self.stem(x)))

    def uses(self, x):
        return [self.embed(x)]


class TaskHeads(Flat):
    def __init__(self):
        super().__init__(tasks=nn.ModuleDict({"age": nn.Linear(WIDTH, 4), "mood": nn.Linear(WIDTH, 4)}))

    def forward(self, x, task=None):
        hidden = self.c(self.b(self.a(x).relu()).relu()).relu()
        return self.head(hidden) if task is None else self.tasks[task](hidden)

    def uses(self, x):
        return [self(x, "age"), self(x, "mood")]


class Conditioned(Flat):
    def __init__(self):
        super().__init__(embed=nn.Embedding(5, WIDTH))

    def forward(self, x, label=None):
        hidden = self.a(x)
        if label is not None:
            hidden = hidden + self.embed(label)
        return self.head(self.c(self.b(hidden.relu()).relu()).relu())

    def uses(self, x):
        return [self(x, torch.arange(len(x)) % 5)]


class AddedInput(Flat):
    """No parameter shows the branch."""

    def forward(self, x, shift=None):
        hidden = self.b(self.a(x).relu())
        if shift is not None:
            hidden = hidden + shift
        return self.head(self.c(hidden.relu()).relu())

    def uses(self, x):
        return [self(x, torch.ones(len(x), WIDTH))]


class JoinedInput(Flat):
    def __init__(self):
        super().__init__(mix=nn.Linear(WIDTH + 5, WIDTH))

    def forward(self, x, extra=None):
        hidden = self.b(self.a(x).relu()).relu()
        if extra is not None:
            hidden = self.mix(torch.cat([hidden, extra], 1))
        return self.head(self.c(hidden).relu())

    def uses(self, x):
        return [self(x, x[:, :5])]


class HardCodedMode(Flat):
    def forward(self, x, mode="plain"):
        hidden = self.b(self.a(x).relu())
        if mode == "groups":
            hidden = hidden.view(len(x), 4, 8).softmax(2).flatten(1)
        return self.head(self.c(hidden).relu())

    def uses(self, x):
        return [self(x, "groups")]


class Features(Flat):
    def forward(self, x, *, return_features=False):
        hidden = self.c(self.b(self.a(x).relu()).relu()).relu()
        return hidden if return_features else self.head(hidden)

    def uses(self, x):
        return [self(x, return_features=True) @ torch.ones(WIDTH, 4)]


class LossHead(Flat):
    def __init__(self):
        super().__init__(centers=nn.Parameter(torch.randn(4, WIDTH)))

    def forward(self, x, labels=None):
        hidden = self.c(self.b(self.a(x).relu()).relu()).relu()
        if labels is None:
            return self.head(hidden)
        return self.head(hidden) + (hidden - self.centers[labels]).square().mean()

    def uses(self, x):
        return [self(x, torch.arange(len(x)) % 4)]


class Trunk(nn.Module):
    def __init__(self, **others):
        super().__init__()
        self.trunk, self.head = trunk(), nn.Linear(WIDTH, 4)
        for name, other in others.items():
            setattr(self, name, other)

    def forward(self, x):
        return self.head(self.trunk(x))


class SecondMethod(Trunk):
    def __init__(self):
        super().__init__(other=nn.Linear(WIDTH, 4))

    def uses(self, x):
        return [self.other(self.trunk(x))]


class Concatenated(Trunk):
    def __init__(self):
        super().__init__(joint=nn.Linear(WIDTH + 3, 4))

    def with_metadata(self, x, metadata):
        return self.joint(torch.cat([self.trunk(x), metadata], 1))

    def uses(self, x):
        return [self.with_metadata(x, x[:, :3])]


class MaskToken(Trunk):
    def __init__(self):
        super().__init__(token=nn.Parameter(torch.randn(1, WIDTH)))

    def uses(self, x):
        return [self.head(torch.where(x[:, :1] > 0, self.token, self.trunk(x)))]


class Recurrent(Trunk):
    def __init__(self):
        super().__init__(cell=nn.GRU(WIDTH, 24), after=nn.Linear(24, 4))

    def uses(self, x):
        return [self.after(self.cell(self.trunk(x))[0])]


class Flattened(nn.Module):
    def __init__(self):
        super().__init__()
        self.convs = nn.Sequential(nn.Conv2d(1, 32, 3, padding=1), nn.ReLU(), nn.Conv2d(32, 8, 3, padding=1), nn.ReLU())
        self.head, self.other = nn.Linear(8, 4), nn.Linear(8 * 16, 4)

    def forward(self, x):
        return self.head(self.convs(x.view(-1, 1, 4, 4)).mean((2, 3)))

    def uses(self, x):
        return [self.other(self.convs(x.view(-1, 1, 4, 4)).flatten(1))]


class Decoding(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b = nn.Linear(16, 64), nn.Linear(64, 24)
        self.c, self.head = nn.Linear(24, 64), nn.Linear(64, 4)

    def forward(self, x):
        return self.decode(self.b(self.a(x).relu()))

    def decode(self, latent):
        return self.head(self.c(latent).relu())

    def uses(self, x):
        return [self.decode(torch.ones(len(x), 24))]


class Auxiliary(Flat):
    """One branch only in training, and one only in evaluation."""

    def __init__(self):
        super().__init__(training_head=nn.Linear(WIDTH, 4), evaluation_head=nn.Linear(WIDTH, 4))

    def forward(self, x):
        first = self.a(x).relu()
        second = self.b(first).relu()
        other = self.training_head(first) if self.training else self.evaluation_head(second)
        return self.head(self.c(second).relu()) + other

    def uses(self, x):
        was_training = self.training
        outputs = [self.train(mode)(x) for mode in (True, False)]
        self.train(was_training)
        return outputs


class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.gate, self.head = nn.Linear(16, WIDTH), nn.Linear(WIDTH, 6, bias=False), nn.Linear(WIDTH, 4)
        self.experts = nn.ModuleList(
            nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH)) for _ in range(6)
        )

    def forward(self, x):
        hidden = self.first(x)
        weight, choice = self.gate(hidden).softmax(1).max(1)
        mixed = torch.zeros_like(hidden)
        for number, expert in enumerate(self.experts):
            if (rows := choice == number).any():
                mixed[rows] = expert(hidden[rows])
        return self.head(mixed * weight[:, None])

    def uses(self, x):
        return [self.head(expert(self.first(x))) for expert in self.experts]


class Block(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(WIDTH, 64), nn.ReLU(), nn.Linear(64, WIDTH))

    def forward(self, x):
        return x + super().forward(x)


class NumberedExits(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.blocks = nn.Linear(16, WIDTH), nn.ModuleList(Block() for _ in range(4))
        self.exits = nn.ModuleList(nn.Linear(WIDTH, 4) for _ in range(4))

    def forward(self, x, depth=3):
        hidden = self.first(x)
        for number, block in enumerate(self.blocks):
            hidden = block(hidden)
            if number == depth:
                break
        return self.exits[depth](hidden)

    def uses(self, x):
        return [self(x, depth) for depth in range(3)]


PROTECTED = {
    TwoHeads: {"trunk.4"},
    EarlyExit: {"b"},
    OtherMethod: {"b"},
    TaskHeads: {"c"},
    Conditioned: {"a"},
    AddedInput: {"b"},
    JoinedInput: {"b"},
    HardCodedMode: {"b"},
    Features: {"c"},
    LossHead: {"c"},
    Concatenated: {"trunk.4"},
    MaskToken: {"trunk.4"},
    Recurrent: {"trunk.4", "cell"},
    Flattened: {"convs.2"},
    Decoding: {"b"},
    Auxiliary: set(),
    Experts: set(),
    NumberedExits: {"first", *(f"blocks.{number}" for number in range(4))},
}
"""For each model, the sets and blocks that must stay whole, and no others."""
