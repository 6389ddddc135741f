"""Evaluation of a network: every rank scores its share of the samples, and the sums are added."""

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

import torch

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.methods.carried import Carried
from structlearn.hpc.methods.objective import Model, Objective


class Score(NamedTuple):
    """Mean loss and accuracies (nan where there is none: regression, or no samples)."""

    loss: float
    accuracy: float
    top5_accuracy: float = math.nan
    """Share of answers whose right class is among the five likeliest; nan without more than five classes."""

    def beats(self, other: "Score") -> bool:
        """Return whether this is the better score: the higher accuracy, of equal ones the lower loss.

        In a regression it is the lower loss. A score whose loss is nan beats none, and is beaten by all others.
        """
        return self.merit > other.merit

    @property
    def merit(self) -> tuple[float, float]:
        """Numbers by which scores are compared, the first that differs."""
        if math.isnan(self.loss):
            return -math.inf, -math.inf
        return -self.loss if math.isnan(self.accuracy) else self.accuracy, -self.loss


UNKNOWN: Final = Score(math.nan, math.nan)
"""The score after an epoch without an evaluation."""
_TOGETHER: Final = 1 << 16
"""Numbers in the answers of small batches that are counted together: it takes 15 operators, however few they are."""


def evaluate(
    model: Model,
    batches: Iterable[tuple[torch.Tensor, torch.Tensor]],
    objective: Objective,
    comm: Communicator,
    what: str,
) -> Score:
    """Score a network on samples that are spread over the ranks. Collective.

    Args:
        model: the same network on every rank, in evaluation mode.
        batches: this rank's share of the samples.
        objective: the task.
        comm: the ranks.
        what: name of the samples, for the error of a rank that waits too long.
    """
    model = Carried(model).calling(model)
    sums = torch.zeros(4, dtype=torch.float64, device=objective.device)
    losses, counts = sums[0], sums[1:]
    waiting: list[tuple[torch.Tensor, torch.Tensor]] = []

    def count() -> None:
        for each in waiting:  # in a row, while their code is in the caches
            losses.add_(objective.loss_sum(*each))
        together = map(torch.cat, zip(*waiting, strict=True)) if len(waiting) > 1 else waiting[0]
        counts.add_(objective.counts(*together))
        waiting.clear()

    with torch.no_grad():
        for inputs, targets in batches:
            answer = objective.answer(model, inputs)
            if waiting and waiting[0][0].shape[1:] != answer.shape[1:]:  # sequences of another length
                count()
            full = (len(waiting) + 1) * answer.numel() >= _TOGETHER
            waiting.append((answer if full else answer.clone(), targets))  # the network may use its memory again
            if full:
                count()
        if waiting:
            count()
    total = sums.cpu()
    comm.sum_(total, f"evaluate on {what}")
    loss, right, answers, near = total.tolist()
    return Score(loss / answers, right / answers, near / answers) if answers else Score(math.nan, math.nan)
