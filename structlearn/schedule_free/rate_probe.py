"""What `auto` knows about a model's weights. A rule turns it into a learning rate."""

from bisect import bisect_left
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final

from torch import nn

PROBE_STEPS: Final = 200
"""The first steps, in which gradients are measured more often. They are ordinary training steps."""
DEFAULT_LOSS: Final = 2.0
"""Stands in for an initial loss that is unknown or not positive: about the cross-entropy of ten classes."""
MAX_RATE: Final = 1e-2
NEW_LAYER_FACTOR: Final = 30.0
"""Factor on the rate of the untrained layers in a pretrained model, such as a new output layer or an adapter."""


def median_width(sizes: list[tuple[int, int]]) -> int:
    """Return the width of the matrix that holds the median weight, given each one's width and number of weights."""
    sizes = sorted(sizes)
    totals = list(accumulate(weights for _, weights in sizes))
    return sizes[bisect_left(totals, totals[-1] / 2)][0]


def has_layer_norm(model: nn.Module) -> bool:
    """Return whether a model has layer normalization, as transformers do. Many define their own class for it."""
    return any(type(module).__name__.endswith(("LayerNorm", "RMSNorm")) for module in model.modules())


@dataclass
class RateProbe:
    """What is known about a model's learning rate, as plain data. All rules store it, and none uses every field."""

    pretrained: bool = False
    weight_scale: float = 0.05
    """Median root mean square of the weight matrices."""
    matrices: int = 1
    new_parameters: list[str] = field(default_factory=list)
    """Names of the parameters that get :data:`NEW_LAYER_FACTOR`."""
    is_transformer: bool = False
    """Whether the model has layer normalization."""
    batch_norms: int = 0
    """Number of BatchNorm layers in training mode."""
    loss: float = DEFAULT_LOSS
    norm: float = 0.0
    """Running mean of the gradients' 1-norms; 0 before the first."""
    peak_norm: float = 0.0
    """The highest value of `norm`."""
    keeps_loss: bool = False
    """Whether `loss` is final, because the rate is being chosen a second time in the same training."""
    width: int = 1
    """The shorter side of the matrix that holds the median weight."""
    has_opponent: bool = False
    """Whether another optimizer trains against this one, as in a GAN."""

    @property
    def is_batch_normalized(self) -> bool:
        """Whether at least half of the matrices have a BatchNorm in training mode."""
        return 2 * self.batch_norms >= self.matrices
