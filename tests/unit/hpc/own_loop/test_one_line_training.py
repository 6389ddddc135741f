"""`structlearn.optimizer` with an exchange, in a script that no launcher has started."""

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods as m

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


def test_the_final_model_has_the_batch_norm_statistics_of_all_ranks():
    torch.manual_seed(0)
    model, own, other = nn.BatchNorm1d(2), torch.randn(64, 2), 3 + 2 * torch.randn(64, 2)
    run = structlearn.prepare(model, m.auto())
    optimizer = run.optimizer()
    run.model(own).square().mean().backward()
    optimizer.step()
    of_other = torch.stack([torch.ones(2), other.mean(0), other.var(0), other.mean(0).square()])
    run._loop.evaluation.pool_statistics(lambda sums: sums + of_other.cpu())
    both, state = torch.cat([own, other]), run.model.state_dict()
    torch.testing.assert_close(state["running_mean"], both.mean(0))
    torch.testing.assert_close(state["running_var"], both.var(0), rtol=0.02, atol=0)
