"""How rules 1 and 2 fill a `RateProbe`, and the learning rate of rule 1.

Adam moves every weight by about the learning rate. So to first order a step changes the loss by the rate times the
1-norm of the gradient, and rule 1 makes this a fixed share of the initial loss: Polyak's step size for sign descent.
The weights bound it where it misleads.
"""

import math
from statistics import median
from typing import Final

import torch
from torch import nn

from structlearn.inspection.is_pretrained import has_learned_structure
from structlearn.schedule_free.rate_probe import MAX_RATE, PROBE_STEPS, RateProbe, has_layer_norm, median_width
from structlearn.torch_utils.shards import full_tensor

LOSS_SHARE: Final = 0.6
"""Share of the initial loss by which a step of z changes the loss, to first order."""
SMOOTHING: Final = 0.25
"""Weight of a new gradient in the running geometric mean of the norms."""
MIN_RELATIVE_RATE: Final = {(False, False): 0.01, (False, True): 0.2, (True, False): 0.002, (True, True): 0.02}
"""Lowest rate as a fraction of the typical weight, by (pretrained, BatchNorm).

BatchNorm makes gradients large, but also undoes the growth of weights that a high rate causes.
"""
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


@torch.no_grad()
def probe_model(model: nn.Module, *, pretrained: bool | None) -> RateProbe:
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
        return RateProbe()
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
    return RateProbe(pretrained, scale, len(matrices), names, is_transformer, width=_typical_width(list(matrices)))


def add_norm(probe: RateProbe, norm: float) -> None:
    """Add the 1-norm of a gradient."""
    if norm > 0:
        probe.norm = probe.norm ** (1 - SMOOTHING) * norm**SMOOTHING if probe.norm else norm
        probe.peak_norm = max(probe.peak_norm, probe.norm)


def rate_from_loss(probe: RateProbe, step: int) -> float:
    """Return the learning rate after `step` steps, without the warm-up."""
    lowest = probe.weight_scale * MIN_RELATIVE_RATE[probe.pretrained, probe.is_batch_normalized]
    # A task that is soon solved has small gradients, but the pretrained layers stay as sensitive as they were.
    norm = probe.peak_norm if probe.pretrained else probe.norm
    rate = max(lowest, LOSS_SHARE * probe.loss / norm) if norm else lowest
    if probe.pretrained:
        doublings = 0 if probe.is_transformer else max(0, min(step, PROBE_STEPS) - CAUTIOUS_STEPS) / 25
        rate = min(rate, 2 * lowest * 2**doublings)
    return min(rate, MAX_RATE) * math.sqrt(min(1.0, DECAY_AFTER[probe.pretrained] / max(1, step)))
