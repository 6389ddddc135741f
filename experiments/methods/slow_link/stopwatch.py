"""What every side is measured with: the time and the traffic until its averaged weights reach the target."""

import copy
import math
import time
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from plan import TASKS, Run
from tasks import loss_of
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from experiments._shared.limited_link import loopback_bytes

EMA_DECAY: Final = 0.95
EVALUATE_EVERY: Final = 24
MAX_LENGTH: Final = 4
"""A run gives up after so many times the task's steps."""


class Reading(NamedTuple):
    """The totals at an evaluation."""

    steps: float
    seconds: float
    cpu_seconds: float
    megabytes: float
    loss: float


def interpolate(before: Reading, after: Reading, target: float) -> Reading:
    """Return the totals at which the loss crosses the target, if it falls linearly between two evaluations."""
    fraction = (before.loss - target) / (before.loss - after.loss)
    return Reading(*(first + fraction * (second - first) for first, second in zip(before, after, strict=True)))


class Stopwatch:
    """Counts the training of one rank, and stands still during evaluations. All but `start` is collective.

    Args:
        run: The run.
        model: This rank's model, with its initial weights.
        valid: The validation inputs and targets.
    """

    def __init__(self, run: Run, model: nn.Module, valid: tuple[Tensor, Tensor]) -> None:
        self._run, self._ranks = run, 1 if run.side == "single" else dist.get_world_size()
        self._evaluated = copy.deepcopy(model).eval()
        self._average = [each.detach().clone() for each in model.parameters()]
        self._valid = [each.chunk(self._ranks)[dist.get_rank()] for each in valid]
        self._steps = 0
        self._readings = [Reading(0, 0, 0, 0, math.inf)]
        self._started = (0.0, 0.0, 0)
        self.max_steps = TASKS[run.task].steps * (MAX_LENGTH if run.target else 1)
        self.is_done = False

    def start(self) -> None:
        """Start counting."""
        sent = loopback_bytes()
        self._started = (time.perf_counter(), time.process_time(), sent)

    @torch.no_grad()
    def after_step(self, model: nn.Module) -> None:
        """Update the average of the weights, and evaluate it if that is due."""
        self._steps += 1
        torch._foreach_lerp_(self._average, list(model.parameters()), 1 - EMA_DECAY)
        first = TASKS[self._run.task].steps * 0.7 if self._run.target else self.max_steps
        if self.is_done or self._steps < first or (self._steps % EVALUATE_EVERY and self._steps < self.max_steps):
            return
        times = torch.tensor([time.perf_counter() - self._started[0], time.process_time() - self._started[1]])
        self._reduce(times, dist.ReduceOp.MAX)
        megabytes = (loopback_bytes() - self._started[2]) / 1e6 if self._ranks > 1 else 0
        self._reduce(torch.zeros(1))  # no rank sends its weights before all have read the counter
        last, loss = self._readings[-1], self._validation_loss()
        seconds, cpu_seconds = times.tolist()
        self._readings.append(
            Reading(
                self._steps, last.seconds + seconds, last.cpu_seconds + cpu_seconds, last.megabytes + megabytes, loss
            )
        )
        self.is_done = loss <= self._run.target or not math.isfinite(loss) or self._steps >= self.max_steps
        self.start()

    def _reduce(self, values: Tensor, operation: Any = dist.ReduceOp.SUM) -> Tensor:
        if self._ranks > 1:
            dist.all_reduce(values, operation)
        return values

    def _validation_loss(self) -> float:
        """Return the loss of the mean of the ranks' averages. Each rank takes an equal part of the samples."""
        vector_to_parameters(
            self._reduce(parameters_to_vector(self._average)) / self._ranks, self._evaluated.parameters()
        )
        inputs, targets = self._valid
        outputs = torch.cat([self._evaluated(each) for each in inputs.split(32)])
        return float(self._reduce(loss_of(outputs, targets))) / self._ranks

    def result(self) -> dict[str, Any]:
        """Return the run's columns. One that is at the target in its first evaluation is counted until then."""
        before, last = self._readings[-2:]
        reached = last.loss <= self._run.target
        final = interpolate(before, last, self._run.target) if reached and before.steps else last
        return {
            "reached": int(reached),
            **{name: round(value, 4) for name, value in final._asdict().items()},
            "curve": " ".join(f"{each.steps}:{each.loss:.3f}" for each in self._readings[1:]),
        }
