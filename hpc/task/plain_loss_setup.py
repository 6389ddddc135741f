"""Try a custom loss on a real batch, and find out what is certain about it and about the model's outputs."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.config.sections.model import CustomModel
from structlearn.hpc.data import BatchLoader
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.task.custom_loss import CustomLoss
from structlearn.hpc.task.loss_reduction import preserve_loss_state
from structlearn.hpc.task.plain_loss import LossFacts, TreeLossTask
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, describe_tree, split_batch
from structlearn.tasks.objective import CLASSES_SECOND
from structlearn.tasks.target_kinds import TARGET_KINDS
from structlearn.torch_utils.model_outputs import find_logits
from structlearn.torch_utils.restore_state import trial_pass
from structlearn.torch_utils.train_eval_modes import evaluating

_OF_LOGITS: Final = (nn.BCEWithLogitsLoss, functional.binary_cross_entropy_with_logits)
_OF_PROBABILITIES: Final = (nn.BCELoss, functional.binary_cross_entropy)
_DISTANCES: Final = (
    *(nn.MSELoss, nn.L1Loss, nn.SmoothL1Loss, nn.HuberLoss),
    *(functional.mse_loss, functional.l1_loss, functional.smooth_l1_loss, functional.huber_loss),
)
_TRIAL_SAMPLES: Final = 8
_EXACT: Final = 1e-4
"""The relative difference up to which two losses are the same."""
_MAX_NOISE: Final = 0.1
"""By this share, a sum may miss twice its value on a doubled batch, since a model may draw random numbers."""
_ALIGN_ADVICE: Final = "give both the same shape, or set loss.align: true"


def inspect_loss(
    config: Config, task: SupervisedTask, output: Any, batch: Batch, notify: Callable[[str], None]
) -> LossFacts:
    """Return what a model's output for a batch shows. The loss is left as it is.

    Args:
        config: the run.
        task: the built-in task of the data, whose kind may be a guess, with the custom loss.
        output: what the model returns for the batch, in evaluation mode.
        batch: a training batch.
        notify: called with messages for the user.

    Raises:
        ConfigError: the batch has no targets, or the loss would broadcast them.
        RunError: the loss fails.
    """
    loss, targets = task.criterion, split_batch(batch)[1]
    assert isinstance(loss, CustomLoss)
    if targets is None:
        raise ConfigError(
            f"data: the batch {describe_tree(batch)} has no targets, so the key loss does not apply; put them under "
            f'`labels` (in a tuple: last), or write a task (task: {{name: "module:Class"}})'
        )
    if task.regularizers.change_targets and not isinstance(targets, Tensor):
        raise ConfigError(
            f"regularizers: one of them changes a tensor of targets, but these are {describe_tree(targets)}; change "
            f"them in the loss, or leave the regularizer out"
        )
    are_tensors = isinstance(output, Tensor) and isinstance(targets, Tensor)
    with preserve_loss_state(loss, task.device), task.scoring(), task.autocast(), torch.no_grad():
        if are_tensors:
            for text in (*_check_broadcasting(loss, output, targets), *_check_class_axis(config, task, loss, output)):
                notify(text)
        loss(*(output.clone(), targets.clone()) if are_tensors else (output, targets))
    is_regression = task.kind == "regression" and not _is_task_guessed(config, task)
    facts = _facts_of_torch_loss(loss, output, targets, is_regression=is_regression) if are_tensors else None
    if facts is None:
        facts = _declared_facts(config, task, output, targets)
        if facts.scored_as == "custom" and _is_task_guessed(config, task) and _fitting_width(task, output, targets):
            meaning = "predictions" if task.kind == "regression" else "logits"
            notify(
                f"loss.name: what the outputs mean under {loss.name} is not known, so the run reports only this loss; "
                f"if they are {meaning}, set data.task: {task.kind} for their scores"
            )
        if facts.scored_as == "multilabel" and _look_like_probabilities(output):
            notify(
                "warning: loss: the model's outputs look like probabilities, but the scores of data.task: multilabel "
                "take logits; take torch.nn:BCELoss, or return logits"
            )
    takes_rows = are_tensors and output.dim() > 0 and targets.dim() > 0 and len(output) == len(targets)
    return replace(facts, takes_rows=takes_rows)


def _check_broadcasting(loss: CustomLoss, outputs: Tensor, targets: Tensor) -> Iterator[str]:
    """Refuse torch's distances on unequal shapes. Yield a warning if another loss seems to compare all pairs."""
    shapes = f"outputs of the shape {tuple(outputs.shape)} with targets of {tuple(targets.shape)}"
    if outputs.shape == targets.shape:
        return
    if loss.definition in _DISTANCES:
        raise ConfigError(f"loss.name: {loss.name} would broadcast {shapes}; {_ALIGN_ADVICE}")
    if outputs.squeeze().shape != targets.squeeze().shape or len(targets.unique()) < 2:
        return
    outputs = outputs + torch.linspace(0, 1e-2, outputs.numel(), device=outputs.device).view_as(outputs)
    losses = [loss(outputs.clone(), each.clone()) for each in (targets, targets.roll(1, 0), targets.flip(0))]
    if all(torch.isclose(losses[0], other, rtol=1e-6, atol=0) for other in losses[1:]):
        yield (
            f"warning: loss.name: {loss.name} gives the same value for any order of the targets, so it probably "
            f"broadcasts {shapes}; {_ALIGN_ADVICE}"
        )


