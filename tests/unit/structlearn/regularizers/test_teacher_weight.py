"""The uncut model teaches only as far as it predicts the present targets. A given teacher only causes a warning."""

import copy
from functools import cache

import pytest
import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, kl_div, one_hot

import structlearn
from structlearn import methods as m
from structlearn.regularizers import Distillation, SelfDistillation
from structlearn.regularizers.self_distillation import declare_trained_outputs

GENERATOR = torch.Generator().manual_seed(0)
X, RULE = torch.randn(4000, 8, generator=GENERATOR), torch.randn(8, 4, generator=GENERATOR)
Y = (X @ RULE).abs().argmax(1)
SAMPLES = 16


class OwnLoss(nn.Linear):
    def forward(self, x, y=None, labels=None):
        logits = super().forward(x)
        return {"logits": logits, "loss": cross_entropy(logits, labels if y is None else y)}


def pair(task, layer=nn.Linear, **options):
    """Return a student, a teacher near it, and the distillation between them."""
    torch.manual_seed(0)
    student = layer(8, 4)
    teacher = copy.deepcopy(student)
    teacher.weight.data += 0.05 * torch.randn(4, 8)
    distillation = SelfDistillation(student, task=task, **options)
    distillation.set_teacher(teacher)
    return student, teacher.requires_grad_(requires_grad=False), distillation


def divergences(student, teacher):
    return 4 * kl_div((student / 2).log_softmax(-1), (teacher / 2).softmax(-1), reduction="none").sum(-1)


def weights(student_losses, teacher_losses):
    found = (student_losses - teacher_losses).exp().clamp(max=1).detach() ** 4
    assert found.min() < 0.9 < found.max()
    return found


def assert_same_term(term, expected, student):
    torch.testing.assert_close(term, expected, rtol=1e-3, atol=1e-7)
    torch.testing.assert_close(*(torch.autograd.grad(value, student.weight) for value in (term, expected)))


@pytest.mark.parametrize("soft", [False, True], ids=["classes", "probabilities"])
def test_a_sample_counts_by_the_fourth_power_of_its_likelihood_ratio(soft):
    student, teacher, distillation = pair("classification")
    x, y = X[:SAMPLES], Y[:SAMPLES]
    student(x)
    term = distillation.loss(one_hot(y, 4).float() if soft else y)
    losses = [cross_entropy(model(x), y, reduction="none") for model in (student, teacher)]
    assert_same_term(term, (weights(*losses) * divergences(student(x), teacher(x))).mean(), student)


@pytest.mark.parametrize("form", ["whole", "flat", "shifted"])
def test_a_sequence_counts_as_one_sample_without_its_padding(form):
    student, teacher, distillation = pair("sequence")
    x, y = X[:48].view(8, 6, 8), Y[:48].view(8, 6).clone()
    y[:, -1] = y[0, 3:] = -100
    student(x)
    term = distillation.loss({"whole": y, "flat": y.flatten(), "shifted": y[:, :-1]}[form])
    losses = [cross_entropy(model(x).mT, y, reduction="none").sum(1) for model in (student, teacher)]
    assert_same_term(term, (weights(*losses)[:, None] * divergences(student(x), teacher(x)))[y >= 0].mean(), student)


def test_a_regression_counts_by_the_ratio_of_squared_errors():
    student, teacher, distillation = pair("regression")
    x, y = X[:SAMPLES], X[:SAMPLES, :4] / 4
    student(x)
    term = distillation.loss(y)
    logs = [(model(x) - y).square().sum(1).log() for model in (student, teacher)]
    assert_same_term(term, (weights(*logs)[:, None] * (student(x) - teacher(x)).square()).mean(), student)


def test_the_known_labels_of_a_sample_count_together():
    student, teacher, distillation = pair("multilabel")
    x, y = X[:SAMPLES], (X[:SAMPLES, :4] > 0).float()
    y[:, 3] = -100
    student(x)
    term = distillation.loss(y)
    logits = [model(x)[:, :3] for model in (student, teacher)]
    losses = [binary_cross_entropy_with_logits(values, y[:, :3], reduction="none").sum(1) for values in logits]
    terms = divergences(*(torch.stack([values, 0 * values], -1) for values in logits))
    assert_same_term(term, (weights(*losses)[:, None] * terms).mean(), student)


def test_the_labels_that_a_model_gets_by_name_serve_as_targets():
    student, _, distillation = pair("classification", OwnLoss)
    student(X[:SAMPLES], labels=Y[:SAMPLES])
    term = distillation.loss(None)
    student(X[:SAMPLES], labels=Y[:SAMPLES])
    assert torch.equal(term, distillation.loss(Y[:SAMPLES]))


@pytest.mark.parametrize("teacher_is_better", [False, True])
def test_without_targets_the_own_losses_decide(teacher_is_better):
    student, teacher, distillation = pair("classification", OwnLoss)
    x = X[:SAMPLES]
    own, taught = (model(x, Y[:SAMPLES])["logits"] for model in (student, teacher))
    student(x, (taught - own if teacher_is_better else own - taught).argmax(1))
    torch.testing.assert_close(distillation.loss(None), teacher_is_better * divergences(own, taught).mean())


