"""The methods' state of a sharded model is JSON and raw tensors. tests/parallel/test_sharded_loop.py resumes by it."""

import math

import pytest
import torch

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
