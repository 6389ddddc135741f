"""Losses and scores against formulas written in numpy."""

import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from devices import DEVICE
from torch import nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.nn.functional import one_hot
from torch.utils._python_dispatch import TorchDispatchMode

from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.task.loss_reduction import Reduction
from structlearn.hpc.task.relative_l2 import RelativeL2Loss
from structlearn.hpc.task.supervised import SupervisedTask

pytestmark = pytest.mark.placed


def score_of(task: SupervisedTask, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """The sums that ranks add: loss, correct, targets, top-5 correct."""
    return replace(task, device=outputs.device).score_outputs(iter([(outputs, targets)]))


def objective(task: str, precision: torch.dtype = torch.float32) -> SupervisedTask:
    return SupervisedTask(task, DEVICE, precision)


def cross_entropies(answer: torch.Tensor, targets: torch.Tensor) -> np.ndarray:
    """Minus the logarithm of the softmax at the target, one by one, in float64."""
    logits = answer.double().numpy().reshape(-1, answer.shape[-1])
    return np.array([
        np.log(np.exp(row - row.max()).sum()) + row.max() - row[target]
        for row, target in zip(logits, targets.numpy().ravel(), strict=True)
    ])  # fmt: skip


def right_answers(answer: torch.Tensor, targets: torch.Tensor) -> int:
    best = answer.numpy().reshape(-1, answer.shape[-1]).argmax(-1)
    return int((best == targets.numpy().ravel()).sum())


def batch(task: str, count: int = 12) -> tuple[torch.Tensor, torch.Tensor]:
    """Answers and targets of a task."""
    generator = torch.Generator().manual_seed(3)
    match task:
        case "classification":
            shape, targets = (count, 5), torch.randint(0, 5, (count,), generator=generator)
        case "sequence":
            shape, targets = (count, 7, 5), torch.randint(0, 5, (count, 7), generator=generator)
        case _:
            shape, targets = (count, 3), torch.randn(count, 3, generator=generator)
    return 3 * torch.randn(shape, generator=generator), targets


def expected(task: str, answer: torch.Tensor, targets: torch.Tensor) -> np.ndarray:
    """Every single loss."""
    if task == "regression":
        return ((answer.double().numpy() - targets.double().numpy()) ** 2).ravel()
    return cross_entropies(answer, targets)


TASKS = ["classification", "sequence", "regression"]


@pytest.mark.parametrize("task", TASKS)
def test_the_loss_is_the_mean_over_all_answers(task):
    answer, targets = batch(task)
    loss = objective(task).loss(answer, targets)
    assert loss.shape == ()
    assert loss.item() == pytest.approx(expected(task, answer, targets).mean(), rel=1e-6)


@pytest.mark.parametrize("task", TASKS[:2])
def test_targets_may_be_probabilities_of_classes(task):
    """The loss is linear in them."""
    answer, targets = batch(task)
    other = targets.flip(0)
    mixed = 0.3 * one_hot(targets, 5) + 0.7 * one_hot(other, 5)
    expected = 0.3 * cross_entropies(answer, targets).mean() + 0.7 * cross_entropies(answer, other).mean()
    assert objective(task).loss(answer, mixed).item() == pytest.approx(expected, rel=1e-6)


def test_probabilities_need_an_output_for_each_class():
    answer, targets = batch("classification")
    with pytest.raises(RunError, match="5 outputs, but the targets are probabilities of 4 classes"):
        objective("classification").loss(answer, one_hot(targets.clamp(max=3), 4).float())


@pytest.mark.parametrize("task", TASKS)
def test_the_score_is_sums_in_float64(task):
    answer, targets = batch(task)
    score = score_of(objective(task), answer, targets)
    losses = expected(task, answer, targets)
    assert score.dtype == torch.float64
    assert score[0].item() == pytest.approx(losses.sum(), rel=1e-6)
    assert score[2].item() == losses.size
    if task == "regression":
        assert math.isnan(score[1])
    else:
        assert score[1].item() == right_answers(answer, targets)
        assert 0 < score[1] < losses.size


def test_the_top_5_accuracy_counts_right_classes_among_the_five_likeliest():
    generator = torch.Generator().manual_seed(0)
    answer, targets = torch.randn(200, 30, generator=generator), torch.randint(30, (200,), generator=generator)
    answer[range(100), targets[:100]] += 3
    likeliest = np.argsort(-answer.numpy(), axis=1)[:, :5]
    expected = sum(target in row for row, target in zip(likeliest, targets.tolist(), strict=True))
    score = score_of(SupervisedTask("classification", DEVICE, torch.float32, 30), answer, targets)
    assert score[1] < score[3].item() == expected < 200


def test_answers_that_say_nothing_are_no_top_5_accuracy():
    objective, targets = SupervisedTask("classification", DEVICE, torch.float32, 20), torch.arange(20)
    assert score_of(objective, torch.zeros(20, 20), targets)[3] == 5
    assert score_of(objective, torch.full((20, 20), math.nan), targets)[3] == 0


@pytest.mark.parametrize(("task", "outputs"), [("classification", 5), ("sequence", 30), ("regression", 30)])
def test_there_is_no_top_5_accuracy_of_five_classes_a_sequence_or_a_regression(task, outputs):
    assert score_of(SupervisedTask(task, DEVICE, torch.float32, outputs), *batch(task))[3].isnan()


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("cuts", [[1], [5], [3, 4, 11], list(range(1, 12))], ids=str)
def test_scores_of_any_split_of_a_batch_add_up(task, cuts):
    answer, targets = batch(task)
    whole = score_of(objective(task), answer, targets)
    answers, rest = answer.tensor_split(cuts), targets.tensor_split(cuts)
    parts = [score_of(objective(task), *part) for part in zip(answers, rest, strict=True)]
    torch.testing.assert_close(sum(parts), whole, rtol=1e-12, atol=0, equal_nan=True)


@pytest.mark.parametrize("task", TASKS)
def test_loss_and_score_agree(task):
    answer, targets = batch(task)
    score = score_of(objective(task), answer, targets)
    assert (score[0] / score[2]).item() == pytest.approx(objective(task).loss(answer, targets).item(), rel=1e-6)


class Devices(TorchDispatchMode):
    """The devices of all tensors that kernels are given."""

    def __init__(self) -> None:
        super().__init__()
        self.seen = set()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.seen |= {value.device.type for value in args if isinstance(value, torch.Tensor)}
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.cpu("mocks CUDA with fake tensors")
def test_a_score_needs_no_copy_from_the_host(task):
    """A copy waits for the device. Fake tensors take the same way through torch without a device."""
    with FakeTensorMode() as fake, Devices() as devices:
        answer, targets = (torch.empty_like(fake.from_tensor(value), device="cuda") for value in batch(task))
        devices.seen.clear()
        score_of(objective(task), answer, targets)
        assert devices.seen == {"cuda"}
        torch.tensor(3, device="cuda")  # what it would look like
        assert devices.seen == {"cuda", "cpu"}


def test_a_top_5_accuracy_needs_no_value_on_the_host():
    answer, targets = torch.empty(4, 30, device="meta"), torch.empty(4, dtype=torch.int64, device="meta")
    assert score_of(SupervisedTask("classification", answer.device, torch.float32, 30), answer, targets).is_meta


@pytest.mark.gpu
@pytest.mark.parametrize("task", TASKS)
def test_a_score_does_not_wait_for_the_device(task):
    cuda = torch.device("cuda")
    answer, targets = (value.to(cuda) for value in batch(task))
    torch.cuda.set_sync_debug_mode("error")
    try:
        score = score_of(SupervisedTask(task, cuda, torch.float32), answer, targets)
    finally:
        torch.cuda.set_sync_debug_mode("default")
    torch.testing.assert_close(score.cpu(), score_of(objective(task), *batch(task)), equal_nan=True, rtol=1e-6, atol=0)


def test_an_empty_batch_scores_nothing():
    score = score_of(objective("classification"), torch.zeros(0, 5), torch.zeros(0, dtype=torch.int64))
    assert score[:3].tolist() == [0, 0, 0]


@pytest.mark.parametrize("task", TASKS)
def test_gradients_flow_from_the_loss_of_a_model(task):
    answer, targets = batch(task)
    model = nn.Linear(answer.shape[-1], answer.shape[-1])
    minimised, loss = objective(task).total_loss(model, (answer, targets))
    minimised.backward()
    assert not loss.requires_grad
    assert loss.item() == pytest.approx(expected(task, model(answer).detach(), targets).mean(), rel=1e-5)
    assert all(parameter.grad.abs().sum() > 0 for parameter in model.parameters())


class Spy(nn.Module):
    """A linear layer that remembers in which precision it computed."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(5, 5)
        self.seen = None

    def forward(self, inputs):
        answer = self.linear(inputs)
        self.seen = answer.dtype
        return answer


@pytest.mark.parametrize("precision", [torch.float32, torch.bfloat16], ids=str)
def test_the_answer_is_float32_in_whatever_precision_it_was_computed(precision):
    answer, targets = batch("classification")
    model = Spy()
    loss, _ = objective("classification", precision).total_loss(model, (answer, targets))
    loss.backward()
    assert model.seen == precision
    assert loss.dtype == model.linear.weight.grad.dtype == model.linear.weight.dtype == torch.float32
    assert objective("classification", precision).predict(model, answer)[0].dtype == torch.float32


def test_bfloat16_is_close_to_float32():
    answer, targets = batch("classification")
    torch.manual_seed(0)
    model = Spy()
    exact, rough = (
        objective("classification", p).total_loss(model, (answer, targets))[1] for p in (torch.float32, torch.bfloat16)
    )
    assert exact.item() == pytest.approx(rough.item(), rel=0.02)
    assert exact.item() != rough.item()


def test_autocast_ends_with_the_answer():
    objective("classification", torch.bfloat16).predict(Spy(), batch("classification")[0])
    assert not torch.is_autocast_enabled("cpu")


@pytest.mark.parametrize("criterion", [None, RelativeL2Loss(None, -1)])
def test_a_step_with_missing_targets_needs_no_value_on_the_host(criterion):
    values = torch.empty(4, 5, 3, device="meta")
    deviation = torch.empty(3, dtype=torch.float64, device="meta")
    reduction = criterion and Reduction("weighted")
    task = SupervisedTask(
        "regression",
        values.device,
        torch.float32,
        deviation=deviation,
        criterion=criterion,
        reduction=reduction,
        padded=True,
    )
    found = task.batch_loss(nn.Linear(3, 3, device="meta"), (values, values))
    found.total().backward()
    assert found.reported.is_meta
    assert found.weight.is_meta
