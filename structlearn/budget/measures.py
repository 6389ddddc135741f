"""The measures of a model's size that can be counted: parameters and FLOPs."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from typing import TYPE_CHECKING

import numpy as np

from structlearn.budget.cost_model import CostModel, Term
from structlearn.torch_utils.flop_count import count_flops, flops_by_module

if TYPE_CHECKING:
    from torch import nn

    from structlearn.structure import Structure
    from structlearn.torch_utils.example_inputs import Example


class Measure(ABC):
    """A way to measure the size of a model. It is created for the uncut model.

    Attributes:
        full: The size of the uncut model.
        estimate: The size for any widths, approximately.
        margin: The fraction of a budget that is left free for errors of measurement.
    """

    full: float
    estimate: CostModel
    margin = 0.0

    @abstractmethod
    def size(self, model: nn.Module) -> float:
        """Return the size of the model or of a pruned copy of it."""

    def current(self, structure: Structure) -> float:
        """Return the model's size well enough to plan a cut that is not the last."""
        return self.estimate(np.array(list(structure.widths.values())))


class Parameters(Measure):
    """The number of parameters."""

    def __init__(self, structure: Structure) -> None:
        self.full = self.size(structure.model)
        self.estimate = CostModel(structure, parameter_terms(structure.model))

    def size(self, model: nn.Module) -> float:
        """Count the parameters."""
        return sum(each.numel() for each in model.parameters())


class Flops(Measure):
    """The FLOPs of the forward pass for one sample.

    Raises:
        ValueError: torch's counter finds none.
    """

    def __init__(self, structure: Structure, example: Example) -> None:
        self._example = example
        terms, constant = flop_terms(structure.model, example)
        self.full = round(constant + sum(term.cost for term in terms))
        if not self.full:
            raise ValueError("it has no matrix product or convolution, so no FLOPs are counted; limit its parameters")
        self.estimate = CostModel(structure, terms, constant)

    def size(self, model: nn.Module) -> float:
        """Count the FLOPs."""
        return count_flops(model, self._example)


def parameter_terms(model: nn.Module) -> list[Term]:
    """Return a term for the entries of each parameter."""
    return [Term(name, each.numel()) for name, each in model.named_parameters()]


def flop_terms(model: nn.Module, example: Example) -> tuple[list[Term], float]:
    """Divide each module's FLOPs among its weights. Return these terms, and the FLOPs of modules without weights."""
    flops = flops_by_module(model, example)
    first_name = {each: name for name, each in model.named_parameters()}
    weights, entries = [], Counter[str]()
    for name, weight in model.named_parameters(remove_duplicate=False):
        owner = name.rpartition(".")[0]
        while owner not in flops:  # a module that is never called, such as a ParameterList
            owner = owner.rpartition(".")[0]
        if weight.dim() > 1 and weight.numel() and flops[owner]:
            weights.append((owner, weight))
            entries[owner] += weight.numel()
    terms = [Term(first_name[weight], flops[owner] * weight.numel() / entries[owner]) for owner, weight in weights]
    return terms, sum(count for owner, count in flops.items() if owner not in entries)
