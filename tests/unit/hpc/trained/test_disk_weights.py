"""Weights that are moved to disk keep their values and ties, and give up their memory."""

import copy
import errno

import pytest
import torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef

from structlearn.hpc.trained.disk_weights import move_to_disk


@pytest.fixture
def model():
    model = nn.Sequential(nn.Linear(1001, 601).bfloat16(), nn.Linear(601, 601), nn.Linear(601, 601))
    model[2].weight = model[1].weight
    return model


def test_the_memory_is_freed_and_the_values_stay(model):
    before = copy.deepcopy(model.state_dict())
    memory = [StorageWeakRef(layer.weight.untyped_storage()) for layer in model]
    move_to_disk(model)
    assert all(storage.expired() for storage in memory)
    assert model[2].weight is model[1].weight
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


def test_a_copy_takes_over_the_memory_and_is_independent(model):
    before, address, memo = copy.deepcopy(model.state_dict()), model[1].weight.data_ptr(), {}
    move_to_disk(model, memo)
    other = copy.deepcopy(model, memo)
    assert other[2].weight.data_ptr() == address
    for parameter in other.parameters():
        parameter.detach().zero_()
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


def test_on_a_full_disk_the_weights_stay_in_memory(model, monkeypatch):
    def fail(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("os.fsync", fail)
    address, memo = model[1].weight.data_ptr(), {}
    move_to_disk(model, memo)
    assert (model[1].weight.data_ptr(), memo) == (address, {})


def test_a_copy_does_not_take_over_memory_that_other_tensors_share(model):
    model[2].weight = nn.Parameter(model[1].weight.detach().T)
    model.register_buffer("row", model[0].weight.detach()[0])
    before, memo = copy.deepcopy(model.state_dict()), {}
    move_to_disk(model, memo)
    for parameter in copy.deepcopy(model, memo).parameters():
        parameter.detach().zero_()
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
