"""The methods' state passes through torch.distributed.checkpoint. tests/parallel/test_sharded_loop.py has shards."""

import math

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict

from structlearn.training.user_loop.packed_state import state_from_bytes, state_to_bytes, unpack_methods_state
from tests.unit.structlearn.training.test_one_line import Net, assert_same, through_file, train, trained


def test_values_and_tensors_come_back_as_they_were():
    values = {3: (None, -math.inf), "3": ["two\nlines", 0.1]}
    tensors = [torch.tensor(1).bool(), torch.randn(2, 3).bfloat16().T, torch.empty(0, 4), torch.eye(2)[:1, 0]]
    loaded_values, loaded_tensors = state_from_bytes(state_to_bytes([values, tensors]))
    assert loaded_values == values
    torch.testing.assert_close(loaded_tensors, tensors, rtol=0, atol=0, check_device=False)


def test_missing_values_are_an_error():
    with pytest.raises(ValueError, match="ends within bases"):
        state_from_bytes(state_to_bytes({"bases": torch.ones(3)})[:-1])


ONE_PROCESS = pytest.mark.filterwarnings("ignore:torch.distributed is", "ignore:TypedStorage")


def checkpoint(pair, options=None):
    return dict(zip(("model_state_dict", "optim_state_dict"), get_state_dict(*pair, options=options), strict=True))


def assert_resumed(resumed):
    train(*resumed, start=5)
    assert_same(resumed[0].state_dict(), trained()[0].state_dict())


@ONE_PROCESS
@pytest.mark.parametrize("option", ["strict", "flatten_optimizer_state_dict", "full_state_dict"])
@pytest.mark.usefixtures("last_batch_only")
def test_a_distributed_checkpoint_resumes_exactly_without_shards(option, tmp_path):
    options, resumed = StateDictOptions(**{option: True}), trained(build=lambda: Net(seed=1), stop=0)
    dcp.save(checkpoint(trained(stop=5), options), checkpoint_id=tmp_path)
    state = checkpoint(resumed, options)
    dcp.load(state, checkpoint_id=tmp_path)
    set_state_dict(*resumed, **state, options=options)
    assert_resumed(resumed)


@ONE_PROCESS
@pytest.mark.usefixtures("last_batch_only")
def test_a_distributed_checkpoint_of_the_objects_resumes_exactly(tmp_path):
    names, resumed = ("model", "optimizer"), trained(build=lambda: Net(seed=1), stop=0)
    dcp.save(dict(zip(names, trained(stop=5), strict=True)), checkpoint_id=tmp_path)
    dcp.load(dict(zip(names, resumed, strict=True)), checkpoint_id=tmp_path)
    assert_resumed(resumed)


@ONE_PROCESS
@pytest.mark.usefixtures("last_batch_only")
def test_states_with_a_third_entry_load_from_a_file_and_from_a_folder_that_has_lost_it(tmp_path, caplog):
    stored, from_file, from_folder = trained(stop=5), trained(stop=0), trained(stop=0)
    stored[1].register_state_dict_post_hook(lambda _, state: unpack_methods_state(state))
    assert "structlearn" in stored[1].state_dict()
    for new, old in zip(from_file, stored, strict=True):
        new.load_state_dict(through_file(old.state_dict()))
    assert_resumed(from_file)
    dcp.save(checkpoint(stored), checkpoint_id=tmp_path)
    state = checkpoint(from_folder)
    dcp.load(state, checkpoint_id=tmp_path)
    set_state_dict(*from_folder, **state)
    assert_same(from_folder[1].state_dict()["state"], stored[1].state_dict()["state"])
    train(*from_folder, stop=1)
    assert "cannot continue where they were" in caplog.text
