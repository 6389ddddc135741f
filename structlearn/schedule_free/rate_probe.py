"""What `auto` knows about a model's weights, and the learning rate of its first rule, which begun trainings keep.

Adam moves every weight by about the learning rate. So to first order a step changes the loss by the rate times the
1-norm of the gradient, and that rule makes this a fixed share of the initial loss: Polyak's step size for sign descent.
The weights bound it where it misleads. The later rules build on `rate_rule.py`.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from dataclasses import dataclass, field
from itertools import accumulate
from statistics import median
from typing import Final

import torch
from torch import nn

from structlearn.inspection.is_pretrained import has_learned_structure
from structlearn.torch_utils.shards import full_tensor

PROBE_STEPS: Final = 200
"""The rate follows the gradients for this many steps. They are ordinary training steps; none is repeated."""
LOSS_SHARE: Final = 0.6
"""Share of the initial loss by which a step of z changes the loss, to first order."""
DEFAULT_LOSS: Final = 2.0
"""Stands in for an initial loss that is unknown or not positive: about the cross-entropy of ten classes."""
MAX_RATE: Final = 1e-2
SMOOTHING: Final = 0.25
"""Weight of a new gradient in the running geometric mean of the norms."""
MIN_RELATIVE_RATE: Final = {(False, False): 0.01, (False, True): 0.2, (True, False): 0.002, (True, True): 0.02}
"""Lowest rate as a fraction of the typical weight, by (pretrained, BatchNorm).

BatchNorm makes gradients large, but also undoes the growth of weights that a high rate causes.
"""
NEW_LAYER_FACTOR: Final = 30.0
"""Factor on the rate of the untrained layers in a pretrained model, such as a new output layer or an adapter."""
CAUTIOUS_STEPS: Final = 100
"""For this many steps a pretrained model gets at most twice its lowest rate; then the limit doubles every 25 steps.

Behind a new output layer, the gradients of the other layers are small at first. The rate that they suggest would
destroy what was pretrained. For a transformer the limit never rises: its loop usually clips the gradients, which hides
their size, and it does not come back from too high a rate.
"""
DECAY_AFTER: Final = {False: 5000, True: 500}
"""Step from which the rate falls with the inverse square root of the steps, by whether the model is pretrained.

The distance that gradient noise moves the weights then grows only with the logarithm of a run's length.
"""


def _typical_width(matrices: list[nn.Parameter]) -> int:
    return median_width([(min(len(matrix), matrix.shape[1:].numel()), matrix.numel()) for matrix in matrices])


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
    """What is known about a model's learning rate, as plain data."""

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

    @classmethod
    @torch.no_grad()
    def from_model(cls, model: nn.Module, *, pretrained: bool | None) -> RateProbe:
        """Inspect a model's weights. `pretrained` None: it is if most of its weights show what they have learned."""
        matrices = {
            weight: layer
            for layer in model.modules()
            if not isinstance(layer, nn.Embedding | nn.EmbeddingBag)
            for weight in layer.parameters(recurse=False)
            if weight.dim() > 1 and weight.is_floating_point() and weight.numel() and not weight.is_meta
        }
        scales = [float(full_tensor(each).float().square().mean().sqrt()) for each in matrices]
        scales = [each for each in scales if 0 < each < math.inf]
        if not scales:
            return cls()
        learned = set() if pretrained is False else {each for each in matrices if has_learned_structure(each)}
        if pretrained is None:
            pretrained = 2 * sum(map(torch.numel, learned)) > sum(map(torch.numel, matrices))
        new = {
            each
            for weight, layer in matrices.items()
            if pretrained and isinstance(layer, nn.Linear) and weight not in learned
            for each in layer.parameters(recurse=False)
        }
        names = [name for name, each in model.named_parameters() if each in new]
        is_transformer = has_layer_norm(model)
        scale = float(f"{median(scales):.2g}")
        return cls(pretrained, scale, len(matrices), names, is_transformer, width=_typical_width(list(matrices)))

    @property
    def is_batch_normalized(self) -> bool:
        """Whether at least half of the matrices have a BatchNorm in training mode."""
        return 2 * self.batch_norms >= self.matrices

    def add_norm(self, norm: float) -> None:
        """Add the 1-norm of a gradient."""
        if norm > 0:
            self.norm = self.norm ** (1 - SMOOTHING) * norm**SMOOTHING if self.norm else norm
            self.peak_norm = max(self.peak_norm, self.norm)

    def rate(self, step: int) -> float:
        """Return the learning rate after `step` steps, without the warm-up."""
        lowest = self.weight_scale * MIN_RELATIVE_RATE[self.pretrained, self.is_batch_normalized]
        # A task that is soon solved has small gradients, but the pretrained layers stay as sensitive as they were.
        norm = self.peak_norm if self.pretrained else self.norm
        rate = max(lowest, LOSS_SHARE * self.loss / norm) if norm else lowest
        if self.pretrained:
            doublings = 0 if self.is_transformer else max(0, min(step, PROBE_STEPS) - CAUTIOUS_STEPS) / 25
            rate = min(rate, 2 * lowest * 2**doublings)
        return min(rate, MAX_RATE) * math.sqrt(min(1.0, DECAY_AFTER[self.pretrained] / max(1, step)))