@pytest.mark.parametrize("distill", [None, True])
def test_a_teacher_that_cannot_be_judged_teaches_only_on_request(distill):
    budget = m.budget(flops=0.5, distill=distill)
    model = nn.Sequential(nn.Linear(8, 64), nn.ReLU(), nn.Linear(64, 4))
    run = structlearn.prepare(model, budget, example=X[:2], trained=True)
    declare_trained_outputs(run.regularizers, trained=True)
    run.optimizer()
    run.model(X[:8])
    if distill:
        assert run.regularizers.added(torch.ones(()), None) == 1
    else:
        with pytest.warns(UserWarning, match="without distillation .* cannot be compared with the targets"):
            run.regularizers.added(torch.ones(()), None)
    assert ("regularizers" in run.state_dict()) == bool(distill)


@pytest.mark.parametrize("shift", [-0.1, 0.1])
def test_a_custom_criterion_judges_the_teacher(shift):
    """The squared error would prefer the teacher in both cases: its outputs are the targets."""

    def higher_is_better(outputs, targets):
        return (targets - outputs).mean()

    budget, options = m.budget(flops=0.5), {"task": "regression", "criterion": higher_is_better, "trained": True}
    run = structlearn.prepare(pretrained(), budget, example=X[:2], **options)
    declare_trained_outputs(run.regularizers, trained=True)
    run.optimizer()
    run.model[4].bias.data += shift
    loss = run.loss(run.model(X[:8]), pretrained()(X[:8]).detach())
    assert loss.item() == pytest.approx(-shift + (shift**2 if shift < 0 else 0), abs=1e-4)


def test_a_teacher_with_trained_outputs_also_counts_by_the_batchs_mean():
    student, teacher, distillation = pair("classification")
    distillation.has_trained_outputs = True
    x = X[:SAMPLES]
    y = (student(x) - teacher(x)).argmax(1)
    y[0] = (teacher(x) - student(x))[0].argmax()
    term = distillation.loss(y)
    losses = [cross_entropy(model(x), y, reduction="none") for model in (student, teacher)]
    factor = (losses[0] - losses[1]).mean().exp().detach() ** 4
    assert factor < 0.9
    assert_same_term(term, factor * (weights(*losses) * divergences(student(x), teacher(x))).mean(), student)


@pytest.mark.parametrize("task", ["classification", "regression", "multilabel"])
def test_no_value_is_read_for_the_weights(task):
    student, _, distillation = pair(task)
    distillation.has_trained_outputs = True
    student.to("meta")(X[:SAMPLES].to("meta"))
    targets = Y[:SAMPLES] if task == "classification" else X[:SAMPLES, :4]
    assert distillation.loss(targets.to("meta")).is_meta


def batches(steps, samples=2000):
    return torch.randint(samples, (steps, 64), generator=torch.Generator().manual_seed(1))


@cache
def pretrained():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 48), nn.ReLU(), nn.Linear(48, 48), nn.ReLU(), nn.Linear(48, 4))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for batch in batches(300):
        cross_entropy(model(X[batch]), Y[batch]).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def accuracy_after_pruning(targets, *, distill=None, trained_outputs=True, samples=2000):
    budget = m.budget(flops=0.4, distill=distill)
    run = structlearn.prepare(pretrained(), budget, example=X[:2], steps=150, trained=True)
    declare_trained_outputs(run.regularizers, trained_outputs)
    optimizer = run.optimizer(torch.optim.Adam, lr=0.01)
    for batch in batches(150, samples):
        run.loss(run.model(X[batch]), targets[batch]).backward()
        optimizer.step()
        optimizer.zero_grad()
    return float((run.export_model()(X[2000:]).argmax(1) == targets[2000:]).float().mean())


@pytest.mark.parametrize("trained_outputs", [True, False], ids=["initial weights", "copy before the first cut"])
@pytest.mark.parametrize("order", [[3, 2, 1, 0], [1, 0, 2, 3]], ids=["reversed", "two swapped"])
def test_a_teacher_with_other_classes_costs_at_most_two_points(order, trained_outputs):
    targets = torch.tensor(order)[Y]
    found = accuracy_after_pruning(targets, trained_outputs=trained_outputs)
    assert found > max(0.85, accuracy_after_pruning(targets, distill=False) - 0.02)


def test_a_good_teacher_still_helps_a_model_that_memorizes_its_few_samples():
    assert accuracy_after_pruning(Y, samples=60) > accuracy_after_pruning(Y, samples=60, distill=False) + 0.03


def learn_from_given_teacher(targets):
    torch.manual_seed(0)
    student = nn.Linear(8, 4)
    distillation = Distillation(student, pretrained())
    for batch in batches(110):
        outputs = student(X[batch])
        term = distillation.loss(targets[batch])
    torch.testing.assert_close(term, divergences(outputs, pretrained()(X[batch])).mean())


def test_a_given_teacher_keeps_its_weight_with_one_warning_if_it_is_far_worse():
    learn_from_given_teacher(Y)
    with pytest.warns(UserWarning, match=r"the teacher's loss is [\d.]+ times the model's") as caught:
        learn_from_given_teacher(3 - Y)
    assert len(caught) == 1
