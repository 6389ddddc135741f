"""How a step clears its gradients."""

import pytest
import torch

from structlearn.hpc.methods.optim.gradient_scaler import GradientScaler


class KeepsGradients(torch.optim.SGD):
    def zero_grad(self, set_to_none=True):
        pass


def patched_to_keep_gradients(groups, lr):
    optimizer = torch.optim.SGD(groups, lr)
    optimizer.zero_grad = lambda **_: None
    return optimizer


@pytest.mark.parametrize(
    ("build", "clears"), [(torch.optim.SGD, True), (KeepsGradients, False), (patched_to_keep_gradients, False)]
)
def test_a_step_leaves_the_gradients_as_the_optimizers_zero_grad_does(build, clears):
    weights = [torch.ones((), requires_grad=True) for _ in range(3)]
    optimizer = build([{"params": weights[:2]}, {"params": weights[2:]}], lr=0.25)
    loss = sum(weights)
    loss.backward()

    GradientScaler(optimizer, loss.device, enabled=False).step(loss.detach())

    assert [weight.item() for weight in weights] == [0.75] * 3
    assert [weight.grad is None for weight in weights] == [clears] * 3
