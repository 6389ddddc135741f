"""A model with every kind of tensor that an average must treat in its own way, and checks of them."""

import torch
from torch import nn
from torch.nn.utils import parametrizations, spectral_norm


def constants() -> dict[str, torch.Tensor]:
    upper = torch.ones(6, 6).triu(1)
    table = torch.linspace(0.1, 3.0, 40, dtype=torch.float64).sin()
    return {
        "infinite": nn.Transformer.generate_square_subsequent_mask(6),
        "lowest": upper * torch.finfo(torch.float32).min,  # with -0.0
        "table": table.float(),
        "precise": table,
        "half_table": table.bfloat16(),
        "positions": torch.arange(5),
        "flags": upper.bool(),
    }


class Buffered(nn.Module):
    """Constants, a frozen weight, statistics of its own (tied, from inf, assigned), and both spectral norms."""

    def __init__(self, input_shape=(64,), outputs=10):
        super().__init__()
        self.first = parametrizations.spectral_norm(nn.Linear(int(torch.tensor(input_shape).prod()), 12))
        self.second = spectral_norm(nn.Linear(12, 16))
        self.norm, self.head = nn.BatchNorm1d(16), nn.Linear(16, outputs)
        for name, value in constants().items():
            self.register_buffer(name, value)
        self.fixed = nn.Parameter(torch.cat([constants()["table"], torch.tensor([-torch.inf])]), requires_grad=False)
        self.register_buffer("level", torch.ones(16))
        self.head.register_buffer("level", self.level)
        self.register_buffer("least", torch.tensor(torch.inf))
        self.register_buffer("assigned", torch.zeros(16))

    def forward(self, inputs):
        hidden = self.second(self.first(inputs.flatten(1)).relu())
        if self.training:
            self.level.lerp_(1 + 0.1 * hidden.detach().mean(0).tanh(), 0.5)
            self.assigned = self.assigned.lerp(self.level, 0.5)
            self.least.copy_(self.least.minimum(hidden.detach().min()))
        return self.head(self.norm(hidden).relu())


def _bits(tensor):
    return tensor.detach().contiguous().view(-1).view(torch.uint8).tolist()


def assert_constants(state):
    for name, value in (constants() | {"fixed": Buffered().fixed}).items():
        assert _bits(state[name]) == _bits(value), name
    assert state["least"].isfinite()
    assert (state["level"] - 1).abs().max() <= 0.1
    assert state["assigned"].min() > 0.1


def assert_normalized(state, tolerance=1e-5):
    """Check that both spectral norms divide by the largest singular value of the weights in a state."""
    inner = "first.parametrizations.weight."
    for names in (
        (f"{inner}0._u", f"{inner}original", f"{inner}0._v"),
        (f"second.weight_{n}" for n in ("u", "orig", "v")),
    ):
        u, weight, v = (state[name] for name in names)
        torch.testing.assert_close(u @ weight @ v, torch.linalg.matrix_norm(weight, 2), rtol=tolerance, atol=0)
