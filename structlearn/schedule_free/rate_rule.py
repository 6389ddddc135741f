"""One learning rate for a set of layers, from their initial weights alone, and its warm-up.

A step moves each weight by about the rate, whatever the scale of the loss. So the rate is at most the typical
weight. A whitened step changes a layer's outputs by the rate times the root of its width, which bounds it too.

This rate has a cap. It serves fine-tuning and opponents. In a model that trains from scratch, `rules/by_inputs.py`
applies the two bounds to each matrix, without the cap, and has a warm-up of its own.

Rejected: a rate for each matrix from its own weights, which is worse for MLPs and no better for CNNs.
"""

import math
from typing import Final

from structlearn.schedule_free.rate_probe import NEW_LAYER_FACTOR, RateProbe

WIDTH_RATE: Final = 0.2
HIGHEST_RATE: Final = 0.015
PRETRAINED_RATE: Final = 0.003
"""The rate of a pretrained model, relative to the typical weight."""
BATCH_NORM_FACTOR: Final = 4.0
"""A pretrained model with BatchNorm bears a higher rate, because that undoes what a step does to the activations."""
OPPONENT_FACTOR: Final = 0.1
"""Against an opponent beta is low, so the training weights take nearly the whole of each step."""
WARMUP_SPAN: Final = 200
"""The warm-up would take so many steps to reach the typical weight. A steeper one harms attention for good."""
MIN_WARMUP: Final = 10
DECAY_STEPS: Final = 1000
"""The rate falls with the root of 1 + steps / this. Noise then moves the weights by the logarithm of a run's length."""


def choose_rates(probe: RateProbe, step: int) -> tuple[float, float]:
    """Return the rate after `step` steps, without the warm-up, and the factor for a pretrained model's new layers."""
    from_scratch = min(probe.weight_scale, WIDTH_RATE / math.sqrt(probe.width), HIGHEST_RATE)
    if probe.has_opponent:
        from_scratch *= OPPONENT_FACTOR
    rate = from_scratch
    if probe.pretrained:
        factor = BATCH_NORM_FACTOR if probe.is_batch_normalized else 1.0
        rate = min(factor * PRETRAINED_RATE * probe.weight_scale, from_scratch)
    return rate / math.sqrt(1 + step / DECAY_STEPS), min(NEW_LAYER_FACTOR, from_scratch / rate)


def choose_warmup(probe: RateProbe) -> int:
    """Return the number of steps over which the rate rises."""
    rate, _ = choose_rates(probe, 0)
    return max(MIN_WARMUP, round(WARMUP_SPAN * rate / probe.weight_scale))
