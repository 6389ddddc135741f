"""The contexts that restore a model: each undoes what it promises, also after an exception."""

import copy
import random
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from devices import DEVICE, rng_state
from torch import Tensor, nn

from structlearn.torch_utils.restore_state import (
    override_attribute,
    preserve_attributes,
    preserve_rng_state,
    preserve_values,
    preserve_weights,
    seed_generators,
    trial_pass,
    use_buffer_copies,
)

MODEL_CONTEXTS = [trial_pass, use_buffer_copies, preserve_weights]


class Stateful(nn.Module):
    """A model whose forward pass changes buffers in place, replaces and adds some, and draws random numbers."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Dropout())
        self.register_buffer("cache", torch.zeros(1))
        self.register_buffer("late", None)
        self.register_buffer("expanded", torch.ones(1).expand(3))
        self.register_buffer("sparse", torch.eye(3).to_sparse())
        self.calls = 0

    def forward(self, x: Tensor) -> Tensor:
        self.calls += 1
        self.cache, self.late, self.last_input = torch.ones(len(x)), x.mean(0), x
        return self.layers(x)


def assert_same_state(model: nn.Module, expected: nn.Module) -> None:
    assert list(model.state_dict()) == list(expected.state_dict())
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("context", MODEL_CONTEXTS)
def test_a_forward_pass_leaves_no_trace(context: Callable[[nn.Module], Any], fails: bool) -> None:
    model, inputs = Stateful(), torch.randn(4, 3)
    expected, buffers, random_state = copy.deepcopy(model), list(model.buffers()), rng_state()
    with suppress(ZeroDivisionError), context(model):
        model(inputs)
        model.eval()
        if fails:
            raise ZeroDivisionError
    assert_same_state(model, expected)
    assert all(now is before for now, before in zip(model.buffers(), buffers, strict=True))
    assert (model.calls, model.late, hasattr(model, "last_input")) == (0, None, False)
    assert all(each.training for each in model.modules())
    torch.testing.assert_close(rng_state(), random_state)


@pytest.mark.parametrize("context", MODEL_CONTEXTS)
def test_a_model_without_tensors_is_accepted(context: Callable[[nn.Module], Any]) -> None:
    with context(nn.ReLU()):
        pass


def test_a_trial_pass_has_gradients_and_restores_all_generators() -> None:
    model = nn.Linear(1, 1)
    model.generator = torch.Generator()

    def draw() -> tuple[float, ...]:
        return random.random(), np.random.rand(), float(torch.rand((), generator=model.generator))  # noqa: NPY002

    with torch.no_grad(), trial_pass(model):
        assert torch.is_grad_enabled()
        inside = draw()
    assert draw() == inside


def test_a_trial_pass_keeps_an_earlier_graph_valid() -> None:
    model = nn.BatchNorm1d(3)
    loss = (model.weight * model.running_var).sum()  # saves the buffer for backward
    with trial_pass(model):
        pass
    loss.backward()
    assert torch.equal(model.weight.grad, model.running_var)


def test_the_original_buffers_are_never_written_to_while_copies_are_used() -> None:
    model = nn.BatchNorm1d(3)
    original = model.running_mean
    with use_buffer_copies(model):
        model(torch.randn(4, 3))
        assert model.running_mean.any()
        assert not original.any()


def test_weights_come_back_in_a_model_that_merges_an_adapter_in_evaluation_mode() -> None:
    class Adapted(nn.Linear):
        def train(self, mode: bool = True) -> Adapted:
            if mode != self.training:
                self.weight.data += -1 if mode else 1
            return super().train(mode)

    model = Adapted(2, 2)
    expected = copy.deepcopy(model)
    with preserve_weights(model):
        model.bias.data.zero_()
        model.eval()
    assert model.training
    assert_same_state(model, expected)


def test_values_of_mixed_types_come_back_and_count_as_written() -> None:
    """Caches, such as that of Alrao's posterior, rely on the version counter."""
    tensors = [nn.Parameter(torch.ones(2)), torch.ones(2, dtype=torch.int64), torch.ones(2, dtype=torch.complex64)]
    with preserve_values(tensors):
        for each in tensors:
            each.detach().zero_()
        versions = [each._version for each in tensors]
    assert all((each == 1).all() for each in tensors)
    assert all(each._version > version for each, version in zip(tensors, versions, strict=True))


def test_attributes_of_any_object_come_back_in_their_order() -> None:
    owner = SimpleNamespace(first=1, second=2)
    with preserve_attributes([owner, len]):  # a built-in function has no attributes
        del owner.first
        owner.second, owner.third = 0, 3
    assert list(vars(owner).items()) == [("first", 1), ("second", 2)]


def test_an_overridden_attribute_comes_back_after_an_exception() -> None:
    frozen = torch.ones(1)
    with suppress(ZeroDivisionError), override_attribute(frozen, "requires_grad", value=True):
        assert frozen.requires_grad
        raise ZeroDivisionError
    assert not frozen.requires_grad


def test_seeding_inside_a_preserved_state_repeats_draws_and_leaves_the_stream_alone() -> None:
    model, before, draws = nn.Linear(1, 1), rng_state(), []
    for owner in (model, DEVICE):
        with preserve_rng_state(owner):
            seed_generators(model, 3)
            draws.append(torch.rand(2))
    assert torch.equal(*draws)
    torch.testing.assert_close(rng_state(), before)
