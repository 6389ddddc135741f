"""Distillation against its formulas, and the teacher's separation from the student."""

import copy
import math
from types import SimpleNamespace

import pytest
import torch
from devices import DEVICE
from torch import nn
from torch.distributions import Bernoulli, Categorical, kl_divergence
from torch.utils.flop_counter import FlopCounterMode

from structlearn.alrao import Alrao
from structlearn.models.lstm import lstm
from structlearn.regularizers import Distillation, LabelSmoothing
from structlearn.torch_utils.model_copy import copy_model


def mlp(seed, hidden=6, outputs=3):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, hidden), nn.ReLU(), nn.Linear(hidden, outputs))


def divergence(student, teacher, temperature=2.0):
    """Return the term of each position, for classes on the last axis."""
    p, q = (Categorical(logits=each / temperature) for each in (teacher, student))
    return temperature**2 * kl_divergence(p, q)


def test_the_term_of_two_classes_has_its_closed_form():
    student, teacher = nn.Linear(1, 2, bias=False), nn.Linear(1, 2, bias=False)
    student.weight.data, teacher.weight.data = torch.zeros(2, 1), torch.tensor([[2 * math.log(3)], [0.0]])
    distillation = Distillation(student, teacher, weight=0.5, temperature=2)
    student(torch.ones(1, 1))
    term = distillation.loss(torch.tensor([0]))
    term.backward()
    assert term.item() == pytest.approx(0.5 * 4 * (0.75 * math.log(1.5) + 0.25 * math.log(0.5)))
    assert student.weight.grad.flatten().tolist() == pytest.approx([-0.25, 0.25])  # weight T (q - p)


@pytest.mark.parametrize("task", ["sequence", "classification"])
@pytest.mark.parametrize("form", ["classes", "smoothed", "shifted"])
def test_padding_of_a_sequence_does_not_count(task, form):
    student, teacher, x = mlp(0), mlp(1, hidden=9), torch.randn(2, 6, 4)
    y = torch.tensor([[0, 1, 2, 0, -100, -100], [1, -100, 2, 2, 0, -100]])
    given = {"classes": y, "smoothed": LabelSmoothing(student).targets(y), "shifted": y[:, :-1]}[form]
    distillation = Distillation(student, teacher, task=task)
    expected = divergence(student(x), teacher(x))[y != -100].mean()
    torch.testing.assert_close(distillation.loss(given), expected)


@pytest.mark.parametrize("task", ["segmentation", "classification"])
def test_a_segmentation_has_its_classes_on_axis_1(task):
    student, teacher, x = nn.Conv2d(2, 3, 1), nn.Conv2d(2, 3, 3, padding=1), torch.randn(2, 2, 3, 3)
    y = torch.randint(3, (2, 3, 3)).index_fill(1, torch.tensor([0]), -100)
    distillation = Distillation(student, teacher, task=task)
    expected = divergence(student(x).movedim(1, -1), teacher(x).movedim(1, -1))[:, 1:].mean()
    torch.testing.assert_close(distillation.loss(y), expected)


def test_coarse_logits_are_compared_at_the_resolution_of_the_masks():
    student, teacher = nn.Conv2d(2, 3, 2, stride=2), nn.Conv2d(2, 3, 4, stride=4)
    x, y = torch.randn(2, 2, 8, 12), torch.randint(3, (2, 8, 12)).index_fill(1, torch.tensor([0]), -100)
    distillation = Distillation(student, teacher, task="segmentation")
    enlarged = (nn.functional.interpolate(net(x), (8, 12), mode="bilinear") for net in (student, teacher))
    expected = divergence(*(each.movedim(1, -1) for each in enlarged))[:, 1:].mean()
    torch.testing.assert_close(distillation.loss(y), expected)


def test_labels_have_the_binary_form_and_a_regression_the_squared_error():
    x, y = torch.randn(2, 4), torch.tensor([[1.0, 0, -100], [-100, 1, 1]])
    student, teacher = mlp(0), mlp(1)
    distillation = Distillation(student, teacher, temperature=3, task="multilabel")
    expected = 9 * kl_divergence(Bernoulli(logits=teacher(x) / 3), Bernoulli(logits=student(x) / 3))
    torch.testing.assert_close(distillation.loss(y), expected[y != -100].mean())
    distillation.remove()
    distillation = Distillation(student, teacher, weight=2, task="regression")
    expected = 2 * (student(x) - teacher(x)).square().mean()
    torch.testing.assert_close(distillation.loss(y), expected)


