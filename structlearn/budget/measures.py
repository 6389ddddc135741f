"""The measures of a model's size that can be counted: parameters and FLOPs."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from math import isclose

import numpy as np
from torch import nn

from structlearn.budget.allocation import NARROW_MULTIPLE
from structlearn.budget.cost_model import CostModel, Term
from structlearn.structure import Plan, Structure
from structlearn.torch_utils.example_inputs import Example, place_example
from structlearn.torch_utils.flop_count import FlopCounter, flops_by_module
from structlearn.torch_utils.weight_count import count_weights

type PrunedCopy = Callable[[Plan], nn.Module]
"""Returns a copy of the model as it would be exported after one more cut, in evaluation mode."""
WEIGHT_NORM_SCALES = ("_g", ".original0")
"""Endings of the names of weight normalization's magnitudes, which take no part in a layer's product."""


class Measure(ABC):
    """A way to measure the size of a model as it is exported. It is created for the uncut model.

    Attributes:
        full: The size of the uncut model.
        margin: The fraction of a budget that is left free for errors of measurement.
        narrow_multiple: The widths of narrow layers are multiples of this.
    """

    full: float
    margin = 0.0
    narrow_multiple = NARROW_MULTIPLE

    def __init__(self, pruned_copy: PrunedCopy) -> None:
        self._pruned_copy = pruned_copy

    @property
    @abstractmethod
    def estimate(self) -> CostModel:
        """The size for any widths, approximately and up to a factor."""

    @property
    def counted(self) -> CostModel:
        """An estimate that needs no measurement, and so is the same on all ranks."""
        return self.estimate

    @abstractmethod
    def size(self, model: nn.Module) -> float:
        """Return the size of an exported model."""

    def size_after(self, plan: Plan) -> float:
        """Return the size that the model would have after a cut."""
        return self.size(self._pruned_copy(plan))

    @abstractmethod
    def rough_size_after(self, plan: Plan) -> float:
        """Return that size more quickly, and well enough to plan a cut."""


class Count(Measure):
    """A measure that has the same value every time, and whose estimate is exact for most models.

    It is not where methods have added to the model, as Alrao's heads, or where activations are multiplied together.
    """

    def __init__(self, structure: Structure, pruned_copy: PrunedCopy, estimate: CostModel) -> None:
        super().__init__(pruned_copy)
        self._structure, self._estimate = structure, estimate
        self.full = self.size_after(Plan())
        half = Plan({name: tuple(range(-(-width // 2))) for name, width in structure.widths.items()})
        self._is_exact = all(
            isclose(self._estimate_after(plan), size, abs_tol=0.5)
            for plan, size in ((Plan(), self.full), (half, self.size_after(half)))
        )

    @property
    def estimate(self) -> CostModel:
        """The size of the model that is trained, which includes what methods have added to it."""
        return self._estimate

    def rough_size_after(self, plan: Plan) -> float:
        """Return the estimate if that is exact, and count otherwise."""
        return self._estimate_after(plan) if self._is_exact else self.size_after(plan)

    def _estimate_after(self, plan: Plan) -> float:
        widths = self._structure.widths | {name: len(kept) for name, kept in plan.keep.items()}
        return self._estimate(np.array(list(widths.values())))


class Parameters(Count):
    """The number of parameters."""

    def __init__(self, structure: Structure, pruned_copy: PrunedCopy) -> None:
        super().__init__(structure, pruned_copy, CostModel(structure, parameter_terms(structure.model)))

    def size(self, model: nn.Module) -> float:
        """Count the parameters."""
        return count_weights(model.parameters())


class Flops(Count):
    """The FLOPs of the forward pass for one sample.

    Raises:
        ValueError: torch's counter finds none.
    """

    def __init__(
        self, structure: Structure, pruned_copy: PrunedCopy, example: Example, counter: FlopCounter = flops_by_module
    ) -> None:
        self._counter = counter
        self._example, self._dtype = example, next(structure.model.parameters()).dtype
        super().__init__(structure, pruned_copy, CostModel(structure, *flop_terms(structure.model, example, counter)))
        if not self.full:
            raise ValueError("it has no matrix product or convolution, so no FLOPs are counted; limit its parameters")

    def size(self, model: nn.Module) -> float:
        """Count the FLOPs."""
        if next(self._structure.model.parameters()).dtype != self._dtype:  # it was cast, and the example was not
            model = model.to(self._dtype)
        return round(sum(self._counter(model, place_example(model, self._example)).values()))


def parameter_terms(model: nn.Module) -> list[Term]:
    """Return a term for the entries of each parameter."""
    return [Term(name, count_weights([each])) for name, each in model.named_parameters()]


def flop_terms(model: nn.Module, example: Example, counter: FlopCounter = flops_by_module) -> tuple[list[Term], float]:
    """Divide each module's FLOPs among its weights. Return these terms, and the FLOPs of modules without weights.

    A module also computes with the weights of submodules that it never calls, such as a ParameterList. If it has no
    other weights, it takes those of submodules without FLOPs: a parametrization, or an embedding that it multiplies by.
    Products of activations, as in attention, grow with the outputs of the module's first layer.
    """
    flops = counter(model, place_example(model, example))
    first_name = {each: name for name, each in model.named_parameters()}
    weights = [
        (owner, weight)
        for owner, module in model.named_modules()
        for name, weight in module.named_parameters(owner, recurse=False)
        if weight.dim() > 1 and weight.numel() and not _is_weight_norm_scale(name, weight)
    ]
    weights = [(_nearest(owner, flops.__contains__), weight) for owner, weight in weights]
    busy, have_weights = {name for name, count in flops.items() if count}, {owner for owner, _ in weights}
    idle = [(_nearest(owner, busy.__contains__), weight) for owner, weight in weights if owner not in busy]
    weights = [each for each in weights + [each for each in idle if each[0] not in have_weights] if each[0] in busy]
    entries = Counter[str]()
    for owner, weight in weights:
        entries[owner] += weight.numel()
    terms = [Term(first_name[weight], flops[owner] * weight.numel() / entries[owner]) for owner, weight in weights]
    first_weights: dict[str, str] = {}
    for owner, weight in weights:
        first_weights.setdefault(owner.rpartition(".")[0], first_name[weight])
    others = {owner: count for owner, count in flops.items() if owner not in entries and count}
    terms += [
        Term(first_weights[each], others.pop(each), outputs_only=True) for each in first_weights if each in others
    ]
    return terms, sum(others.values())


def _is_weight_norm_scale(name: str, weight: nn.Parameter) -> bool:
    return name.endswith(WEIGHT_NORM_SCALES) and weight.numel() == max(weight.shape)


def _nearest(module: str, fits: Callable[[str], bool]) -> str:
    """Return the name of a module or of its nearest ancestor that fits; at last that of the whole model."""
    while module and not fits(module):
        module = module.rpartition(".")[0]
    return module
