"""Networks that a framework has wrapped."""

import torch
from devices import DEVICE
from torch import nn

import structlearn


def test_a_forward_put_over_the_networks_own_is_not_in_the_plain_one():
    """accelerate does so for mixed precision."""
    run = structlearn.prepare(nn.Sequential(nn.Linear(4, 3)))
    run.model.forward = torch.autocast(DEVICE.type, torch.bfloat16)(run.model.forward)
    inputs = torch.randn(2, 4)
    plain, own = run.export_model(), run.model[0](inputs)
    nn.init.zeros_(run.model[0].weight)
    assert run.model(inputs).dtype == torch.bfloat16
    assert torch.equal(plain(inputs), own)


def test_a_forward_that_the_network_came_with_stays():
    net = nn.Linear(4, 3)
    net.forward = torch.tanh
    assert structlearn.prepare(net).export_model()(torch.ones(1)) == torch.ones(1).tanh()