def test_a_batch_of_padding_and_a_masked_class_give_finite_gradients():
    student, teacher = mlp(0), mlp(1)
    student[2].bias.data[0] = teacher[2].bias.data[0] = -math.inf
    distillation = Distillation(student, teacher)
    for y in (torch.tensor([1, 2]), torch.tensor([-100, -100])):
        student(torch.randn(2, 4))
        (term := distillation.loss(y)).backward()
        assert term.isfinite()
        assert student[2].weight.grad.isfinite().all()
    assert term == 0


class WithLogits(nn.Module):
    def __init__(self, seed):
        super().__init__()
        self.layers = nn.Sequential(nn.BatchNorm1d(4), nn.Dropout(), mlp(seed))

    def forward(self, x):
        return SimpleNamespace(logits=self.layers(x.mul_(2)))


class TakesLabels(WithLogits):
    def forward(self, x, labels):
        return super().forward(x)


def test_the_teacher_is_evaluated_on_the_arguments_as_given_under_the_same_autocast():
    student, teacher, x, y = TakesLabels(0), WithLogits(1), torch.randn(5, 4), torch.zeros(5, dtype=torch.long)
    distillation = Distillation(student, teacher)
    with torch.autocast(DEVICE.type, torch.bfloat16):
        logits, soft = student(x=x.clone(), labels=y).logits, copy.deepcopy(teacher).eval()(x.clone()).logits
    torch.testing.assert_close(distillation.loss(y), divergence(logits.float(), soft.float()).mean())
    assert teacher.training
    assert distillation.teacher.layers[0].num_batches_tracked == 0


def test_the_teacher_is_no_part_of_the_student():
    student, x = mlp(0), torch.randn(5, 4)
    keys, distillation = list(student.state_dict()), Distillation(student, mlp(1, hidden=100))
    with FlopCounterMode(display=False) as counter:
        student(x)
    assert counter.get_total_flops() == 2 * 5 * (4 * 6 + 6 * 3)
    assert list(student.state_dict()) == keys
    assert not copy_model(student)._forward_hooks
    assert copy.deepcopy(distillation).teacher is distillation.teacher
    distillation.remove()
    assert not (student._forward_hooks)
    assert not (student._forward_pre_hooks)


def test_the_teacher_follows_the_device_and_no_step_reads_a_value():
    student, teacher = mlp(0), mlp(1)
    distillation = Distillation(student, teacher)
    student.to("meta", torch.float64)(torch.empty(5, 4, device="meta", dtype=torch.float64))
    assert distillation.loss(torch.empty(5, dtype=torch.long, device="meta")).is_meta
    assert not teacher[0].weight.is_meta


def test_there_is_no_term_in_evaluation():
    student = mlp(0).eval()
    distillation = Distillation(student, mlp(1))
    student(torch.randn(2, 4))
    assert distillation.loss(torch.tensor([0, 1])) is None


def test_what_cannot_be_distilled_is_refused():
    text = lstm((5,), 4, hidden=3, embedding=3)
    text.features[1].carries = True
    for model, task, message in (
        (mlp(0), "custom", "custom task"),
        (Alrao(mlp(0)), "classification", "alrao trains several output layers"),
        (text, "sequence", "data.carry: false"),
    ):
        with pytest.raises(ValueError, match=message):
            Distillation(model, mlp(1), task=task)


@pytest.mark.parametrize(
    ("outputs", "targets", "message"),
    [(4, [0, 1], r"shape \(2, 4\), and the model's \(2, 3\)"), (3, [[1.0, 1, 0], [0, 0, 1]], "neither classes nor")],
)
def test_outputs_that_do_not_fit_are_refused(outputs, targets, message):
    student = mlp(0)
    distillation = Distillation(student, mlp(1, outputs=outputs))
    with pytest.raises(ValueError, match="not called since the last loss"):
        distillation.loss(torch.tensor(targets))
    student(torch.randn(2, 4))
    with pytest.raises(ValueError, match=message):
        distillation.loss(torch.tensor(targets))
