"""Check on a copy that a model can be pruned: removing units without effect must not change its output.

Scalars that the forward pass multiplies or divides by, such as the root of a layer's width, are recorded and replayed.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from structlearn.structure.channel_tracing import output_tensors
from structlearn.structure.fixed_noise import FixedNoise
from structlearn.structure.label_tracker import Labels
from structlearn.structure.plan import Plan
from structlearn.structure.reasons import Reason, failure_reason
from structlearn.structure.structure import Structure
from structlearn.torch_utils.backend_precision import full_precision
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, place_example
from structlearn.torch_utils.lazy_weights import LazyWeight, edit_weight
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_python_rng_state, preserve_rng_state, trial_pass

_SCALING_OPS: Final = frozenset({"aten.mul", "aten.mul_", "aten.div", "aten.div_"})
_NOISE_BLOCK_ENTRIES: Final = 1 << 18


class ScalarFactorMode(TorchDispatchMode):
    """A dispatch mode that records scalar factors and divisors, or replaces them by those of an earlier pass.

    Args:
        earlier: The mode that recorded the earlier pass. If None, nothing is replaced.
    """

    def __init__(self, earlier: ScalarFactorMode | None = None) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.seen: list[dict[int, Any]] = []
        """For each multiplication or division, its scalar arguments by position."""
        self._earlier = iter(earlier.seen if earlier else ())

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if str(func.overloadpacket) in _SCALING_OPS:
            scalars = {position: each for position, each in enumerate(args) if _is_scalar(each)}
            self.seen.append(scalars if len(scalars) < len(args) else {})  # else it only computes a factor
            held = next(self._earlier, {})
            args = [held.get(position, each) if position in scalars else each for position, each in enumerate(args)]
        return func(*args, **(kwargs or {}))


def _is_scalar(value: Any) -> bool:
    return not isinstance(value, Tensor) or value.shape in {(), (1,)}


OUTPUT_TOLERANCE = 1e-3
"""Largest change, relative to the largest output; float32 rounding in a deep model is a hundred times smaller."""


def verify(model: nn.Module, example: Example, seed: int = 0) -> None:
    """Prune a copy of a model, first at random and then to one unit per set, and compare its outputs each time.

    This detects hard-coded sizes in a forward pass (`x.view(-1, 400)`), for which :class:`Structure` fixes a set,
    and values that depend on a unit's position. It takes a few forward passes of the example, in evaluation mode and
    with fixed noise.

    A model may multiply or divide by a function of its widths, as in `x / x.shape[1] ** 0.5`. Pruning is meant to
    change such a factor, so outputs are compared using the factors from before the cut.

    Args:
        model: The model. It is not changed.
        example: A batch for the model, or a tuple or dict of its arguments.
        seed: Seed of the random plan.

    Raises:
        ValueError: some of the model's channels cannot be pruned.
    """
    structure = Structure(model, example)
    if problems := structure.failed or wrong_sets(structure, example, seed):
        raise ValueError(cannot_cut_message(next(iter(problems.values()))))


def wrong_sets(structure: Structure, example: Example, seed: int = 0) -> dict[str, str]:
    """Return the texts of :func:`wrong_set_reasons`."""
    return {name: reason.text for name, reason in wrong_set_reasons(structure, example, seed).items()}


def wrong_set_reasons(structure: Structure, example: Example, seed: int = 0) -> dict[str, Reason]:
    """Return the sets for which the check of :func:`verify` fails, each with what went wrong; for `Structure.fix`.

    Raises:
        ValueError: the example shows nothing, because the output is always 0.
    """
    arguments = place_example(structure.model, example)

    def problems(names: list[str]) -> dict[str, Reason]:
        if (problem := _check_sets(structure, names, arguments, seed)) is None:
            return {}
        half = len(names) // 2
        return (problems(names[:half]) | problems(names[half:]) if half else {}) or dict.fromkeys(names, problem)

    with full_precision(), preserve_rng_state(structure.model), preserve_python_rng_state():
        return problems(list(structure.sets))


def _check_sets(structure: Structure, names: list[str], arguments: tuple[Any, ...], seed: int) -> Reason | None:
    """Cut these sets of a copy at random, and then to one unit. Normalized sets are only permuted."""
    trial, chance = structure.of(_used_copy(structure.model, arguments, seed)), np.random.default_rng(seed)
    normalized = [name for name in names if structure.sets[name].is_normalized]
    first = {name: units for name, units in random_plan(trial, chance).keep.items() if name in names}
    first |= {name: tuple(chance.permutation(structure.widths[name]).tolist()) for name in normalized}
    state_axes = {(state.tensor, state.axis) for state in structure.states}
    for name, units in first.items():  # the width of the example's state would not show that it must be permuted
        if any((place.tensor, place.axis) in state_axes for place in structure.sets[name].places):
            first[name] = tuple(sorted(units))
    second = {name: (0,) for name in names if name not in normalized and structure.widths[name]}
    return _check_cut(trial, Plan(first), arguments, is_first=True) or _check_cut(trial, Plan(second), arguments)


@torch.no_grad()
def _used_copy(model: nn.Module, arguments: tuple[Any, ...], seed: int) -> nn.Module:
    """Return a copy with perturbed weights after one call, so that it has what it keeps from one call to the next."""
    trial = copy_model(model, lazy=True)
    _perturb_weights(trial, seed)
    with suppress(Exception):  # a parameter may have left its range, as the scale of a distribution
        if not any(output.isnan().any() for output in output_tensors(call_with_arguments(trial, arguments))):
            return trial
    trial = copy_model(model, lazy=True)
    call_with_arguments(trial, arguments)
    return trial


def _outputs(structure: Structure, arguments: tuple[Any, ...], factors: ScalarFactorMode) -> list[Tensor]:
    """Return the outputs of a call that can be repeated: it has fixed noise, and leaves the model as it was."""
    with trial_pass(structure.model), torch.no_grad(), FixedNoise(), factors:
        outputs = output_tensors(call_with_arguments(structure.model, arguments))
    return [output for number, output in enumerate(outputs) if number not in structure.state_outputs]


@torch.no_grad()
def _check_cut(
    structure: Structure, plan: Plan, arguments: tuple[Any, ...], *, is_first: bool = False
) -> Reason | None:
    """Zero the outgoing weights of the units that a plan removes, and apply it. Say how the output has changed."""
    factors = ScalarFactorMode()
    zero_entries(outgoing_entries(structure, plan))
    try:
        before = _outputs(structure, arguments, factors)
    except Exception as error:  # noqa: BLE001  a forward pass may raise any error
        return failure_reason(error)  # the zeros have sent it into another branch
    if is_first and all(output.is_floating_point() and not output.any() for output in before):
        raise ValueError("this network's output for the example is 0 whatever its weights; give another example")
    structure.apply(plan)
    try:
        after = _outputs(structure, arguments, ScalarFactorMode())
        if describe_difference(before, after):
            after = _outputs(structure, arguments, ScalarFactorMode(factors))
    except Exception as error:  # noqa: BLE001  a forward pass may raise any error
        return failure_reason(error)
    difference = describe_difference(before, after)
    return None if difference is None else Reason(difference)


def describe_difference(before: list[Tensor], after: list[Tensor]) -> str | None:
    """Describe how the output after a cut differs from that before; return None if they differ only by rounding."""
    for one, other in zip(before, after, strict=True):
        if one.shape != other.shape:
            return f"its output has the shape {tuple(other.shape)}, not {tuple(one.shape)}"
        if not one.is_floating_point() or not one.numel():
            continue
        scale = float(one.abs().nan_to_num(posinf=0.0).max())
        change = (one - other).where(one != other, 0.0)  # masked logits are infinite
        if not float(change.abs().max()) <= max(OUTPUT_TOLERANCE, 32 * torch.finfo(one.dtype).eps) * scale:
            return "its output changes when units without effect are removed"
    return None


@torch.no_grad()
def _perturb_weights(model: nn.Module, seed: int) -> None:
    """Add noise to all weights, since zero-initialized ones (an output layer, a branch's last scale) hide errors."""
    generator = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        if parameter.is_floating_point() and parameter.numel():
            if isinstance(parameter, LazyWeight):
                edit_weight(parameter, partial(_add_noise_from, generator.get_state()))
                for block in _row_blocks(parameter):  # so the next weights get the noise that they get in a full copy
                    torch.randn(block.shape, generator=generator, device="cpu")
            else:
                _add_noise(generator, parameter)


def _add_noise_from(state: Tensor, weight: Tensor) -> Tensor:
    return _add_noise(torch.Generator().set_state(state), weight)


def _add_noise(generator: torch.Generator, weight: Tensor) -> Tensor:
    blocks = _row_blocks(weight)
    mean_square = sum(float(block.square().mean()) * block.numel() for block in blocks) / weight.numel()
    for block in blocks:
        noise = torch.randn(block.shape, generator=generator, device="cpu").to(block)
        block.add_(noise.mul_(max(mean_square**0.5, 0.1) / 4))
    return weight


def _row_blocks(weight: Tensor) -> Sequence[Tensor]:
    """Split a large weight. Torch draws normal numbers 16 at a time, so the blocks get the noise of a single draw."""
    if weight.numel() <= _NOISE_BLOCK_ENTRIES:
        return [weight]
    return torch.split(weight, 16 * max(1, _NOISE_BLOCK_ENTRIES * len(weight) // weight.numel() // 16))


def random_plan(structure: Structure, chance: np.random.Generator, *, every: float = 0.9, least: float = 0.0) -> Plan:
    """Return a random plan.

    With probability `every`, a set keeps a random subset of its units in random order, at least the fraction `least`.
    """
    keep = {}
    for name, size in structure.widths.items():
        if size and chance.random() < every:
            left = int(chance.integers(max(1, int(least * size)), size + 1))
            keep[name] = tuple(chance.permutation(size)[:left].tolist())
    return Plan(keep)


def outgoing_entries(structure: Structure, plan: Plan) -> list[tuple[Tensor, int, Tensor]]:
    """Return (tensor, axis, entries) for all weights that use the output of units which a plan removes."""
    named = structure.tensors()
    gone: dict[tuple[str, int], Labels] = {}  # an axis after a concatenation holds many sets
    for name, keep in plan.keep.items():
        each = structure.sets[name]
        removed = np.ones(each.size + 1, np.int64)
        removed[[*keep, -1]] = 0  # the last stands for entries of no unit in this set
        for place in each.places:
            if place.role == "in":
                key = place.tensor, place.axis
                gone[key] = removed[place.units.cpu().numpy()] + gone.get(key, 0)
    return [
        (named[name], axis, torch.from_numpy(entries.nonzero()[0]).to(named[name].device))
        for (name, axis), entries in gone.items()
    ]


@torch.no_grad()
def zero_entries(entries: Sequence[tuple[Tensor, int, Tensor]]) -> None:
    """Zero the entries that :func:`outgoing_entries` returned, so that no layer uses these units."""
    for tensor, axis, which in entries:
        edit_weight(tensor, partial(_zero_along, axis, which))


def _zero_along(axis: int, entries: Tensor, weight: Tensor) -> Tensor:
    return weight.index_fill_(axis, entries.to(weight.device), 0.0)


def cannot_cut_message(what: str) -> str:
    """Return the error for a model whose trial cut has gone wrong in this way."""
    return (
        f"this network cannot be cut: {what}; its forward pass has a hard-coded size of a hidden layer: take sizes "
        f"from tensors there (x.shape, x.flatten(1)), or train it without pruning"
    )
