"""`structlearn.optimizer` with an exchange, in a script that no launcher has started."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.own_loop import one_line_training
from structlearn.training.user_loop.recent_inputs import BatchNormInputs

pytestmark = pytest.mark.device_ci


def trained(*methods):
    torch.manual_seed(0)
    model, inputs = nn.Sequential(nn.Linear(6, 24), nn.ReLU(), nn.Linear(24, 3)), torch.randn(22, 16, 6)
    optimizer = structlearn.optimizer(model, m.budget(flops=0.5), *methods, steps=20)
    for x in inputs:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), x[:, :3].argmax(1)).backward()
        optimizer.step()
    return model.state_dict()


@pytest.mark.parametrize("exchange", [m.gossip(), m.local_sgd()], ids=["gossip", "local_sgd"])
def test_a_script_alone_trains_as_without_an_exchange(exchange):
    assert (structlearn.rank(), structlearn.world_size()) == (0, 1)
    torch.testing.assert_close(trained(exchange), trained(), rtol=0, atol=0)


def test_a_rank_takes_the_first_ranks_inputs_for_batch_norm(monkeypatch):
    model = nn.BatchNorm1d(2)
    first, own = BatchNormInputs(model, 4), BatchNormInputs(model, 4)
    first.keep((torch.ones(4, 2),), {})
    own.keep((torch.zeros(4, 2),), {})
    monkeypatch.setattr(one_line_training, "broadcast_state", lambda *_, **__: first.state_dict())
    training = SimpleNamespace(model=model, _loop=SimpleNamespace(evaluation=own))
    one_line_training.OneLineTraining._share_evaluation(training, SimpleNamespace(comm=SingleProcess()))
    torch.testing.assert_close(own.state_dict(), first.state_dict(), rtol=0, atol=0)
