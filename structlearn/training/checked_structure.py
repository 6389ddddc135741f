"""The structure that a training prunes: only the sets whose cuts have been tried."""

from collections.abc import Callable, Collection, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from structlearn.budget.measures import parameter_terms
from structlearn.budget.size_report import unpruned_lines
from structlearn.pruning.pruner import check_has_units
from structlearn.structure import Structure, UnitKind
from structlearn.structure.verify import wrong_set_reasons
from structlearn.torch_utils.example_inputs import Example, runs_on_copy


def checked_structure(
    model: nn.Module,
    example: Example,
    typical: Example,
    units: Collection[UnitKind],
    warn: Callable[[str], None],
    examples: Sequence[Any] | None = None,
) -> Structure:
    """Return a model's structure without the sets whose cut changes the output for typical inputs, and warn of these.

    Raises:
        ValueError: no other set is left.
    """
    structure = Structure(model, example, units, examples=examples)
    wrong = wrong_set_reasons(structure, _first_samples(model, typical))
    structure.fix(wrong)
    if structure.failed or wrong:
        check_has_units(structure)
        for line in unpruned_lines(structure, parameter_terms(model), 0.0, "parameters"):
            warn(line)
    return structure


def _first_samples(model: nn.Module, inputs: Example) -> Example:
    """Return two samples, unless the model needs all rows, as it does the nodes of its graph."""
    if isinstance(inputs, Tensor) and inputs.layout == torch.strided and len(inputs) > 2:
        return inputs[:2] if runs_on_copy(model, (inputs[:2],)) else inputs
    return inputs
