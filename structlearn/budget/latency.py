"""Latency as a measure of size: the time of a forward pass on the model's device."""

from __future__ import annotations

import time
from itertools import combinations
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from structlearn.budget.cost_model import CostModel, Term
from structlearn.budget.measures import Measure, flop_terms, parameter_terms
from structlearn.structure import Plan
from structlearn.torch_utils.example_inputs import KeywordArguments, call_with_arguments, example_arguments
from structlearn.torch_utils.flop_count import batch_size_of
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_rng_state

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from structlearn.structure import Structure
    from structlearn.torch_utils.example_inputs import Example

SECONDS_PER_MODEL: Final = 0.1
MIN_ROUNDS: Final = 7
"""A model is timed for this long, and at least this often."""
TRIAL_FRACTIONS: Final = ((0.75, 0.75), (0.5, 0.5), (0.25, 0.25), (0.0, 0.0), (1.0, 0.25), (0.25, 1.0))
"""The widths of the models to which the estimate is fitted, in the first and in the second half of the sets."""


class Latency(Measure):
    """The seconds of a forward pass in evaluation mode.

    The estimate is a weighted sum of FLOPs, activations and parameters, fitted to the times of a few narrower copies.
    It only ranks the layers: each cut starts from a measurement, and the last one is verified by measurements.

    Args:
        structure: The structure of the uncut model.
        example: A batch on the model's device, or a tuple or dict of its arguments.
        batch_size: The number of samples in a timed batch; None: that of the example.
        relative: Whether the budget is a fraction. Each model is then timed in turns with a copy of the uncut one, so
            that a device that has become faster or slower, or another device after a resume, does not change the ratio.
    """

    margin = 0.02

    def __init__(self, structure: Structure, example: Example, batch_size: int | None, *, relative: bool) -> None:
        model = structure.model
        self._arguments = _with_batch_size(example_arguments(model, example), batch_size)
        self._device = next(model.parameters()).device
        uncut = copy_model(model)
        self.full = self._seconds([uncut])[0]
        self._uncut: nn.Module | None = uncut
        flops, _ = flop_terms(model, example)
        tensors = structure.tensors()
        activations = [
            Term(each.tensor, each.cost / tensors[each.tensor][0].numel(), outputs_only=True) for each in flops
        ]
        self.estimate = self._fit(structure, [flops, activations, parameter_terms(model)])
        self._uncut = uncut.cpu() if relative else None

    def size(self, model: nn.Module) -> float:
        """Time the model."""
        if self._uncut is None:
            return self._seconds([model])[0]
        seconds, of_uncut = self._seconds([model, copy_model(self._uncut).to(self._device)])
        return self.full * seconds / of_uncut

    def current(self, structure: Structure) -> float:
        """Time a copy of the model."""
        return self.size(copy_model(structure.model))

    def _fit(self, structure: Structure, parts: Sequence[Sequence[Term]]) -> CostModel:
        """Return the weighted sum of the parts, and of a constant, that best predicts the times of narrower models."""
        full = np.array(list(structure.widths.values()))
        trials, seconds = [full], [self.full]
        for early, late in TRIAL_FRACTIONS:
            fractions = np.where(np.arange(len(full)) < len(full) / 2, early, late)
            widths = np.minimum(full, np.maximum(1, np.round(full * fractions / 8) * 8)).astype(np.int64)
            trial = structure.of(copy_model(structure.model))
            trial.apply(Plan({name: tuple(range(width)) for name, width in zip(trial.widths, widths, strict=True)}))
            trials.append(widths)
            seconds.append(self.size(trial.model))
        models = [CostModel(structure, terms) for terms in parts]
        features = np.array([[*(model(widths) for model in models), 1.0] for widths in trials])
        *factors, constant = _non_negative_fit(features / np.array(seconds)[:, None])
        terms = [
            term._replace(cost=term.cost * factor) for each, factor in zip(parts, factors, strict=True) for term in each
        ]
        return CostModel(structure, terms, constant)

    @torch.no_grad()
    def _seconds(self, models: Sequence[nn.Module]) -> list[float]:
        """Time models in turns. Return the lower quartile of each one's times: other processes only add time."""
        rounds: list[list[float]] = []
        with preserve_rng_state(self._device):
            for model in models:  # the first call of a new shape selects kernels
                self._time_call(model)
            end = time.perf_counter() + SECONDS_PER_MODEL * len(models)
            while len(rounds) < MIN_ROUNDS or time.perf_counter() < end:
                rounds.append([self._time_call(model) for model in models])
        return [float(each) for each in np.quantile(rounds, 0.25, axis=0)]

    def _time_call(self, model: nn.Module) -> float:
        device_module = torch.get_device_module(self._device)
        device_module.synchronize()
        start = time.perf_counter()
        call_with_arguments(model, self._arguments)
        device_module.synchronize()
        return time.perf_counter() - start


def _non_negative_fit(features: NDArray[np.float64]) -> list[float]:
    """Return the non-negative factors by which the columns best add up to 1. One besides the last is positive."""
    scales = np.maximum(features.mean(0), np.finfo(float).tiny)
    scaled, count = features / scales, features.shape[1]
    fits = []
    for columns in (list(each) for size in range(count) for each in combinations(range(count), size + 1)):
        factors = np.zeros(count)
        factors[columns] = np.linalg.lstsq(scaled[:, columns], np.ones(len(scaled)), rcond=None)[0]
        if factors.min() >= 0 and factors[:-1].any():
            fits.append((float(np.square(scaled @ factors - 1).sum()), (factors / scales).tolist()))
    best: list[float] = min(fits)[1]
    return best


def _with_batch_size(arguments: tuple[Any, ...], batch_size: int | None) -> tuple[Any, ...]:
    """Repeat or drop samples in all tensors that have a row for each sample."""
    given = batch_size_of(arguments)

    def resize(tensor: Tensor) -> Tensor:
        if batch_size is None or not tensor.dim() or len(tensor) != given:
            return tensor
        return torch.cat([tensor] * -(-batch_size // given))[:batch_size]

    return tuple(
        KeywordArguments(tree_map_only(Tensor, resize, dict(each)))
        if isinstance(each, KeywordArguments)
        else tree_map_only(Tensor, resize, each)
        for each in arguments
    )
