"""Latency as a measure of size: the time of a forward pass on the model's device."""

from collections.abc import Sequence
from functools import cached_property
from itertools import combinations
from time import perf_counter
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from structlearn.budget.allocation import PREFERRED_MULTIPLE, TOLERANCE
from structlearn.budget.cost_model import CostModel, Term, widths_of
from structlearn.budget.measures import Measure, PrunedCopy, flop_terms, parameter_terms
from structlearn.budget.shapes import Shapes
from structlearn.structure import Plan, Structure
from structlearn.torch_utils.example_inputs import (
    Example,
    call_with_arguments,
    example_arguments,
    map_arguments,
)
from structlearn.torch_utils.flop_count import batch_size_of
from structlearn.torch_utils.restore_state import preserve_python_rng_state, preserve_rng_state


class Effort(NamedTuple):
    """How long models are timed: until both numbers are reached."""

    seconds_per_model: float
    rounds: int


PRECISE: Final = Effort(0.15, 5)
"""For the measurements that decide whether a budget is met."""
ROUGH: Final = Effort(0.02, 2)
"""For those that only plan a cut."""
BURST_SECONDS: Final = 0.003
"""In each round, a model is called repeatedly for this long, so that a small one is not timed with cold caches."""
TRIAL_FRACTIONS: Final = ((1.0, 1.0), (0.75, 0.75), (0.5, 0.5), (0.25, 0.25), (0.0, 0.0), (1.0, 0.25), (0.25, 1.0))
"""The widths of the models to which the estimate is fitted, in the first and in the second half of the sets."""


