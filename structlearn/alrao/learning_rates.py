"""Learning rates: random ones for units, a regular grid for heads."""

from typing import Final

import torch
from torch import Tensor

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_count, check_interval, check_share

MAX_LEARNING_RATE: Final = defaults.ALRAO_LR_LIMIT


def draw_rates(count: int, low: float, high: float, *, frozen: float = 0.0, seed: int = 0) -> Tensor:
    """Draw [count] rates, float32, log-uniform in [low, high] (Wolinski 2020, section 2.4.3).

    They are the same for the same seed on every machine.

    Args:
        count: Number of rates.
        low: The interval's lower end.
        high: Its upper end.
        frozen: Probability that a rate is 0 instead: the unit keeps its initial values (Wolinski 2020, section 2.9.6).
        seed: Seed of torch's generator on the CPU.
    """
    low, high = _check_rate_interval(low, high)
    generator = torch.Generator().manual_seed(seed)
    exponents, uniforms = torch.rand(2, count, dtype=torch.float64, generator=generator, device="cpu")
    rates: Tensor = low * (high / low) ** exponents
    is_frozen = uniforms < check_share("frozen", frozen, zero=True)
    return rates.masked_fill(is_frozen, 0.0).float()


def rate_grid(count: int, low: float, high: float) -> Tensor:
    """Return [count] rates, float32, evenly spaced on a log scale, both ends included (Wolinski 2020, section 2.4.4).

    A single rate is the geometric mean of the ends (the authors' code takes the smallest).
    """
    low, high = _check_rate_interval(low, high)
    if check_count("heads", count) == 1:
        return torch.tensor([(low * high) ** 0.5], device="cpu")
    rates: Tensor = low * (high / low) ** torch.linspace(0, 1, count, dtype=torch.float64, device="cpu")
    return rates.float()


def _check_rate_interval(low: float, high: float) -> tuple[float, float]:
    low, high = check_interval("the learning rates", low, high)
    if high > MAX_LEARNING_RATE:
        raise ValueError(f"the learning rates must be at most {MAX_LEARNING_RATE:g}, got [{low!r}, {high!r}]")
    return low, high
