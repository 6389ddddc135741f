"""Structured pruning of any model: find the channels that depend on each other, and remove them in place.

A *unit* is a channel, a neuron, a recurrent cell or an attention head. A *coupled set* (a dependency group) holds units
that have entries in the same axes of the same tensors. A :class:`Plan` lists the units to keep, and a :class:`Cut` is
that plan as tensor indices. :class:`Structure` ties these together:

1. ``channel_tracing.py`` runs an example, and ``operator_rules/`` propagates channel labels through each operator.
2. ``coupled_sets.py`` groups the labels into coupled sets; ``residual_blocks.py`` finds the blocks.
3. ``trial_search.py`` cuts copies, to find the attributes that follow each set and the sets that cannot be cut.
4. ``unreached/`` finds the sets that must stay whole for what the example does not reach.
5. ``cut.py`` turns a plan into indices, which ``surgery.py`` applies to parameters, buffers and optimizer state.
6. ``recurrent_state/`` lets the states among a model's arguments follow the cuts.

Example:
    >>> import torch
    >>> from torch import nn
    >>> from structlearn.structure import Plan, Structure
    >>> model = nn.Sequential(nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Conv2d(8, 2, 3))
    >>> structure = Structure(model, torch.randn(2, 3, 8, 8))
    >>> cut = structure.apply(Plan({"0": (0, 3, 4)}))  # keep three channels of the first layer
    >>> model[0].out_channels, model[1].num_features, model[3].in_channels
    (3, 3, 3)
"""

from structlearn.arguments.sizes import ALL_UNITS, UnitKind
from structlearn.structure.coupled_sets import Coupled, Place
from structlearn.structure.cut import Cut
from structlearn.structure.norm_correction import correct_normalizations
from structlearn.structure.plan import Plan
from structlearn.structure.structure import Structure
from structlearn.structure.surgery import cut_copy
from structlearn.structure.verify import verify
from structlearn.torch_utils.example_inputs import Example

__all__ = [
    "ALL_UNITS",
    "Coupled",
    "Cut",
    "Example",
    "Place",
    "Plan",
    "Structure",
    "UnitKind",
    "correct_normalizations",
    "cut_copy",
    "verify",
]
