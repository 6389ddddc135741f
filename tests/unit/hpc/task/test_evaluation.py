"""Evaluation against one direct computation over all samples."""

import math

import pytest
import torch
from devices import DEVICE
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.task.evaluation import evaluate_model
from structlearn.hpc.task.supervised import SupervisedTask

pytestmark = pytest.mark.placed


def data(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(1)
    return torch.randn(count, 4, generator=generator), torch.randint(0, 3, (count,), generator=generator)


@pytest.fixture
def model():
    torch.manual_seed(0)
    return nn.Linear(4, 3).eval()


def batches(size: int, inputs: torch.Tensor, targets: torch.Tensor):
    return zip(inputs.split(size), targets.split(size), strict=True)


@pytest.mark.parametrize("size", [1, 7, 50, 1000])
def test_batches_of_any_size_give_the_direct_result(model, size):
    inputs, targets = data(50)
    objective = SupervisedTask("classification", DEVICE, torch.float32)
    score = evaluate_model(model, batches(size, inputs, targets), objective, SingleProcess(), "x")
    answer = model(inputs)
    assert score.loss == pytest.approx(cross_entropy(answer.double(), targets).item(), rel=1e-6)
    assert score.accuracy == (answer.argmax(1) == targets).double().mean().item()


def test_a_regression_has_a_loss_and_no_accuracy(model):
    inputs, _ = data(50)
    targets = torch.randn(50, 3, generator=torch.Generator().manual_seed(2))
    score = evaluate_model(
        model, batches(7, inputs, targets), SupervisedTask("regression", DEVICE, torch.float32), SingleProcess(), "x"
    )
    assert score.loss == pytest.approx(mse_loss(model(inputs), targets).item(), rel=1e-6)
    assert math.isnan(score.accuracy)


@pytest.mark.parametrize("task", ["classification", "regression", "sequence"])
def test_no_samples_are_not_a_number(model, task):
    score = evaluate_model(model, [], SupervisedTask(task, DEVICE, torch.float32), SingleProcess(), "x")
    assert math.isnan(score.loss)
    assert math.isnan(score.accuracy)


class Others(SingleProcess):
    """A rank beside others, who have scored the rest."""

    def __init__(self, sums: torch.Tensor) -> None:
        self.sums, self.waits = sums, []

    def all_reduce_(self, values, what):
        values += self.sums.cpu()
        self.waits.append(what)


@pytest.mark.parametrize("mine", [0, 1, 17, 50])
def test_ranks_together_give_what_one_alone_gives(model, mine):
    """However many samples each has: a mean of means would be wrong."""
    inputs, targets = data(50)
    objective = SupervisedTask("classification", DEVICE, torch.float32)
    alone = evaluate_model(model, [(inputs, targets)], objective, SingleProcess(), "x")
    others = Others(objective.score_sums(model, [(inputs[mine:], targets[mine:])]).detach())
    together = evaluate_model(model, [(inputs[:mine], targets[:mine])] if mine else [], objective, others, "valid")
    assert together[:4] == pytest.approx(alone[:4], rel=1e-12, nan_ok=True)
    assert others.waits == ["evaluate on valid"]


def test_no_graph_is_built(model):
    inputs, targets = data(5)
    seen = []

    def watched(values):
        answer = model(values)
        seen.append(answer.requires_grad)
        return answer

    evaluate_model(
        watched, [(inputs, targets)], SupervisedTask("classification", DEVICE, torch.float32), SingleProcess(), "x"
    )
    assert seen == [False]


@pytest.mark.parametrize(
    ("task", "shapes"),
    [("classification", [(300,)] * 9 + [(7,), (3000,), (2,)]), ("sequence", [(4, 5), (4, 5), (4, 9), (1, 9)])],
)
def test_batches_that_are_counted_together_score_as_one_by_one(task, shapes):
    """Bit for bit, also if the network answers in the same memory each time."""
    torch.manual_seed(0)
    given = [(torch.randn(*shape, 30), torch.randint(30, shape)) for shape in shapes]
    objective, memory = SupervisedTask(task, DEVICE, torch.float32, 30), torch.empty(90_000)
    loss, right, answers, near = sum(objective.score_sums(lambda outputs: outputs, [batch]) for batch in given).tolist()
    score = evaluate_model(lambda x: memory[: x.numel()].view_as(x).copy_(x), given, objective, SingleProcess(), "x")
    assert score[:3] == pytest.approx((loss / answers, right / answers, near / answers), rel=0, abs=0, nan_ok=True)
