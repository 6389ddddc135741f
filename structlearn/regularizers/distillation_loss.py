"""The divergence between a student's and a teacher's outputs, for each kind of task."""

from typing import Final

import torch
from torch import Tensor
from torch.nn.functional import binary_cross_entropy_with_logits, interpolate, mse_loss

from structlearn.arguments.method_defaults import IGNORE_INDEX
from structlearn.torch_utils.reductions import upcast

TASKS: Final = ("classification", "sequence", "segmentation", "multilabel", "regression")


class DistillationLoss:
    """T^2 KL(teacher || student) at the temperature T, averaged over the targets that count; or the squared error.

    Args:
        task: One of :data:`TASKS`.
        temperature: T. A regression has none.
    """

    def __init__(self, task: str, temperature: float) -> None:
        self._task, self._temperature = task, temperature
        self._axis: int | None = None
        """The axis of the classes in the last batch that showed it."""

    def __call__(
        self, student: Tensor, teacher: Tensor, targets: Tensor | None, weights: Tensor | None = None
    ) -> Tensor:
        """Return the mean divergence of a batch, in float32 at least. Raise ValueError if the shapes do not fit.

        `weights` are factors of the terms: one for each sample, or one for all.
        """
        dtype = torch.promote_types(student.dtype, torch.float32)
        student, teacher = student.to(dtype), teacher.to(student.device, dtype)
        targets = targets if isinstance(targets, Tensor) else None
        if self._task == "segmentation" and targets is not None:
            student, teacher = (_enlarged(each, targets) for each in (student, teacher))
        self.check_outputs(student, teacher)
        if self._task == "regression":
            if weights is None:
                return mse_loss(student, teacher)
            return _weighted((student - teacher).square(), weights).mean()
        student, teacher = student / self._temperature, teacher / self._temperature
        if self._task == "multilabel":
            soft = teacher.sigmoid()
            entropy = binary_cross_entropy_with_logits(teacher, soft, reduction="none")
            terms = binary_cross_entropy_with_logits(student, soft, reduction="none") - entropy
            counted = None if targets is None else targets != IGNORE_INDEX
        else:
            axis = self._class_axis(student, targets)
            log_p, log_q = teacher.log_softmax(axis), student.log_softmax(axis)
            soft = log_p.exp()
            terms = torch.where(soft == 0, 0.0, soft * (log_p - log_q)).sum(axis)  # a masked class has the logit -inf
            counted = None if targets is None else _counted(targets, axis)
        if weights is not None:
            terms = _weighted(terms, weights)
        return self._temperature**2 * _masked_mean(terms, counted)

    @torch.no_grad()
    def sample_losses(self, outputs: Tensor, targets: Tensor | None) -> Tensor | None:
        """Return the task's loss of each sample, summed over its targets; None if the outputs do not predict these."""
        if not isinstance(targets, Tensor):
            return None
        outputs = torch.atleast_1d(upcast(outputs))
        if self._task == "segmentation":
            outputs = _enlarged(outputs, targets)
        if self._task not in {"regression", "multilabel"}:
            losses = _cross_entropies(outputs, targets, self._class_axis(outputs, targets))
        elif outputs.numel() != targets.numel():
            return None
        else:
            values = targets.reshape(outputs.shape).to(outputs.dtype)
            if self._task == "regression":
                losses = (outputs - values).square().masked_fill(values.isnan(), 0.0)
            else:
                losses = binary_cross_entropy_with_logits(outputs, values, reduction="none")
                losses = losses.masked_fill(values == IGNORE_INDEX, 0.0)
        return None if losses is None else losses.unsqueeze(-1).flatten(1).sum(1)

    def check_outputs(self, student: Tensor, teacher: Tensor) -> None:
        """Raise ValueError unless two models' logits have one shape. Images of logits may differ in resolution."""
        compared = 2 if self._task == "segmentation" and student.dim() == teacher.dim() == 4 else None
        if student.shape[:compared] != teacher.shape[:compared]:
            raise ValueError(
                f"the teacher's outputs have the shape {tuple(teacher.shape)}, and the model's {tuple(student.shape)}; "
                f"give a teacher for the same {'targets' if self._task == 'regression' else 'classes'}"
            )

    def _class_axis(self, logits: Tensor, targets: Tensor | None) -> int:
        """Return the axis of the classes. In a classification with positions, it is 1 unless only the last one fits."""
        axes = {"sequence": [-1], "segmentation": [1]}.get(self._task, [1, -1] if logits.dim() > 2 else [-1])
        if logits.dim() < 2 or all(logits.shape[axis] < 2 for axis in axes):
            raise _not_classes(f"outputs of the shape {tuple(logits.shape)} are not logits of two or more classes")
        if targets is None:
            if logits.dim() > 2:
                raise ValueError("distillation needs the targets, to skip padding; call run.loss(outputs, labels)")
            return -1
        if not targets.is_floating_point():
            fitting = [axis for axis in axes if _has_positions(logits.select(axis, 0), targets)]
        elif self._axis is None and not targets.is_meta:  # only the first batch: this synchronizes with the device
            fitting = [axis for axis in axes if targets.dim() == logits.dim() and _are_distributions(targets, axis)]
        else:
            fitting = axes
        if not fitting:
            raise _not_classes(
                f"{targets.dtype} targets of the shape {tuple(targets.shape)} are neither classes nor their "
                f"probabilities for outputs of the shape {tuple(logits.shape)}"
            )
        if self._axis is None or self._axis not in fitting:
            self._axis = fitting[0]
        return self._axis


