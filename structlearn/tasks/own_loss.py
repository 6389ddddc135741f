"""Find out what the loss that a model returns computes. Each function waits for the device, so call it once."""

import math
from collections.abc import Callable
from typing import Final, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import binary_cross_entropy_with_logits, pad

from structlearn.arguments.method_defaults import IGNORE_INDEX
from structlearn.tasks.target_kinds import TARGET_KINDS
from structlearn.torch_utils.reductions import upcast

OWN_LOSS_REPLACED: Final = (
    "model: its own loss is not used, because a method changes the targets; the loss is that of its logits"
)


class LabelShift(NamedTuple):
    """Whether a loss compares the logits of a position with the next label, and whether that is more than a guess."""

    shifts: bool
    is_certain: bool


def detect_label_shift(loss: Tensor, logits: Tensor, labels: Tensor, *, by_gradient: bool = True) -> LabelShift:
    """Return whether a model's loss has shifted the labels, which are classes or their probabilities.

    Its gradient shows that whatever other terms it has: it pulls the logit of the predicted label up, and pushes the
    others down. The graph is kept. Without a gradient, as when the logits are a copy, the value of the loss decides.
    """
    are_classes = not labels.is_floating_point()
    if logits.dim() < 3 or labels.shape != (logits.shape[:-1] if are_classes else logits.shape):
        return LabelShift(shifts=False, is_certain=False)
    guess = None
    if are_classes:  # the loss may ignore another label than -100
        labels = labels.long().masked_fill((labels < 0) | (labels >= logits.shape[-1]), IGNORE_INDEX)
        if by_gradient and labels.dim() == 2:
            guess = _shift_by_gradient(loss, logits, labels)
    if guess is not None and guess.is_certain:
        return guess
    kind, logits = TARGET_KINDS["sequence"], logits.detach()
    shifted, plain = kind.loss(upcast(logits[:, :-1]), labels[:, 1:]), kind.loss(upcast(logits), labels)
    is_certain = _is_close(shifted, loss) != _is_close(plain, loss)
    if guess is not None and not is_certain:
        return guess
    return LabelShift(bool((shifted - loss).abs() < (plain - loss).abs()), is_certain)


def _shift_by_gradient(loss: Tensor, logits: Tensor, labels: Tensor) -> LabelShift | None:
    if not (loss.requires_grad and logits.requires_grad):
        return None
    (gradient,) = torch.autograd.grad(loss, logits, retain_graph=True, allow_unused=True)
    if gradient is None:
        return None
    next_labels = pad(labels[:, 1:], (0, 1), value=IGNORE_INDEX)

    def gradient_at(classes: Tensor) -> float:
        counted = (labels != next_labels) & (classes != IGNORE_INDEX)
        return float(gradient.gather(-1, classes.clamp(min=0)[..., None])[counted].sum())

    at_own, at_next = gradient_at(labels), gradient_at(next_labels)
    if at_own > 0:
        return LabelShift(shifts=True, is_certain=at_next < 0)
    return LabelShift(shifts=False, is_certain=at_own < min(at_next, 0))


@torch.no_grad()
def is_loss_of_logits(loss: Tensor, loss_of: Callable[[Tensor], Tensor], logits: Tensor) -> bool:
    """Return whether a function of the logits gives the model's loss."""
    try:
        return _is_close(loss_of(upcast(logits)), loss)
    except ValueError, RuntimeError, IndexError:  # the shapes do not fit
        return False


@torch.no_grad()
def is_plain_multilabel_loss(loss: Tensor, logits: Tensor, labels: Tensor) -> bool:
    """Return whether a model's loss is the binary cross-entropy, whether it ignores -100, keeps it, or takes it for 0.

    The built-in loss is then preferred, because that of transformers does not ignore -100.
    """
    kind = TARGET_KINDS["multilabel"]
    logits, labels = kind.align(upcast(logits), labels)
    if not kind.fits(logits, labels):
        return False
    candidates = (
        kind.loss(logits, labels),
        binary_cross_entropy_with_logits(logits, labels),
        kind.loss(logits, labels.clamp(min=0)),
    )
    return any(_is_close(candidate, loss, tolerance=1e-2) for candidate in candidates)


def _is_close(found: Tensor, loss: Tensor, tolerance: float | None = None) -> bool:
    if tolerance is None:
        tolerance = max(1e-5, 4 * torch.finfo(loss.dtype).eps)
    return loss.numel() == 1 and math.isclose(found.item(), loss.item(), rel_tol=tolerance, abs_tol=1e-6)
