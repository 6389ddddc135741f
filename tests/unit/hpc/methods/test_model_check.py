"""What is said about a network before the first step: what it returns, and a BatchNorm without a variance."""

import copy

import pytest
import torch
from torch import nn

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.custom_code import Loss
from structlearn.hpc.config.sections.data import Digits
from structlearn.hpc.config.sections.model import CustomModel, Mlp
from structlearn.hpc.methods.model_check import check_model
from structlearn.hpc.runtime.errors import ConfigError

MINE = CustomModel(name="mine:build")


class Answering(nn.Module):
    """A linear layer whose answer is passed on as `how` says; it may look at values."""

    def __init__(self, how, *, looks=False, norm=False):
        super().__init__()
        self.layer, self.how, self.looks = nn.Linear(6, 4), how, looks
        self.norm = nn.BatchNorm1d(4) if norm else nn.Identity()

    def forward(self, x):
        x = x.flatten(1)
        if self.looks and float(x.sum()) > 1e9:
            x = -x
        return self.how(self.norm(self.layer(x)), self)


def check(network, task="classification", outputs=4, size=32, model=MINE, loss=None):
    config = Config(data=Digits(batch_size=size), model=model, loss=loss)
    check_model(config, network, torch.zeros(2, 2, 3), task, outputs)


class Named:
    logits = 1


@pytest.mark.parametrize("looks", [False, True])
@pytest.mark.parametrize(
    ("how", "said"),
    [
        (lambda y, _: (y, y), "a tuple of 2"),
        (lambda y, _: {"scores": y, "features": y}, r"a dict \(scores, features\)"),
        (lambda _, __: Named(), "an object of the type Named"),
        (lambda y, _: y[:, :3], r"the shape \(2, 3\) to 2 samples"),
        (lambda y, _: y[:, None], r"the shape \(2, 1, 4\)"),
        (lambda y, _: y.flatten(), r"the shape \(8,\)"),
        (lambda y, _: y.T, r"the shape \(4, 2\)"),
        (lambda y, self: (y, y) if self.training else y, "a tuple"),
        (lambda y, self: y if self.training else (y, y), "a tuple"),
    ],
)
def test_another_answer_than_one_tensor_of_outputs_is_told(how, said, looks):
    with pytest.raises(ConfigError, match=rf"mine:build returns {said}.*of the shape \(samples, 4\) is needed"):
        check(Answering(how, looks=looks))


def test_the_shape_is_that_of_the_task():
    three = Answering(lambda y, _: y[:, None].expand(-1, 5, -1))
    check(three, "sequence")
    check(Answering(lambda y, _: {"logits": y, "features": y}))
    check(three, "regression")  # as its targets may be
    check(three, loss=Loss(name="mine:loss"))
    check(Answering(lambda y, _: y), outputs=3)  # one more than there are classes
    for task, network, outputs in (("sequence", Answering(lambda y, _: y), 4), ("regression", three, 3)):
        with pytest.raises(ConfigError, match="is needed; return that from its forward"):
            check(network, task, outputs)


@pytest.mark.parametrize("model", [MINE, Mlp(batch_norm=True)])
def test_batch_norm_needs_two_samples(model):
    network = Answering(lambda y, _: y, norm=True)
    check(network, size=2, model=model)
    check(Answering(lambda y, _: y), size=1, model=model)
    with pytest.raises(ConfigError, match=r"data.batch_size: 1 sample .* set data.batch_size to 2 or more"):
        check(network, size=1, model=model)


def test_a_trial_changes_nothing_and_leaves_errors_to_the_first_step():
    network = Answering(lambda y, _: y + torch.rand(()), norm=True)
    before, state = copy.deepcopy(network.state_dict()), torch.get_rng_state()
    check(network)
    assert all(torch.equal(value, before[name]) for name, value in network.state_dict().items())
    assert torch.equal(torch.get_rng_state(), state)
    assert network.training

    def fail(*_):
        raise RuntimeError("no such device")

    check(Answering(fail))
