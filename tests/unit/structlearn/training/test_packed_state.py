"""torch.distributed.checkpoint keeps the methods' state. tests/parallel/test_sharded_loop.py has shards and DDP."""

import copy
import math

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

import structlearn
from structlearn.training.user_loop.packed_state import state_from_bytes, state_to_bytes


def test_values_and_tensors_come_back_as_they_were():
    values = {3: (None, -math.inf), "3": ["two\nlines", 0.1]}
    tensors = [torch.tensor(1).bool(), torch.randn(2, 3).bfloat16().T, torch.empty(0, 4), torch.eye(2)[:1, 0]]
    loaded_values, loaded_tensors = state_from_bytes(state_to_bytes([values, tensors]))
    assert loaded_values == values
    torch.testing.assert_close(loaded_tensors, tensors, rtol=0, atol=0, check_device=False)


def test_missing_values_are_an_error():
    with pytest.raises(ValueError, match="ends within bases"):
        state_from_bytes(state_to_bytes({"bases": torch.ones(3)})[:-1])


def start(seed, steps, methods=()):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 4))
    optimizer = structlearn.optimizer(model, *methods, steps=12)
    train(model, optimizer, range(steps))
    return model, optimizer


def train(model, optimizer, steps):
    for step in steps:
        torch.manual_seed(step)
        x = torch.randn(8, 4)
        nn.functional.mse_loss(model.train()(x), x.sin()).backward()
        optimizer.step()
        optimizer.zero_grad()


def checkpoint(model, optimizer):
    of_model, of_optimizer = get_state_dict(model, optimizer)
    return {"model_state_dict": of_model, "optim_state_dict": of_optimizer}


def in_memory(old, new, _):
    set_state_dict(*new, **copy.deepcopy(checkpoint(*old)))


def by_files(old, new, folder):
    old[0].eval()
    dcp.save(checkpoint(*old), checkpoint_id=folder)
    state = checkpoint(*new)
    dcp.load(state, checkpoint_id=folder)
    set_state_dict(*new, **state)


def by_objects(old, new, folder):
    dcp.save({"model": old[0], "optimizer": old[1]}, checkpoint_id=folder)
    dcp.load({"model": new[0], "optimizer": new[1]}, checkpoint_id=folder)


@pytest.mark.filterwarnings("ignore:torch.distributed is", "ignore:TypedStorage is deprecated")
@pytest.mark.parametrize(
    ("transfer", "stop", "own_steps", "methods"),
    [
        (in_memory, 5, 0, ()),
        (in_memory, 5, 0, [structlearn.methods.budget(parameters=0.6)]),
        (by_files, 0, 0, ()),
        (by_files, 5, 0, ()),
        (by_files, 5, 2, ()),
        (by_objects, 5, 0, ()),
    ],
)
def test_auto_resumes_exactly_without_shards(transfer, stop, own_steps, methods, tmp_path):
    expected = start(0, 12, methods)[0].state_dict()
    old, new = start(0, stop, methods), start(1, own_steps, methods)
    transfer(old, new, tmp_path)
    for model, optimizer in (old, new):
        train(model, optimizer, range(stop, 12))
        torch.testing.assert_close(model.state_dict(), expected, rtol=0, atol=0)


def test_other_callers_get_no_packed_copy():
    _, optimizer = start(0, 1)
    assert "structlearn" not in optimizer.state_dict()["param_groups"][0]
