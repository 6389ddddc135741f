"""What an earlier release computed correctly runs with one warning, and has that result."""

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, one_hot

import structlearn
from structlearn import methods as m

INPUTS, CLASSES = torch.randn(12, 6, generator=torch.Generator().manual_seed(0)), torch.arange(12) % 3


def trained(method):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3))
    run = structlearn.prepare(model, method, example=INPUTS[:2], samples=12)
    optimizer = run.optimizer()
    for _ in range(3):
        run.loss(run.model(INPUTS), CLASSES).backward()
        optimizer.step()
        optimizer.zero_grad()
    return run.model.state_dict()


@pytest.mark.parametrize(
    ("method", "options", "ignored", "message"),
    [
        (m.l1_penalty, {"strength": 0.01}, {"share": 1.0}, "l1: share: got 1 beside strength: 0.01"),
        (m.variational, {"strength": 0.01}, {"share": 0.5}, "variational: share: got 0.5 beside strength"),
        (m.dropconnect, {"layers": ["2"]}, {"first_layer": True}, "dropconnect: first_layer: got true beside layers"),
        (
            m.norm,
            {"strength": 1e-3, "every_epochs": 2},
            {"until_epoch": 1},
            "until_epoch: got 1, but units are first removed after",
        ),
    ],
)
def test_an_option_that_another_overrides_changes_nothing(method, options, ignored, message):
    with pytest.warns(UserWarning, match=message) as caught:
        weights = trained(method(**options, **ignored))
    assert len(caught) == 1
    torch.testing.assert_close(weights, trained(method(**options)), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("shape", "targets"),
    [
        ((12, 6), one_hot(CLASSES) * torch.linspace(0.5, 2, 12)[:, None]),
        ((12, 6), (INPUTS[:, :3] > 0).float()),
    ],
    ids=["weighted samples", "several right classes"],
)
def test_targets_that_do_not_show_the_task_get_the_cross_entropy_of_torch(shape, targets):
    run = structlearn.prepare(nn.Linear(6, 3))
    with pytest.warns(UserWarning, match='task="classification"') as caught:
        losses = [run.loss(run.model(INPUTS.view(shape)), targets) for _ in range(2)]
    assert len(caught) == 1
    torch.testing.assert_close(losses, [cross_entropy(run.model(INPUTS.view(shape)), targets)] * 2)