class Latency(Measure):
    """The seconds of a forward pass in evaluation mode.

    A measurement needs the device's memory for one copy of the weights, or for two if the budget is a fraction.

    Args:
        structure: The structure of the uncut model.
        pruned_copy: Makes the models that are timed.
        example: A batch on the model's device, or a tuple or dict of its arguments.
        batch_size: The number of samples in a timed batch; None: that of the example.
        relative: Whether the budget is a fraction. Each model is then timed in turns with a copy of the uncut one, so
            that a device that has become faster or slower, or another device after a resume, does not change the ratio.
            That copy waits in the host's memory.
    """

    margin = 0.02
    narrow_multiple = PREFERRED_MULTIPLE  # a part of a block takes as long as the whole

    def __init__(
        self, structure: Structure, pruned_copy: PrunedCopy, example: Example, batch_size: int | None, *, relative: bool
    ) -> None:
        super().__init__(pruned_copy)
        self._structure, self._example = structure, example
        self._arguments = _with_batch_size(example_arguments(structure.model, example), batch_size)
        self.batch_size = batch_size_of(self._arguments)
        self._device = next(structure.model.parameters()).device
        uncut = pruned_copy(Plan())
        (self.full,) = self._seconds([uncut], PRECISE)
        self._uncut = uncut.cpu() if relative else None
        self._flops = CostModel(structure, *flop_terms(structure.model, example))

    @property
    def counted(self) -> CostModel:
        """The FLOPs."""
        return self._flops

    def size(self, model: nn.Module, effort: Effort = PRECISE) -> float:
        """Time a model, which must be a copy in evaluation mode."""
        if self._uncut is None:
            return self._seconds([model], effort)[0]
        try:
            seconds, of_uncut = self._seconds([model, self._uncut], effort)
        finally:
            self._uncut.cpu()
        return self.full * seconds / of_uncut

    def rough_size_after(self, plan: Plan) -> float:
        """Time a pruned copy briefly."""
        return self.size(self._pruned_copy(plan), ROUGH)

    @cached_property
    def estimate(self) -> CostModel:
        """A weighted sum of FLOPs, activations, parameters, layers and a constant, fitted to smaller copies.

        It only ranks the layers: each cut starts from a measurement, and the last one is verified by measurements. It
        is fitted when the first cut is planned, so other ranks and a training resumed after its cuts spend no time.
        """
        structure = self._structure
        flops, _ = flop_terms(structure.model, self._example)
        tensors, current = structure.tensors(), widths_of(structure)
        activations = [
            Term(each.tensor, each.cost / tensors[each.tensor][0].numel(), outputs_only=True) for each in flops
        ]
        parts = [flops, activations, parameter_terms(structure.model)]
        models, rows = [CostModel(structure, terms) for terms in parts], []
        shapes, trials = Shapes(structure), []
        multiples = shapes.multiples(PREFERRED_MULTIPLE)
        for early, late in TRIAL_FRACTIONS:
            fractions = np.where(np.arange(len(current)) < len(current) / 2, early, late)
            trials.append(np.clip(np.ceil(current * fractions / multiples).astype(np.int64) * multiples, 1, current))
        if shapes.blocks:  # only their removal tells the time to call a layer from the constant
            models.append(CostModel(structure, [], overhead=1.0))
            trials.append(shapes.smallest(current, None))
        times = []
        for widths in trials:
            plan = Plan({name: tuple(range(width)) for name, width in zip(structure.widths, widths, strict=True)})
            times.append(self.rough_size_after(plan))
            rows.append(np.array([*(model(widths) for model in models), 1.0]) / times[-1])
        if shapes.blocks and times[-1] < (1 - TOLERANCE) * times[0] < min(times[:-1]):
            # Only removing blocks saves time, as when kernel launches bound a GPU. A cost of width would fit noise.
            sets, fewest_sets = int(np.count_nonzero(current)), int(np.count_nonzero(trials[-1]))
            if fewest_sets < sets:
                overhead = (times[0] - times[-1]) / (sets - fewest_sets)
                return CostModel(structure, [], times[0] - overhead * sets, overhead)
        *factors, constant = _non_negative_fit(np.array(rows))
        overhead = factors.pop() if shapes.blocks else 0.0
        terms = [
            term._replace(cost=term.cost * factor) for each, factor in zip(parts, factors, strict=True) for term in each
        ]
        return CostModel(structure, terms, constant, overhead)

    @torch.no_grad()
    def _seconds(self, models: Sequence[nn.Module], effort: Effort) -> list[float]:
        """Time models in turns. Return the lower quartile of each one's rounds: other processes only add time."""
        rounds: list[list[float]] = []
        with preserve_rng_state(self._device), preserve_python_rng_state():
            for model in models:
                # `to` also puts the copied weights of a recurrent layer in one block, as cuDNN needs them.
                self._time_call(model.to(self._device))  # the first call of a new shape selects kernels
            end = perf_counter() + effort.seconds_per_model * len(models)
            while len(rounds) < effort.rounds or perf_counter() < end:
                rounds.append([self._time_burst(model) for model in models])
        return [float(each) for each in np.quantile(rounds, 0.25, axis=0, method="lower")]

    def _time_burst(self, model: nn.Module) -> float:
        times, end = [self._time_call(model)], perf_counter() + BURST_SECONDS
        while times[0] < BURST_SECONDS and perf_counter() < end:
            times.append(self._time_call(model))
        return min(times)

    def _time_call(self, model: nn.Module) -> float:
        self._synchronize()
        start = perf_counter()
        call_with_arguments(model, self._arguments)
        self._synchronize()
        return perf_counter() - start

    def _synchronize(self) -> None:
        if self._device.type != "cpu":
            torch.accelerator.synchronize(self._device)


def _non_negative_fit(features: NDArray[np.float64]) -> list[float]:
    """Return the non-negative factors by which the columns best add up to 1. One of the first three is positive."""
    scales = np.maximum(features.mean(0), np.finfo(float).tiny)
    scaled, count = features / scales, features.shape[1]
    fits = []
    for columns in (list(each) for size in range(count) for each in combinations(range(count), size + 1)):
        factors = np.zeros(count)
        factors[columns] = np.linalg.lstsq(scaled[:, columns], np.ones(len(scaled)), rcond=None)[0]
        if factors.min() >= 0 and factors[: min(3, count - 1)].any():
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

    return map_arguments(resize, arguments)
