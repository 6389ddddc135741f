"""Try a custom loss on a real batch, and find out what is certain about it and about the model's outputs."""

import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.model import CustomModel
from structlearn.hpc.data import BatchLoader
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.task.custom_loss import CustomLoss
from structlearn.hpc.task.loss_reduction import preserve_loss_state
from structlearn.hpc.task.output_meaning import DISTANCES, find_output_meaning, meaning_notes
from structlearn.hpc.task.plain_loss import LossFacts, TreeLossTask
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, describe_tree, split_batch
from structlearn.tasks.objective import CLASSES_SECOND
from structlearn.torch_utils.restore_state import trial_pass
from structlearn.torch_utils.train_eval_modes import evaluating

_TRIAL_SAMPLES: Final = 8
_EXACT: Final = 1e-4
"""The relative difference up to which two losses are the same."""
_MAX_NOISE: Final = 0.1
"""The share by which a sum may miss twice its value on a doubled batch, since a model may draw random numbers."""
_WHITE: Final = 255
_ALIGN_ADVICE: Final = "give both the same shape, or set loss.align: true"


def inspect_loss(
    config: Config,
    task: SupervisedTask,
    output: Any,
    forward: Callable[[], Any],
    batch: Batch,
    notify: Callable[[str], None],
) -> LossFacts:
    """Return what a model's output for a batch shows. The loss is left as it is.

    Args:
        config: the run.
        task: the built-in task of the data, whose kind may be a guess, with the custom loss.
        output: what the model returns for the batch, in evaluation mode.
        forward: returns that output again.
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
    facts = find_output_meaning(config, task, loss, output, targets, forward)
    for text in (*meaning_notes(config, task, facts, output, targets), *_mask_notes(config, task, facts, targets)):
        notify(text)
    takes_rows = are_tensors and output.dim() > 0 and targets.dim() > 0 and len(output) == len(targets)
    return replace(facts, takes_rows=takes_rows)


def _check_broadcasting(loss: CustomLoss, outputs: Tensor, targets: Tensor) -> Iterator[str]:
    """Refuse torch's distances on unequal numbers of axes. Warn if another loss seems to compare all pairs."""
    shapes = f"outputs of the shape {tuple(outputs.shape)} with targets of {tuple(targets.shape)}"
    if outputs.dim() in {0, targets.dim()}:
        return
    if loss.definition in DISTANCES:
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


def _mask_notes(config: Config, task: SupervisedTask, facts: LossFacts, targets: Any) -> Iterator[str]:
    """Yield a warning if masks have the value that stands for white or for void, and the loss may not expect it."""
    are_given = task.kind == "segmentation" and not getattr(config.data, "convert_targets", True)
    if are_given and facts.ignored_class != _WHITE and isinstance(targets, Tensor) and (targets == _WHITE).any():
        yield (
            f"warning: data: the loss gets the value {_WHITE} of the masks as it is; data.convert_targets: true makes "
            f"it 1 beside 0 alone, and else {IGNORE_INDEX}"
        )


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
    pieces = rows[:cut], rows[cut:]

    def loss_of(*batches: np.ndarray, joins: bool = False) -> float:
        """Return the sum of the plain values of the loss."""
        summing = replace(task, facts=replace(task.facts, is_sum=True, joins=joins))
        with trial_pass(model), evaluating(model), preserve_loss_state(task.criterion, task.device), task.scoring():
            return float(summing.score_sums(model, loader.indexed_batches(batches))[0])

    facts = replace(task.facts, is_sum=False, decomposes=False, joins=False)
    with suppress(RunError, RuntimeError):  # the model may need batches of one size
        whole = loss_of(rows)
        facts = replace(facts, is_sum=abs(loss_of(np.tile(rows, 2)) - 2 * whole) < _MAX_NOISE * abs(whole))
        first, second = map(loss_of, pieces) if count > 1 else (math.nan, math.nan)
        combined = first + second if facts.is_sum else (cut * first + (count - cut) * second) / count
        facts = replace(facts, decomposes=math.isclose(combined, whole, rel_tol=_EXACT))
        if count > 1 and not facts.is_sum:  # also if it seems to decompose: the samples may have had equal weights
            facts = replace(facts, joins=math.isclose(loss_of(*pieces, joins=True), whole, rel_tol=_EXACT))
    return facts
