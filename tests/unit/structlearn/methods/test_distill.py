"""The method `distill` in a user's loop."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, kl_div

import structlearn
from structlearn import methods as m

X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(16) % 3


def mlp(seed, hidden=8, outputs=3, inputs=4):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(inputs, hidden), nn.ReLU(), nn.Linear(hidden, outputs))


def train(run, steps, forward=None):
    for _ in range(steps):
        run.loss((forward or run.model)(X), Y).backward()
        run.active_optimizer.step()
        run.active_optimizer.zero_grad()


def prepared(teacher, **options):
    run = structlearn.prepare(mlp(0), m.distill(teacher=teacher, **options), example=X[:2])
    run.optimizer(torch.optim.SGD, lr=0.5)
    return run


@pytest.mark.parametrize("compiled", [False, True])
def test_it_trains_as_a_plain_loop_does_and_exports_the_student_alone(compiled):
    student, teacher = mlp(0), mlp(1, hidden=20)
    run = prepared(teacher, weight=0.7, temperature=3)
    train(run, 3, torch.compile(run.model, backend="eager", fullgraph=True) if compiled else None)
    optimizer = torch.optim.SGD(student.parameters(), lr=0.5)
    for _ in range(3):
        logits, soft = student(X), (teacher(X) / 3).softmax(-1).detach()
        term = kl_div((logits / 3).log_softmax(-1), soft, reduction="batchmean")
        (cross_entropy(logits, Y) + 0.7 * 9 * term).backward()
        optimizer.step()
        optimizer.zero_grad()
    exported = run.export_model()
    torch.testing.assert_close(exported.state_dict(), student.state_dict())
    assert not exported._forward_hooks
    assert teacher.training
    assert teacher[0].weight.requires_grad


def test_a_state_loads_only_with_the_same_teacher():
    whole, resumed = prepared(mlp(1)), prepared(mlp(1))
    train(whole, 2)
    state = copy.deepcopy(whole.state_dict())
    resumed.load_state_dict(state)
    train(whole, 2)
    train(resumed, 2)
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)
    with pytest.raises(ValueError, match="the teacher has other weights"):
        prepared(mlp(2)).load_state_dict(state)


@pytest.mark.parametrize(
    ("options", "task", "message"),
    [
        ({"teacher": mlp(1, outputs=5)}, None, r"shape \(2, 5\), and the model's \(2, 3\)"),
        ({"teacher": mlp(1, inputs=5)}, None, "the teacher fails on inputs that the model takes"),
        ({"teacher": "runs/big"}, None, "give prepare the model itself"),
        ({"teacher": mlp}, None, "in prepare, a torch.nn.Module"),
        ({}, None, "distill needs the option teacher"),
        ({"teacher": mlp(1), "temperature": 4}, "regression", "a regression has none"),
    ],
)
def test_a_teacher_that_does_not_fit_is_refused_before_training(options, task, message):
    with pytest.raises(ValueError, match=message):
        structlearn.prepare(mlp(0), m.distill(**options), example=X[:2], task=task)