def _check_class_axis(config: Config, task: SupervisedTask, loss: CustomLoss, outputs: Tensor) -> Iterator[str]:
    """Object if a sequence has as many positions as classes, so that torch's loss takes one for the other."""
    is_square = outputs.dim() == 3 and outputs.shape[1] == outputs.shape[2]
    if task.kind != "sequence" or loss.definition not in CLASSES_SECOND or not is_square:
        return
    text = (
        f"loss.name: {loss.name} takes the second axis of the outputs {tuple(outputs.shape)} for the classes; if "
        f"these are on the last, set loss.align: true"
    )
    if not isinstance(config.model, CustomModel):
        raise ConfigError(text)
    yield f"warning: {text}"


def _facts_of_torch_loss(
    loss: CustomLoss, outputs: Tensor, targets: Tensor, *, is_regression: bool
) -> LossFacts | None:
    """Return what outputs mean under one of torch's losses; None under any other, or if a declared task differs."""
    width = outputs.shape[-1] if outputs.dim() > 1 else 1
    if loss.definition in _DISTANCES:
        return LossFacts("regression", width)
    is_binary = loss.definition in (*_OF_LOGITS, *_OF_PROBABILITIES)
    if is_binary and is_regression:
        return None
    are_labels = is_binary and ((targets == 0) | (targets == 1) | (targets == IGNORE_INDEX)).all()
    if are_labels:  # and not the gray pixels of an autoencoder
        return LossFacts("multilabel", width, are_probabilities=loss.definition in _OF_PROBABILITIES)
    if loss.definition in CLASSES_SECOND and outputs.dim() > 1:
        options = getattr(loss.function, "keywords", vars(loss.function))
        ignored = options.get("ignore_index", IGNORE_INDEX)
        return LossFacts("classification" if outputs.dim() == 2 else "segmentation", outputs.shape[1], False, ignored)
    return LossFacts() if is_binary else None


def _declared_facts(config: Config, task: SupervisedTask, output: Any, targets: Any) -> LossFacts:
    """Return the task of the data, if it is a fact or is asked for, and the outputs have its shape."""
    is_asked = config.monitor is not None and config.monitor.score != "loss"
    width = _fitting_width(task, output, targets)
    if not width or (_is_task_guessed(config, task) and not is_asked):
        return LossFacts()
    # More outputs than the classes of a file are an embedding, unless they round up a vocabulary.
    may_have_more = isinstance(config.data, CustomData) or task.kind == "sequence" or is_asked
    if task.target_kind.has_classes and (width < max(2, task.outputs) or (width > task.outputs and not may_have_more)):
        return LossFacts()
    return LossFacts(task.kind, width)


def _is_task_guessed(config: Config, task: SupervisedTask) -> bool:
    return isinstance(config.data, CustomData) and config.data.task == "auto" and task.deviation is None


def _fitting_width(task: SupervisedTask, output: Any, targets: Any) -> int:
    """Return the number of classes or targets, if the outputs have the shape that the task's kind needs; else 0."""
    logits, kind = find_logits(output), TARGET_KINDS.get(task.kind)
    if kind is None or logits is None or not isinstance(targets, Tensor):
        return 0
    logits, targets = kind.align(task.call.shift_logits(logits), task.call.shift_targets(targets))
    has_soft_labels = kind.has_classes and targets.shape == logits.shape and targets.is_floating_point()
    fits = logits.dim() >= 2 and (kind.fits(logits, targets) or has_soft_labels)
    return logits.shape[kind.class_axis] if fits else 0


def _look_like_probabilities(output: Any) -> bool:
    logits = find_logits(output)
    return logits is not None and logits.numel() >= _TRIAL_SAMPLES and bool(((logits > 0) & (logits < 1)).all())


def find_tree_reduction(task: TreeLossTask, model: nn.Module, loader: BatchLoader, samples: int) -> LossFacts:
    """Return a task's facts with the reduction of its loss. Model and loss are left as they are.

    Args:
        task: the task.
        model: its model.
        loader: makes the trial batches, so that they are collated as the others are.
        samples: the most samples that a batch may have.
    """
    count = max(1, min(_TRIAL_SAMPLES, samples // 2))
    rows, cut = np.arange(count), max(1, count // 3)

    def losses_of(*batches: np.ndarray) -> list[float]:
        with trial_pass(model), evaluating(model), preserve_loss_state(task.criterion, task.device), task.scoring():
            return [float(task.score_sums(model, [batch])[0]) for batch in loader.indexed_batches(batches)]

    facts = replace(task.facts, is_sum=False, decomposes=False)
    task = replace(task, facts=replace(facts, is_sum=True))  # so that its sums are the plain values
    with suppress(RunError, RuntimeError):  # the model may need batches of one size
        whole, doubled = losses_of(rows, np.tile(rows, 2))
        facts = replace(facts, is_sum=abs(doubled - 2 * whole) < _MAX_NOISE * abs(whole))
        if count > 1:
            first, second = losses_of(rows[:cut], rows[cut:])
            joined = first + second if facts.is_sum else (cut * first + (count - cut) * second) / count
            facts = replace(facts, decomposes=abs(joined - whole) <= _EXACT * abs(whole))
    return facts
