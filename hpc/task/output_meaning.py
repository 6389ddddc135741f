"""Find out whether the outputs beside a custom loss are predictions that can be scored, and of what."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.task.custom_loss import CustomLoss
from structlearn.hpc.task.final_activation import ends_in_probabilities
from structlearn.hpc.task.loss_reduction import preserve_loss_state
from structlearn.hpc.task.plain_loss import LossFacts
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import map_tensors
from structlearn.tasks.objective import CLASSES_SECOND
from structlearn.tasks.target_kinds import TARGET_KINDS
from structlearn.torch_utils.model_outputs import find_logits, with_logits
from structlearn.torch_utils.reductions import upcast

DISTANCES: Final = (
    *(nn.MSELoss, nn.L1Loss, nn.SmoothL1Loss, nn.HuberLoss),
    *(functional.mse_loss, functional.l1_loss, functional.smooth_l1_loss, functional.huber_loss),
)
_OF_LOGITS: Final = (nn.BCEWithLogitsLoss, functional.binary_cross_entropy_with_logits)
_OF_PROBABILITIES: Final = (nn.BCELoss, functional.binary_cross_entropy)
_MIN_VALUES: Final = 8
"""Fewer logits may well all lie between 0 and 1."""


def find_output_meaning(
    config: Config, task: SupervisedTask, loss: CustomLoss, output: Any, targets: Any, forward: Callable[[], Any]
) -> LossFacts:
    """Return how outputs are scored: as one of torch's losses takes them, or else as the task of the data.

    Args:
        config: the run.
        task: the built-in task of the data, whose kind may be a guess.
        loss: the custom loss.
        output: what the model returns for a batch.
        targets: those of that batch.
        forward: returns that output again.
    """
    if isinstance(output, Tensor) and isinstance(targets, Tensor):
        is_regression = task.kind == "regression" and not _is_task_guessed(config, task)
        if facts := _facts_of_torch_loss(loss, output, targets, is_regression=is_regression):
            return facts
    facts = _facts_of_task(config, task, loss, output, targets)
    return replace(facts, are_probabilities=facts.scored_as != "regression" and ends_in_probabilities(output, forward))


def _facts_of_task(config: Config, task: SupervisedTask, loss: CustomLoss, output: Any, targets: Any) -> LossFacts:
    """Return the facts of outputs that are scored as the task of the data, if that is declared or certain."""
    width = _fitting_width(task, output, targets)
    if not width or (task.target_kind.has_classes and width < max(2, task.outputs)):
        return LossFacts()
    is_asked = config.monitor is not None and config.monitor.score != "loss"
    is_declared = isinstance(config.data, CustomData) and config.data.task != "auto"
    if is_asked or is_declared:
        return LossFacts(task.kind, width)
    if task.target_kind.has_classes:
        is_certain = _rewards_target_class(task, loss, output, targets)
    else:
        is_certain = not _is_task_guessed(config, task)
    return LossFacts(task.kind, width) if is_certain else LossFacts()


def meaning_notes(config: Config, task: SupervisedTask, facts: LossFacts, output: Any, targets: Any) -> Iterator[str]:
    """Yield messages on scores that a run leaves out, or that may mislead."""
    if facts.scored_as == "custom" and _fitting_width(task, output, targets):
        meaning = "predictions" if task.kind == "regression" or facts.are_probabilities else "logits"
        advice = f"set data.task: {task.kind}" if _is_task_guessed(config, task) else "list their scores in metrics"
        yield f"loss: what the outputs mean is not certain, so they get no score; if they are {meaning}, {advice}"
    if facts.scored_as == "multilabel" and not facts.are_probabilities and _look_like_probabilities(output):
        yield (
            "warning: loss: the model's outputs look like probabilities, but the scores of independent labels take "
            "logits; return logits, or end the model in a sigmoid and give it a loss of probabilities"
        )


def _facts_of_torch_loss(
    loss: CustomLoss, outputs: Tensor, targets: Tensor, *, is_regression: bool
) -> LossFacts | None:
    """Return what outputs mean under one of torch's losses; None under any other, or if a declared task differs."""
    width = outputs.shape[-1] if outputs.dim() > 1 else 1
    if loss.definition in DISTANCES:
        return LossFacts("regression", width) if outputs.numel() == targets.numel() else LossFacts()
    if loss.definition in CLASSES_SECOND and outputs.dim() > 1:
        options = getattr(loss.function, "keywords", vars(loss.function))
        ignored = options.get("ignore_index", IGNORE_INDEX)
        return LossFacts("classification" if outputs.dim() == 2 else "segmentation", outputs.shape[1], False, ignored)
    if loss.definition not in {*_OF_LOGITS, *_OF_PROBABILITIES} or is_regression:
        return None
    if not ((targets == 0) | (targets == 1) | (targets == IGNORE_INDEX)).all():  # the gray pixels of an autoencoder
        return LossFacts()
    return LossFacts("multilabel", width, are_probabilities=loss.definition in _OF_PROBABILITIES)


def _is_task_guessed(config: Config, task: SupervisedTask) -> bool:
    return isinstance(config.data, CustomData) and config.data.task == "auto" and task.deviation is None


def _fitting_width(task: SupervisedTask, output: Any, targets: Any) -> int:
    """Return the number of classes or targets, if the outputs have the shape that the task's kind needs; else 0."""
    logits, kind = find_logits(output), TARGET_KINDS.get(task.kind)
    if kind is None or logits is None or not isinstance(targets, Tensor) or not logits.is_floating_point():
        return 0
    logits, targets = kind.align(task.call.shift_logits(logits), task.call.shift_targets(targets))
    has_soft_labels = kind.has_classes and targets.shape == logits.shape and targets.is_floating_point()
    fits = logits.dim() >= 2 and (kind.fits(logits, targets) or has_soft_labels)
    return logits.shape[kind.class_axis] if fits else 0


def _rewards_target_class(task: SupervisedTask, loss: CustomLoss, output: Any, targets: Tensor) -> bool:
    """Return whether the loss, at equal outputs, raises that of each target's class most: they are then class scores.

    A loss of distances, of embeddings or of ordinal thresholds does not.
    """
    kind, given = task.target_kind, find_logits(output)
    assert given is not None
    with preserve_loss_state(loss, task.device), task.scoring(), suppress(RunError, RuntimeError):
        equal = torch.full_like(upcast(given), 0.5).requires_grad_()  # which passes for a probability, too
        value = loss(with_logits(map_tensors(torch.clone, output), equal.clone()), targets.clone())
        gradient = task.call.shift_logits(torch.autograd.grad(value, equal)[0])
        gradient, classes = LossFacts(task.kind).align(kind, gradient, task.call.shift_targets(targets))
        rows = gradient.movedim(kind.class_axis, -1)
        counted = (classes != IGNORE_INDEX) & rows.any(-1)
        rows, classes = rows[counted], classes[counted]
        own = rows.gather(1, classes[:, None])
        return bool(len(rows) and (own < 0).all() and (own <= rows).all() and (own < rows).any(1).all())
    return False


def _look_like_probabilities(output: Any) -> bool:
    logits = find_logits(output)
    return logits is not None and logits.numel() >= _MIN_VALUES and bool(((logits > 0) & (logits < 1)).all())
