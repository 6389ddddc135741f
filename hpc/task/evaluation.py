"""Distributed evaluation: every rank scores its shard of the samples, and the sums are all-reduced."""

import math
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final, NamedTuple

import torch

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.task.loss_reduction import MAX_VALUES, TRIAL_SAMPLES, detect_reduction, trial_targets
from structlearn.hpc.task.objective import ForwardFn, Objective
from structlearn.hpc.task.recurrent_state import RecurrentState

OutputsAndTargets = tuple[torch.Tensor, torch.Tensor]
"""Outputs and targets of a batch."""


class Score(NamedTuple):
    """Mean loss and accuracies; nan where undefined (regression, or no samples)."""

    loss: float
    accuracy: float
    top5_accuracy: float = math.nan
    """Fraction of targets among the five likeliest classes; nan unless there are more than five classes."""
    task_loss: float = math.nan
    """Beside a custom loss, the cross-entropy or mean squared error; nan if the outputs do not predict the targets."""

    def beats(self, other: "Score") -> bool:
        """Return whether this score is better: a higher accuracy, with ties broken by the lower loss.

        In a regression the lower loss wins. A score whose loss is nan beats none, and is beaten by all others.
        """
        return self.sort_key > other.sort_key

    @property
    def sort_key(self) -> tuple[float, float]:
        """The tuple by which scores are ordered."""
        if math.isnan(self.loss):
            return -math.inf, -math.inf
        return -self.loss if math.isnan(self.accuracy) else self.accuracy, -self.loss


UNKNOWN_SCORE: Final = Score(math.nan, math.nan)
"""The score after an epoch without an evaluation."""
_MIN_VALUES_PER_COUNT: Final = 1 << 16
"""Output values of small batches that are counted in one go: counting takes 15 operators, whatever the size."""


def evaluate_model(
    model: ForwardFn,
    batches: Iterable[tuple[torch.Tensor, torch.Tensor]],
    objective: Objective,
    comm: Communicator,
    what: str,
) -> Score:
    """Evaluate a model on samples that are sharded over the ranks. Collective.

    Args:
        model: the same model on every rank, in evaluation mode.
        batches: this rank's shard of the samples; all samples if ``objective.is_joint``.
        objective: the task.
        comm: the ranks.
        what: name of the samples, for the message of a timeout.
    """
    model = RecurrentState(model).wrap(model)
    sums = torch.zeros(4 if objective.criterion is None else 6, dtype=torch.float64, device=objective.device)
    losses, counts, custom = sums[0], sums[1:4], sums[4:]
    waiting: list[OutputsAndTargets] = []

    def count() -> None:
        for each in waiting:  # in a row, while their code is in the caches
            losses.add_(objective.loss_sum(*each))
        counts.add_(objective.counts(*_concatenate(waiting)))
        if objective.criterion is not None:  # last, because it may modify its arguments
            for each in waiting:
                custom.add_(objective.custom_sums(*each))
        waiting.clear()

    with torch.no_grad():
        scored = ((objective.compute_outputs(model, inputs), targets) for inputs, targets in batches)
        for outputs, targets in scored if objective.criterion is None else _batches_for_custom_loss(scored, objective):
            if waiting and waiting[0][0].shape[1:] != outputs.shape[1:]:  # sequences of another length
                count()
            full = (len(waiting) + 1) * outputs.numel() >= _MIN_VALUES_PER_COUNT
            waiting.append((outputs if full else outputs.clone(), targets))  # the model may reuse its memory
            if full:
                count()
        if waiting:
            count()
    total = sums.cpu()
    if objective.is_joint and comm.rank > 0:  # each has scored all samples, but they may round differently
        total.zero_()
    comm.all_reduce_(total, f"evaluate on {what}")
    return _score_from_sums(objective, *total.tolist())


def _score_from_sums(
    objective: Objective, task_sum: float, correct: float, num_targets: float, top5_correct: float, *custom: float
) -> Score:
    """Return the score for the sums of all ranks."""
    if not num_targets:
        return UNKNOWN_SCORE
    loss, task_loss = task_sum / num_targets, math.nan
    if custom:
        numerator, denominator = custom
        loss = numerator if objective.batch_reduction == "sum" else numerator / (denominator or math.nan)
        if objective.task != "regression" or (objective.reduction and objective.reduction.is_distance):
            task_loss = task_sum / num_targets
    return Score(loss, correct / num_targets, top5_correct / num_targets, task_loss)


def _concatenate(batches: list[OutputsAndTargets]) -> OutputsAndTargets:
    if len(batches) == 1:
        return batches[0]
    return torch.cat([outputs for outputs, _ in batches]), torch.cat([targets for _, targets in batches])


def _batches_for_custom_loss(scored: Iterator[OutputsAndTargets], objective: Objective) -> Iterator[OutputsAndTargets]:
    """Return the batches as the custom loss needs them. An unknown reduction is detected on the first batches."""
    assert objective.criterion is not None
    first: list[OutputsAndTargets] = []
    if objective.reduction is None:
        samples = 0
        for outputs, targets in scored:
            first.append((outputs.clone(), targets))
            samples += len(targets)
            if samples >= min(TRIAL_SAMPLES, MAX_VALUES // outputs[0].numel()):
                break
        if not first:
            return scored
        alike = torch.cat([targets for _, targets in first if targets.shape[1:] == first[0][1].shape[1:]])
        output = first[0][0][0]
        objective.reduction = detect_reduction(objective.criterion, output, trial_targets(alike, objective.classes))
    scored = chain(first, scored)
    return _regroup_batches(scored, objective.reduction.joint_samples) if objective.is_joint else scored


def _regroup_batches(scored: Iterator[OutputsAndTargets], size: int) -> Iterator[OutputsAndTargets]:
    """Regroup batches into groups of ``size`` samples. The last group never has a single sample."""
    held: list[OutputsAndTargets] = []
    samples = 0
    for batch in scored:
        held.append((batch[0].clone(), batch[1]))
        samples += len(batch[1])
        while samples > size + 1:
            outputs, targets = _concatenate(held)
            held, samples = [(outputs[size:], targets[size:])], samples - size
            yield outputs[:size], targets[:size]
    if held:
        yield _concatenate(held)
