"""Correct the scales and biases of normalizations for the channels that a cut takes out of their statistics.

The correction is a least-squares fit at each cut, so it adds nothing to a step. Rejected: fading channels out, because
faded channels would still count in the mean and the variance.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.structure.cut import Cut
from structlearn.structure.layer_sizes import set_sizes
from structlearn.structure.plan import Plan
from structlearn.structure.structure import Structure
from structlearn.structure.unit_merging import observe_calls
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, example_arguments
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.shards import full_tensor

RIDGE: Final = 1e-6
"""Relative to the number of observations; it leaves a channel alone whose normalized input is always 0."""


@torch.no_grad()
def correct_normalizations(structure: Structure, plan: Plan, example: Example) -> None:
    """Change the scales and biases of normalizations, so that the channels which a plan keeps change least.

    Call this right before `structure.apply(plan)`. See :func:`normalization_shifts`.

    Args:
        structure: The model's structure.
        plan: The plan that will be applied.
        example: A typical batch for the model, or a tuple or dict of its arguments, on its device.
    """
    arguments, tensors = example_arguments(structure.model, example), structure.tensors()
    shifts = normalization_shifts(structure, plan, lambda: call_with_arguments(structure.model, arguments))
    for name, shift in shifts.items():
        tensors[name].add_(shift)


def normalization_shifts(structure: Structure, plan: Plan, run_model: Callable[[], object]) -> dict[str, Tensor]:
    """Return what to add to the parameters of LayerNorm, RMSNorm, GroupNorm and custom normalizations before a cut.

    Without the removed channels, the mean and the variance are different. For each remaining channel, least squares
    finds the scale and bias that bring the output back. Under RMSNorm this is exact if the removed channels were 0. A
    normalization without parameters of its own, or with frozen ones, is not corrected.

    Args:
        structure: The model's structure. The model is not changed.
        plan: The cut.
        run_model: Calls the model on typical inputs.

    Returns:
        The shifts, by parameter name.
    """
    if not changes_statistics(structure, plan):
        return {}
    cut, fits = structure.cut_for(plan), []
    for name, axis in structure.norms_across_units.items():
        norm = structure.model.get_submodule(name)
        own = dict(norm.named_parameters(name))
        kept = [_kept_channels(cut, key, each) for key, each in own.items()]
        is_plain = not any(norm.children()) and not any(norm.buffers()) and all(each is not None for each in kept)
        if is_plain and any(each.requires_grad for each in own.values()) and kept[0] is not None:
            fits.append(_Fit(name, norm, cut, kept[0], axis))
    observe_calls(structure.model, [(each.norm, each.observe) for each in fits], run_model)
    found = {name: shift for each in fits for name, shift in each.shifts().items()}
    return {name: shift for name, shift in found.items() if shift.isfinite().all()}


def changes_statistics(structure: Structure, plan: Plan) -> bool:
    """Return whether a plan removes channels from under a normalization."""
    sets = structure.sets
    return any(sets[name].is_normalized and 0 < len(kept) < sets[name].size for name, kept in plan.keep.items())


def _kept_channels(cut: Cut, name: str, parameter: Tensor) -> Tensor | None:
    """Return the remaining entries of a parameter that has one for each channel; None if it loses none or all."""
    if not parameter.dim() or parameter.numel() != max(parameter.shape):
        return None
    kept = cut.kept_entries(name, list(parameter.shape).index(parameter.numel()))
    return kept.to(parameter.device) if kept is not None and 0 < len(kept) < parameter.numel() else None


class _Fit:
    """The normal equations for one normalization. Its output is linear in each parameter, whatever its formula is."""

    def __init__(self, name: str, norm: nn.Module, cut: Cut, kept: Tensor, axis: int) -> None:
        self.norm, self._kept, self._axis = norm, kept, axis
        self._originals = {key: full_tensor(parameter) for key, parameter in norm.named_parameters(name)}
        self._twin = copy_model(norm)
        for key, each in self._twin.named_parameters(name):
            each.data = cut.select(key, self._originals[key].data)
        set_sizes(self._twin, depthwise=False)
        for attribute, value in cut.attributes.items():
            if attribute.place.module == name:
                replace(attribute.place, module="").write(self._twin, value)
        self._trained = {key: each for key, each in self._twin.named_parameters(name) if each.requires_grad}
        count = len(self._trained)
        self._moments, self._rows = torch.zeros(len(kept), count, count + 1, device=kept.device), 0

    def observe(self, _norm: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], output: Any) -> None:
        if (
            len(args) != 1
            or kwargs
            or not isinstance(output, Tensor)
            or output.is_nested
            or output.shape != args[0].shape
        ):
            return
        # In this call, the input may have other axes than in the traced one.
        channels = next(iter(self._originals.values())).numel()
        axes = [each for each in (self._axis, 1, -1) if -output.dim() <= each < output.dim()]
        if (axis := next((each for each in axes if output.shape[each] == channels), None)) is None:
            return
        given = args[0].index_select(axis, self._kept)
        now, columns = self._twin.forward(given).float(), []
        for parameter in self._trained.values():
            before = parameter.data
            parameter.data = before + 1
            columns.append(self._twin.forward(given) - now)
            parameter.data = before
        columns.append(output.index_select(axis, self._kept) - now)
        rows = torch.stack([each.movedim(axis, 0).reshape(len(self._kept), -1) for each in columns], 1)
        self._moments.baddbmm_(rows[:, :-1], rows.transpose(1, 2))  # autocast leaves in-place operators alone
        self._rows += rows.shape[2]

    def shifts(self) -> dict[str, Tensor]:
        if not self._rows:
            return {}
        moments = self._moments.cpu().double() / self._rows
        solution = torch.linalg.solve_ex(
            moments[..., :-1] + RIDGE * torch.eye(len(self._trained), device="cpu"), moments[..., -1]
        )[0]
        found = {}
        for name, column in zip(self._trained, solution.T, strict=True):
            original = self._originals[name]
            found[name] = (
                original.new_zeros(original.numel()).index_copy(0, self._kept, column.to(original)).view_as(original)
            )
        return found
