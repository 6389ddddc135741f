"""The structure that a training prunes: only the sets whose cuts have been tried."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from structlearn.pruning.pruner import check_has_units
from structlearn.structure import Structure
from structlearn.structure.unreached.protection import protection_warning
from structlearn.structure.verify import wrong_set_reasons
from structlearn.torch_utils.example_inputs import runs_on_copy

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from structlearn.structure import UnitKind
    from structlearn.torch_utils.example_inputs import Example


def checked_structure(
    model: nn.Module, example: Example, typical: Example, units: Collection[UnitKind], warn: Callable[[str], None]
) -> Structure:
    """Return a model's structure without the sets whose cut changes the output for typical inputs, and warn of these.

    Raises:
        ValueError: no other set is left.
    """
    structure = Structure(model, example, units)
    wrong = wrong_set_reasons(structure, _first_samples(model, typical))
    structure.fix(wrong)
    if failed := structure.failed | wrong:
        problem = next(iter(failed.values()))
        check_has_units(structure)
        names = ", ".join(list(failed)[:3]) + ", ..." * (len(failed) > 3)
        warn(
            f"the units of {names} are not pruned, because the model is wrong without some of them: {problem}; take "
            f"sizes from tensors or attributes in the forward pass (x.shape, x.flatten(1))"
        )
    return structure


def _first_samples(model: nn.Module, inputs: Example) -> Example:
    """Return two samples, unless the model needs all rows, as it does the nodes of its graph."""
    if isinstance(inputs, Tensor) and inputs.layout == torch.strided and len(inputs) > 2:
        return inputs[:2] if runs_on_copy(model, (inputs[:2],)) else inputs
    return inputs


def warn_of_unreached_layers(structure: Structure, warn: Callable[[str], None]) -> None:
    """Say what the example does not reach. Call it after making the pruner, whose budget may protect less."""
    if warning := protection_warning(structure.protections, structure.protected, structure.widths):
        warn(warning)
