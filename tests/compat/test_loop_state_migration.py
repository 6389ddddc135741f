"""The state of a user's loop, as earlier releases have stored it."""

import copy
import math
from unittest.mock import patch

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods, scala
from structlearn.migrations.loop_state import upgrade_exchange_state, upgrade_loop_state

CLASSES = 200
generator = torch.Generator().manual_seed(0)
Y = torch.arange(400) % CLASSES
X = torch.randn(CLASSES, 16, generator=generator)[Y] + 0.2 * torch.randn(400, 16, generator=generator)


def test_a_state_gets_its_progress_and_its_options():
    expected = {"best": -math.inf, "has_stepped": True, "units": ["channels"], "attention": ["scala"]}
    assert upgrade_loop_state({"attention": ["scala"]}) == expected | {"dropout_rate": 0.5}


def prepared(target):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 48), nn.ReLU(), nn.Linear(48, 48), nn.ReLU(), nn.Linear(48, CLASSES))
    run = structlearn.prepare(model, methods.scalp(init_std=0.1, target=target), example=X[:2], steps=80, seed=0)
    run.optimizer()
    return run


def unadapted(target):
    """Return a training with the scaling of version 0.6.0."""
    adopt = scala.adopt
    with patch.object(scala, "adopt", lambda model, **options: adopt(model, **options | {"adapt_to_outputs": False})):
        return prepared(target)


def train(run, steps):
    for _ in range(steps):
        run.model.train()
        run.loss(run.model(X), Y).backward()
        run.active_optimizer.step()
        run.active_optimizer.zero_grad()


def logits(run):
    return run.model.eval()(X).detach()


@pytest.mark.parametrize("order", [0, 1, -1], ids=["one state", "model first", "optimizer first"])
def test_unadapted_scaled_layers_keep_their_function_and_adapt_at_the_next_cut(order, caplog):
    saved, run = unadapted(None), prepared(None)
    train(saved, 5)
    if order:
        for target, source in [(run.model, saved.model), (run.active_optimizer, saved.active_optimizer)][::order]:
            target.load_state_dict(copy.deepcopy(source.state_dict()))
    else:
        run.load_state_dict(copy.deepcopy(saved.state_dict()))
    run.load_state_dict(copy.deepcopy(run.state_dict()))
    assert caplog.text.count("were not adapted") == 1
    assert logits(run).equal(logits(saved))

    run.pruner.cut(run.pruner.plan(), run.active_optimizer)
    torch.testing.assert_close(logits(run), logits(saved), atol=1e-4, rtol=1e-4)
    torch.testing.assert_close(run.model[-1].scale, prepared(None).model[-1].scale)


def test_an_unadapted_training_reaches_its_target_and_learns_on():
    saved, run = unadapted({"flops": 0.7}), prepared({"flops": 0.7})
    train(saved, 20)
    run.load_state_dict(copy.deepcopy(saved.state_dict()))
    assert logits(run).equal(logits(saved))
    before = nn.functional.cross_entropy(logits(run), Y)
    train(run, 60)
    assert run.pruner.next_cut is None
    assert nn.functional.cross_entropy(logits(run), Y) < before


def test_the_options_of_an_exchange_from_before_the_correction_are_those_of_today():
    stored = "async_mean(name='async_mean', compress='int4', lookahead=2.0, progress='thread', consensus_every=100)"
    assert upgrade_exchange_state({"options": stored})["options"] == repr(methods.async_mean())
    for method in (methods.local_sgd(), methods.gossip()):
        stored = repr(method).replace(", correction=None", "")
        assert upgrade_exchange_state({"options": stored}) == {"options": repr(method)}
    for state in ({"step": 3}, {"options": repr(methods.gossip(correction=False))}):
        assert upgrade_exchange_state(state) == state
