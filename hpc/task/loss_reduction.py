"""Detect how a custom loss reduces a batch to a scalar, by calling it on trial batches and on their pieces.

Gradient accumulation, data parallelism and evaluation all split a batch into pieces. The reduction determines how the
losses of the pieces combine into the loss of the whole.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Any, Final, Literal, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.task.custom_loss import CustomLoss
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import map_tensors
from structlearn.tasks.objective import Criterion
from structlearn.torch_utils.reductions import accumulation_dtype
from structlearn.torch_utils.restore_state import preserve_rng_state, trial_pass
from structlearn.torch_utils.seeding import seed_for

TRIAL_SAMPLES: Final = 2048
"""Samples whose targets the trial batches are made of, at most."""
MAX_VALUES: Final = 1 << 24
"""Values in the outputs that are held at once, and in the largest tensor that a joint loss makes of them."""
MAX_JOINT_SAMPLES: Final = 1 << 14
"""Samples that a joint loss is evaluated on at once, at most."""
_TRIAL_BATCH: Final = 61  # a prime, so that few other axes have this length
_TOLERANCE: Final = 1e-4  # rounding in float32 stays below 1e-5
_NEGLIGIBLE: Final = 2e-6  # the rounding error of a weight


class ReferenceBatch(NamedTuple):
    """A small batch that defines the unit of batch weights, with its loss's gradient for its outputs."""

    outputs: Tensor
    targets: Tensor
    gradient: Tensor

    def weigh(self, loss: Criterion, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the denominator of a weighted mean over a batch, float64, without synchronizing with the device.

        When the reference is concatenated with a batch of weight w, its gradient shrinks by the factor 1 + w.
        """
        with torch.enable_grad():
            leaf_outputs = self.outputs.clone().requires_grad_()
            no_target = 0 if targets.is_floating_point() else IGNORE_INDEX
            joined = loss(_cat_padded(leaf_outputs, outputs.detach(), 0), _cat_padded(self.targets, targets, no_target))
            (shrunk,) = torch.autograd.grad(joined, leaf_outputs)
        weight = self.gradient.abs().double().norm() / shrunk.abs().double().norm() - 1  # they may be complex
        return torch.where(weight.abs() < _NEGLIGIBLE, 0.0, weight)


def _cat_padded(first: Tensor, second: Tensor, padding: int) -> Tensor:
    """Concatenate two batches. If their samples differ in length or size, pad the smaller ones at their ends."""
    if first.shape[1:] == second.shape[1:]:
        return torch.cat([first, second])

    def pad_to(batch: Tensor, other: Tensor) -> Tensor:
        missing = [max(0, other.shape[axis] - batch.shape[axis]) for axis in range(batch.dim() - 1, 0, -1)]
        return nn.functional.pad(batch, [amount for each in missing for amount in (0, each)], value=padding)

    return torch.cat([pad_to(first, second), pad_to(second, first)])


@dataclass(frozen=True)
class Reduction:
    """What trial batches have shown about a loss.

    Attributes:
        kind: ``mean`` over the samples; ``weighted``: a mean whose denominator depends on the batch (class weights,
            masks); ``sum``; ``joint``: none of these, such as Dice, RMSE or a contrastive loss; ``unknown``: treated as
            a mean, because the loss failed on the trial batches.
        reference: weighs the batches of a weighted mean.
        joint_samples: number of samples that a joint loss is evaluated on at once.
        ignored_class: the class that the loss leaves out, as with ``ignore_index``.
        uses_unlabelled: whether outputs whose target is -100 change the loss.
        is_distance: whether the loss of a regression is 0 where outputs equal targets, so that outputs are predictions.
    """

    kind: Literal["mean", "weighted", "sum", "joint", "unknown"]
    reference: ReferenceBatch | None = None
    joint_samples: int = 0
    ignored_class: int | None = None
    uses_unlabelled: bool = False
    is_distance: bool = False


class _Trial(NamedTuple):
    """A batch with its loss, and the loss's gradient with respect to the outputs."""

    outputs: Tensor
    targets: Tensor
    loss: Tensor
    gradient: Tensor


def detect_reduction(loss: Criterion, output: Tensor, targets: Tensor) -> Reduction:
    """Return the reduction of a loss. The state of the loss and of the random generators is restored.

    Args:
        loss: called with outputs and targets.
        output: the model's output for one sample; only its shape and type matter.
        targets: targets of as many kinds as possible, on the device of the loss.
    """
    with preserve_loss_state(loss, targets.device):
        try:
            return _detect_reduction(loss, output, targets)
        except RunError, RuntimeError:  # an error of the loss itself comes again with the first real batch
            return Reduction("unknown")


@contextmanager
def preserve_loss_state(loss: object, device: torch.device) -> Iterator[None]:
    """Compute with gradients in this context, and restore the state of a loss and of the random generators after it."""
    function = loss.function if isinstance(loss, CustomLoss) else loss
    with trial_pass(function.func if isinstance(function, partial) else function), preserve_rng_state(device):
        yield


def _detect_reduction(loss: Criterion, output: Tensor, targets: Tensor) -> Reduction:
    trials = [each for each in _trial_batches(loss, output, targets) if each.loss.isfinite()]
    if not trials:
        return Reduction("unknown")
    found = _inspect_targets(loss, trials)
    reference = _reference_batch(loss, trials)
    kinds = {"mean", "sum"} | ({"weighted"} if reference else set())
    for trial in (*trials, *_signed_trial(loss, trials[0])):
        pieces = [
            _run_trial(loss, trial.outputs[piece], trial.targets[piece]) for piece in _uneven_slices(len(trial.targets))
        ]
        shares = {
            "mean": trial.loss.new_tensor([len(each.targets) / len(trial.targets) for each in pieces]),
            "sum": trial.loss.new_ones(len(pieces)),
        }
        if reference and "weighted" in kinds:
            weights = torch.stack([reference.weigh(loss, each.outputs, each.targets) for each in pieces])
            shares["weighted"] = weights / weights.sum()
        kinds = {kind for kind in kinds if _pieces_combine(trial, pieces, shares[kind])}
    if "mean" in kinds or "sum" in kinds:
        return replace(found, kind="mean" if "mean" in kinds else "sum")
    if kinds:
        return replace(found, kind="weighted", reference=reference)
    return replace(found, kind="joint", joint_samples=_joint_samples(loss, trials[0]))


def _trial_batches(loss: Criterion, output: Tensor, targets: Tensor) -> Iterator[_Trial]:
    """Yield batches that each range from the lowest targets to the highest, in order, so that their pieces differ.

    Outputs are random numbers between 0 and 1, which pass for logits, probabilities, rates and plain values alike.
    They have 32 bits or more: the rounding in 16 would hide that pieces combine.
    """
    size = max(4, min(_TRIAL_BATCH, MAX_VALUES // 16 // output.numel()))
    count = max(1, min(-(-len(targets) // size), MAX_VALUES // 4 // (size * output.numel())))
    order = _ordered_rows(targets).mean(1, dtype=torch.float64).argsort(stable=True)
    spread = order[torch.linspace(0, len(order) - 1, size * count).round().long()]
    generator = torch.Generator().manual_seed(seed_for(0, "probe", 1))
    for number in range(count):
        outputs = torch.empty(size, *output.shape).uniform_(0.05, 0.95, generator=generator)
        yield _run_trial(loss, outputs.to(targets.device, accumulation_dtype(output)), targets[spread[number::count]])


def _ordered_rows(targets: Tensor) -> Tensor:
    """Return a row of real numbers for each sample."""
    rows = targets.reshape(len(targets), -1)
    return rows.abs() if rows.is_complex() else rows.byte() if rows.dtype == torch.bool else rows


def _signed_trial(loss: Criterion, trial: _Trial) -> list[_Trial]:
    """Return a trial with outputs of either sign, if the loss takes them: a threshold may leave easy samples out."""
    with suppress(RunError, RuntimeError):
        with nullcontext() if trial.outputs.is_cpu else _TryOnHostFirst():  # type: ignore[no-untyped-call]
            wide = _run_trial(loss, 8 * trial.outputs - 4, trial.targets)
        if wide.loss.isfinite() and wide.gradient.isfinite().all():
            return [wide]
    return []


class _TryOnHostFirst(TorchDispatchMode):
    """Try each operator on copies on the host. For values out of range that raises an error; a GPU ends the process."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = kwargs or {}
        host_args, host_options = map_tensors(lambda tensor: tensor.to("cpu", copy=True), (args, options))
        func(*host_args, **host_options)
        return func(*args, **options)


def _run_trial(loss: Criterion, outputs: Tensor, targets: Tensor) -> _Trial:
    leaf = outputs.detach().requires_grad_()
    value = loss(leaf.clone(), targets.clone())  # it may write into them
    return _Trial(outputs, targets, value.detach().double(), torch.autograd.grad(value, leaf)[0])


def _uneven_slices(samples: int) -> list[slice]:
    """Return pieces of unequal sizes. Those at the ends are small, so that a single rare target shows."""
    cuts = sorted({0, 2, max(2, samples // 3), samples - 2, samples})
    return [slice(*ends) for ends in pairwise(cuts)]


def _pieces_combine(whole: _Trial, pieces: list[_Trial], shares: Tensor) -> bool:
    """Return whether the pieces, each times its share, give the loss and the gradient of the whole batch."""
    terms = torch.where(shares == 0, 0.0, shares * torch.stack([each.loss for each in pieces]))
    if not (terms.sum() - whole.loss).abs() <= _TOLERANCE * (terms.abs().sum() + whole.gradient.norm()):
        return False
    wanted = whole.gradient.split([len(each.targets) for each in pieces])
    floor = whole.gradient.norm() / 100
    return all(
        (right - torch.where(share == 0, 0.0, share * each.gradient)).norm() <= _TOLERANCE * (right.norm() + floor)
        for each, share, right in zip(pieces, shares, wanted, strict=True)
    )


def _reference_batch(loss: Criterion, trials: list[_Trial]) -> ReferenceBatch | None:
    """Return a batch of one sample with a median gradient, twice: code that squeezes axes fails on a single one."""
    norms = torch.cat([each.gradient.reshape(len(each.gradient), -1).norm(dim=1) for each in trials])
    (counted,) = (norms > 0).nonzero(as_tuple=True)
    if not len(counted):
        return None
    number, sample = divmod(int(counted[norms[counted].argsort()[len(counted) // 2]]), len(trials[0].targets))
    alone = _run_trial(loss, trials[number].outputs[[sample, sample]], trials[number].targets[[sample, sample]])
    return ReferenceBatch(alone.outputs, alone.targets, alone.gradient)


def _inspect_targets(loss: Criterion, trials: list[_Trial]) -> Reduction:
    """Return how a loss treats its targets, as a Reduction of unknown kind."""
    outputs, targets, value, _ = trials[0]
    if targets.is_floating_point():
        if outputs.shape != targets.shape:
            return Reduction("unknown")
        with torch.no_grad():
            perfect = loss(targets.to(outputs.dtype, copy=True), targets.clone())
        return Reduction("unknown", is_distance=bool(perfect.abs() <= 0.01 * value.abs()))
    if outputs.shape[:-1] != targets.shape:
        return Reduction("unknown")
    classes = torch.cat([each.targets.flatten() for each in trials])
    idle = torch.cat([(each.gradient == 0).all(-1).flatten() for each in trials])
    labelled = classes != IGNORE_INDEX
    left_out = classes[idle & labelled].unique()
    one_class = len(left_out) == 1 and bool(idle[classes == left_out].all()) and int((classes == left_out).sum()) > 3
    return Reduction(
        "unknown", ignored_class=int(left_out) if one_class else None, uses_unlabelled=not idle[~labelled].all()
    )


def _joint_samples(loss: Criterion, trial: _Trial) -> int:
    """Return the number of samples whose loss fits into memory: fewer where it compares pairs or triplets of them."""
    samples, shapes = len(trial.targets), [trial.outputs.shape]

    def note(saved: Tensor) -> Tensor:
        shapes.append(saved.shape)
        return saved.detach()

    with torch.autograd.graph.saved_tensors_hooks(note, lambda saved: saved):
        _run_trial(loss, trial.outputs, trial.targets)
    most: float = min(
        samples * (MAX_VALUES / max(1, math.prod(shape))) ** (1 / max(1, shape.count(samples))) for shape in shapes
    )
    return max(2, min(MAX_JOINT_SAMPLES, round(most)))


def trial_targets(targets: Tensor, classes: int = 0) -> Tensor:
    """Return targets for :func:`detect_reduction`.

    Args:
        targets: real targets. Some are taken evenly, with those that hold the lowest and the highest value: such values
            mark what is missing.
        classes: number of classes of a classification; each is added, since real targets may lack the rare ones.
    """
    rows = _ordered_rows(targets)
    count = max(8, min(TRIAL_SAMPLES, MAX_VALUES // rows.shape[1]))
    even = torch.linspace(0, len(rows) - 1, min(count, len(rows)), dtype=torch.float64).long().to(rows.device)
    extremes = torch.stack([rows.amin(1).argmin(), rows.amax(1).argmax()])
    chosen = targets[torch.cat([even, extremes])]
    if not classes or chosen.dim() > 1 or chosen.is_floating_point():
        return chosen
    return torch.cat([chosen, torch.arange(classes, device=rows.device).repeat(4)])
