"""Try whether a custom optimizer follows what a run does to the weights between steps: shifts and cuts."""

from collections.abc import Iterable, Sequence
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn

from structlearn.hpc.methods.optim.object_graph import Label, describe_label, is_parameter_state, outermost_with
from structlearn.hpc.methods.optim.stand_ins import Candidate, Trial
from structlearn.hpc.methods.optim.weight_copies import has_shape_of
from structlearn.scala.scaled_layers import check_optimizer_state
from structlearn.structure import Cut, Plan
from structlearn.structure.coupled_sets import Axis
from structlearn.structure.surgery import cut_tensors

_STEPS: Final = 12
"""Two periods of Lookahead, as published."""
_SHIFT: Final = 0.01
_COPY_TOLERANCE: Final = 0.15
"""How much less or more than the weights a copy of them may be shifted. Weight decay shrinks the shift of only one."""
_MIN_KEPT: Final = 0.7
"""A shift is undone if less than this share remains, of what remains of a shift before the first step."""


def find_weight_copies(candidate: Candidate) -> tuple[Candidate, bool]:
    """Find the state that holds weights: if training starts from shifted weights, it is shifted alike.

    Returns:
        The candidate with these findings, and whether a shift between steps then survives the following ones.
    """
    plain, shifted = candidate.begin().run(_STEPS), candidate.begin(_shift).run(_STEPS)
    shifts = _shifts_by_position(plain)
    kept = _shifted_share(zip(shifted.optimizer.parameters, plain.optimizer.parameters, shifts, strict=True))
    state, shifted_state = _parameter_state(plain), _parameter_state(shifted)
    copies = []
    for label in dict.fromkeys(label for label, _ in state):
        pairs = [key for key in state if key[0] == label and key in shifted_state]
        share = _shifted_share((shifted_state[key], state[key], shifts[key[1]]) for key in pairs)
        if max(min(kept, 1), 0.5) - _COPY_TOLERANCE < share < 1 + _COPY_TOLERANCE:
            copies.append(label)
    candidate = candidate.having(weight_copies=tuple(copies), tried_state=frozenset(label for label, _ in state))
    if not 0.5 < kept < 1.5:  # it diverges here, or decays the weights so fast that no shift survives
        return candidate, True
    evaluated_kept = _shifted_share(zip(shifted.evaluated_weights(), plain.evaluated_weights(), shifts, strict=True))
    late = candidate.begin().run(_STEPS)
    _shift(late.weights)
    late.run(_STEPS)
    plain.run(_STEPS)
    late_kept = _shifted_share(zip(late.optimizer.parameters, plain.optimizer.parameters, shifts, strict=True))
    late_evaluated = _shifted_share(zip(late.evaluated_weights(), plain.evaluated_weights(), shifts, strict=True))
    is_undone = late_kept < _MIN_KEPT * min(kept, 1) or late_evaluated < _MIN_KEPT * min(evaluated_kept, 1)
    return candidate, not is_undone


def _shifts(weights: nn.Module) -> dict[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(0)
    return {
        parameter: _SHIFT * torch.randn(parameter.shape, generator=generator, device="cpu").to(parameter)
        for parameter in weights.parameters()
    }


def _shifts_by_position(trial: Trial) -> list[Tensor]:
    shifts = _shifts(trial.weights)
    return [shifts[parameter] for parameter in trial.optimizer.parameters]


@torch.no_grad()
def _shift(weights: nn.Module) -> None:
    for parameter, shift in _shifts(weights).items():
        parameter.add_(shift)


@torch.no_grad()
def _shifted_share(triples: Iterable[Sequence[Tensor]]) -> float:
    """Return the difference of two tensors as a multiple of a shift, by least squares over all triples of these."""
    along = total = 0.0
    for shifted, plain, shift in triples:
        difference, direction = (each.real.flatten().cpu().double() for each in (shifted - plain, shift))
        along += float(difference @ direction)
        total += float(direction @ direction)
    return along / total if total else 0.0


def _state_by_place(trial: Trial) -> dict[tuple[Label, int], Tensor]:
    """Return the state by its label and the position of its parameter, which is -1 for none."""
    graph = trial.part.graph()
    return {(label, graph.positions.get(id(parameter), -1)): value for label, parameter, value in graph.tensors()}


def _parameter_state(trial: Trial) -> dict[tuple[Label, int], Tensor]:
    """Return the state that has a number for each weight."""
    parameters, state = trial.optimizer.parameters, _state_by_place(trial)
    return {key: value for key, value in state.items() if key[1] >= 0 and has_shape_of(value, parameters[key[1]])}


def try_cut(candidate: Candidate, *, scaled: bool) -> Candidate:
    """Prune the stand-ins as a run does, and return the candidate with the state that it prunes itself.

    Args:
        candidate: the optimizer.
        scaled: whether the model has scaled layers, whose weights a cut rescales.

    Raises:
        Exception: any, if the optimizer cannot follow.
    """
    oblong = candidate.begin(oblong=True).run(_STEPS)
    unlike = oblong.part.unlike_state()
    if unlike and not outermost_with(oblong.part.optimizer, "restructure"):
        raise ValueError(next(iter(unlike.values())))
    if scaled:
        _check_can_rescale(oblong)
    candidate = candidate.having(own_state=frozenset(unlike))
    trial = candidate.begin().run(_STEPS)
    trial.optimizer.restructure(_cut(trial.weights))
    # State that a step seldom reads shows only beside that of an optimizer which has always had the new shapes.
    expected = _state_by_place(candidate.begin(_cut).run(_STEPS))
    try:
        trial.evaluated_weights()
        trial.run(_STEPS)
    finally:  # a wrong shape says more than the error that it causes
        _check_shapes(_state_by_place(trial), expected)
    return candidate


def _check_shapes(state: dict[tuple[Label, int], Tensor], expected: dict[tuple[Label, int], Tensor]) -> None:
    for key, value in state.items():
        if key in expected and value.shape != expected[key].shape:
            raise ValueError(
                f"it keeps {describe_label(key[0])} of shape {tuple(value.shape)} after a cut, where the smaller "
                f"model needs {tuple(expected[key].shape)}"
            )


def _check_can_rescale(trial: Trial) -> None:
    for label, parameter, value in trial.part.graph().tensors():
        if parameter is None or parameter.dim() < 2 or value.numel() == 1:
            continue
        if len(label) > 3 or not is_parameter_state(label):
            raise ValueError(f"it keeps {describe_label(label)}, and it is not known how that follows a new scaling")
        layer: Any = nn.ParameterDict({"weight": parameter})
        check_optimizer_state(layer, trial.part.optimizer)


def _cut(weights: nn.Module) -> Cut:
    """Remove one entry of the first axis of each stand-in, and two of the second: a square does not stay one."""
    parameters = dict(weights.named_parameters())
    axes, sets, keep, start = list[Axis](), dict[str, range](), dict[str, tuple[int, ...]](), 0
    for name, parameter in parameters.items():
        for axis, size in enumerate(parameter.shape[:2]):
            sets[f"{name}:{axis}"] = range(start, start + size)
            axes.append(Axis(name, axis, "in" if axis else "out", np.arange(start, start + size)))
            start += size
            if size > axis + 2:
                keep[f"{name}:{axis}"] = tuple(range(size - axis - 1))
    cut = Cut(Plan(keep), 1, axes, sets, parameters)
    cut_tensors(weights, cut, {})
    return cut
