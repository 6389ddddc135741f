"""The plain training loops that the tasks share. Every score is a loss: lower is better."""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.optim import Optimizer

EVALUATIONS: Final = 40
"""A task that every optimizer overfits is validated so many times."""

type MakeOptimizer = Callable[[nn.Module], Optimizer]
type Samples = tuple[Tensor, Tensor]
type Loss = Callable[[Tensor, Tensor], Tensor]


class Task(NamedTuple):
    """A training that returns its score, and the rate that its field gives Adam."""

    train: Callable[[MakeOptimizer], float]
    usual_rate: float


def class_loss(logits: Tensor, classes: Tensor) -> Tensor:
    """Return the cross-entropy of samples or tokens."""
    return cross_entropy(logits.flatten(0, -2), classes.flatten())


def batches(samples: int, size: int) -> Iterator[Tensor]:
    """Yield the rows of full batches, epoch after epoch."""
    while True:
        yield from torch.randperm(samples)[: samples - samples % size].split(size)


def split(inputs: Tensor, targets: Tensor, *sizes: int) -> list[Samples]:
    """Return random parts of these sizes, the same ones for all seeds."""
    order = torch.randperm(len(inputs), generator=torch.Generator().manual_seed(0))
    return [(inputs[rows], targets[rows]) for rows in order[: sum(sizes)].split(list(sizes))]


def descend(optimizer: Optimizer, loss: Tensor) -> None:
    """Take one step."""
    optimizer.zero_grad()
    torch.autograd.backward(loss)
    optimizer.step()


def evaluated(model: nn.Module, score: Callable[[], Tensor]) -> float:
    """Return a score of the model in evaluation mode."""
    model.eval()
    with torch.no_grad():
        value = float(score())
    model.train()
    return value


def fit(
    model: nn.Module,
    make: MakeOptimizer,
    parts: list[Samples],
    *,
    batch: int,
    steps: int,
    loss: Loss = class_loss,
    constrain: Callable[[], object] = lambda: None,
) -> float:
    """Train on the first part, and return the last model's loss on the second."""
    (inputs, targets), (test_inputs, test_targets) = parts
    optimizer = make(model)
    for _, rows in zip(range(steps), batches(len(inputs), batch), strict=False):
        descend(optimizer, loss(model(inputs[rows]), targets[rows]))
        with torch.no_grad():
            constrain()
    return evaluated(model, lambda: loss(model(test_inputs), test_targets))


def best_validation(
    model: nn.Module, make: MakeOptimizer, steps: int, train: Callable[[], Tensor], valid: Callable[[], Tensor]
) -> float:
    """Return the lowest validation loss of a training."""
    optimizer, scores = make(model), []
    for step in range(1, steps + 1):
        descend(optimizer, train())
        if step % (steps // EVALUATIONS) == 0:
            scores.append(evaluated(model, valid))
    return min(scores)


def fit_best(
    model: nn.Module, make: MakeOptimizer, parts: list[Samples], *, batch: int, steps: int, loss: Loss = class_loss
) -> float:
    """Train on the first part, and return the lowest loss on the second."""
    train, valid = parts
    order = batches(len(train[0]), batch)

    def loss_on(samples: Samples, rows: Tensor | slice) -> Tensor:
        return loss(model(samples[0][rows]), samples[1][rows])

    return best_validation(
        model, make, steps, lambda: loss_on(train, next(order)), partial(loss_on, valid, slice(None))
    )


def mlp(*widths: int, activation: type[nn.Module] = nn.ReLU) -> nn.Sequential:
    """Return linear layers between these widths."""
    layers: list[nn.Module] = []
    for inputs, outputs in pairwise(widths):
        layers += [nn.Linear(inputs, outputs), activation()]
    return nn.Sequential(*layers[:-1])
