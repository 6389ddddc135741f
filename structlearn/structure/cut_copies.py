"""Apply a model's cuts to its copies: running averages, teachers, target networks."""

from __future__ import annotations

from copy import deepcopy
from typing import TYPE_CHECKING, TypeVar

import torch

from structlearn.structure.layer_sizes import update_layer_sizes
from structlearn.structure.surgery import cut_tensors
from structlearn.structure.uncut_sizes import record_uncut_sizes

if TYPE_CHECKING:
    from collections.abc import Mapping

    from torch import Tensor, nn

    from structlearn.structure.cut import Cut

T = TypeVar("T")


def deep_copy(holder: T, model: nn.Module) -> T:
    """Return a deep copy of a model, or of an object that holds it.

    `deepcopy` refuses non-leaf weights computed by a hook (``nn.utils.spectral_norm``, ``nn.utils.prune``), so these
    are detached.
    """
    tensors = (each for module in model.modules() for each in vars(module).values() if isinstance(each, torch.Tensor))
    return deepcopy(holder, {id(each): each.detach().clone() for each in tensors if not each.is_leaf})


@torch.no_grad()
def cut_copy(copy: nn.Module, cut: Cut, shifts: Mapping[str, Tensor] | None = None) -> None:
    """Prune a copy of a model in place, as the model was pruned. The remaining units keep the copy's values.

    Call it once after each cut::

        cut_copy(averaged, structure.apply(plan, optimizer))

    Args:
        copy: The copy, or a module that holds it, such as torch's AveragedModel; on any device.
        cut: The result of `Structure.apply` or `Pruner.cut`.
        shifts: Values that were added to the model's biases before the cut, by bias name.

    Raises:
        ValueError: `copy` does not match the model as it was before the cut. Nothing is changed.
    """
    inner = find_model_copy(copy, {name: parameter for parameter, name in cut.name_of.items()})
    tensors = _named_tensors(inner)
    for (name, axis), length in cut.lengths.items():
        shape = tuple(tensors[name].shape) if name in tensors else ()
        if shape[axis : axis + 1] != (length,):
            raise ValueError(
                f"the copy's {name} {f'has the shape {shape}' if shape else 'is missing'}, but the network's had "
                f"{length} entries on axis {axis} before this cut; give a copy every cut once, in their order"
            )
    for name, shift in (shifts or {}).items():
        tensors[name].add_(shift.to(tensors[name]))
    record_uncut_sizes(inner, (each.place for each in cut.attributes))
    cut_tensors(inner, cut, {})
    tensors = _named_tensors(inner)
    for name, factor in cut.factors.items():
        tensors[name].mul_(factor.to(tensors[name]))
    update_layer_sizes(inner, cut)


def find_model_copy(holder: nn.Module, parameters: Mapping[str, nn.Parameter]) -> nn.Module:
    """Return the module in `holder` that is a copy of the model with these parameters. Raises ValueError."""
    for module in holder.modules():
        candidate = dict(module.named_parameters())
        if candidate.keys() == parameters.keys() and not any(
            candidate[name] is each for name, each in parameters.items()
        ):
            return module
    raise ValueError(
        f"this {type(holder).__name__} holds no copy of the network, with parameters of its own by the same names "
        f"({', '.join(list(parameters)[:2])}, ...); make one by AveragedModel or copy.deepcopy of the network that is "
        f"cut, which after prepare is run.model"
    )


def _named_tensors(model: nn.Module) -> dict[str, Tensor]:
    return {**dict(model.named_parameters()), **dict(model.named_buffers())}