def _weighted(terms: Tensor, weights: Tensor) -> Tensor:
    return terms * weights.reshape(-1, *[1] * (terms.dim() - 1))


def _cross_entropies(logits: Tensor, targets: Tensor, axis: int) -> Tensor | None:
    """Return the cross-entropy at each position, and 0 where the target is no class; None if the shapes do not fit."""
    log_p = logits.log_softmax(axis).movedim(axis, -1)
    if targets.is_floating_point():
        targets = targets.movedim(axis, -1)
    positions = targets[..., 0] if targets.is_floating_point() else targets
    if _is_shifted(log_p[..., 0], positions):
        log_p = log_p[:, :-1]
    if positions.numel() != log_p[..., 0].numel():
        return None
    if targets.is_floating_point():
        probabilities = targets.reshape(log_p.shape)
        return torch.where(probabilities > 0, -probabilities * log_p, 0.0).sum(-1)
    classes = targets.reshape(*log_p.shape[:-1], 1).long()
    known = classes.clamp(0, log_p.shape[-1] - 1)
    return torch.where(classes == known, -log_p.gather(-1, known), 0.0).squeeze(-1)


def _not_classes(problem: str) -> ValueError:
    return ValueError(f'distillation takes this for a task with classes, but {problem}; give task="..." to prepare')


def _enlarged(logits: Tensor, masks: Tensor) -> Tensor:
    """Return logits at the resolution of the masks; SegFormer's are coarser."""
    is_coarse = logits.dim() == 4 and masks.dim() >= 3 and logits.shape[2:] != masks.shape[-2:]
    return interpolate(logits, masks.shape[-2:], mode="bilinear") if is_coarse else logits


def _has_positions(terms: Tensor, targets: Tensor) -> bool:
    """Return whether there is a target for each term. A loop may have flattened them."""
    is_flat = targets.dim() < max(2, terms.dim()) or terms.dim() == 1
    return terms.shape == targets.shape or _is_shifted(terms, targets) or (is_flat and terms.numel() == targets.numel())


def _is_shifted(terms: Tensor, targets: Tensor) -> bool:
    """Return whether only the last position has no target, as in a causal language model."""
    return terms.dim() == 2 and targets.shape == (terms.shape[0], terms.shape[1] - 1)


def _are_distributions(targets: Tensor, axis: int) -> bool:
    """Return whether targets are probabilities on an axis. Label smoothing sets padding to 0 and scales the rest."""
    sums = targets.float().sum(axis)
    alike = (sums == 0) | ((sums - sums.max()).abs() < 0.02 * sums.max())
    return targets.shape[axis] > 1 and bool((targets >= 0).all() & alike.all())


def _counted(targets: Tensor, axis: int) -> Tensor:
    return targets.sum(axis) > 0 if targets.is_floating_point() else targets != IGNORE_INDEX


def _masked_mean(terms: Tensor, counted: Tensor | None) -> Tensor:
    """Return the mean of the terms that count; 0 if none does."""
    if counted is None:
        return terms.mean()
    terms = terms[:, :-1] if _is_shifted(terms, counted) else terms
    if terms.numel() != counted.numel():
        raise ValueError(
            f"distillation has outputs for {tuple(terms.shape)} targets, and got {tuple(counted.shape)}; give the "
            f"targets of the model's last call"
        )
    return torch.where(counted.reshape(terms.shape), terms, 0.0).sum() / counted.sum().clamp(min=1)
