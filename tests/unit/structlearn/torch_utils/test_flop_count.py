"""`count_flops` against closed forms; it leaves a model as it was."""

import copy

import pytest
import torch
from budget_loops import count, prepared, problem, train
from devices import rng_state
from torch import nn

from structlearn import methods as m
from structlearn.torch_utils.flop_count import count_flops


@pytest.mark.parametrize(
    ("layer", "shape", "products"),
    [
        (nn.Linear(5, 7), (5,), 5 * 7),
        (nn.Conv2d(4, 6, 3, groups=2), (4, 5, 5), 3 * 3 * 6 * 2 * 9),
        (nn.LSTM(5, 7, batch_first=True), (4, 5), 4 * (4 * 7) * (5 + 7)),
        (nn.TransformerEncoderLayer(8, 2, 16, batch_first=True), (4, 8), 4 * (4 * 8 * 8 + 2 * 8 * 16 + 2 * 4 * 8)),
    ],
)
def test_a_product_counts_twice_for_one_sample(layer, shape, products):
    assert count_flops(layer, torch.ones(3, *shape)) == 2 * products


class Restless(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.norm, self.calls = nn.Linear(4, 4), nn.BatchNorm1d(4).eval(), 0
        self.register_buffer("total", torch.zeros(()))

    def forward(self, x):
        self.calls += 1
        self.total += torch.rand(())
        return self.norm(self.layer(x))


@pytest.mark.parametrize("fails", [False, True])
def test_counting_changes_nothing(fails):
    model = Restless()
    before, rng = copy.deepcopy(model.state_dict()), rng_state()
    if fails:
        with pytest.raises(RuntimeError):
            count_flops(model, torch.ones(2, 5))
    else:
        count_flops(model, torch.ones(2, 4))
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    torch.testing.assert_close(rng_state(), rng)
    assert (model.calls, model.training, model.norm.training, torch.is_grad_enabled()) == (0, True, False, True)
    assert not any(each._forward_hooks or each._forward_pre_hooks for each in model.modules())
    assert torch.backends.mkldnn.enabled
    assert torch.backends.mha.get_fastpath_enabled()


def test_the_passes_that_auto_makes_for_batch_norm_are_not_counted():
    task = problem("normalized mlp")
    run = prepared(task, m.auto())
    train(run, run.optimizer(), task, range(2))
    with torch.no_grad():
        assert count_flops(run.model, task.inputs) * len(task.inputs) == count("flops", task.model, task.inputs)
