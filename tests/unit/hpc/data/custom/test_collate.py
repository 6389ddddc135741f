"""Stacking and padding of samples of any structure."""

import re
from collections import UserDict
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import default_collate

from structlearn.hpc.data.trees.collate import CollateError, make_plain, stack_samples


def test_stacking_equals_that_of_torch() -> None:
    samples = [
        {"x": torch.full((2, 3), i / 2), "more": {"n": i, "pair": (torch.ones(2) * i, np.arange(3) + i)}}
        for i in range(4)
    ]
    torch.testing.assert_close(stack_samples(samples), default_collate(samples), rtol=0, atol=0)


def test_lists_of_numbers_become_tensors_and_text_stays() -> None:
    batch = stack_samples(
        [{"a": [1, 2], "b": 1, "c": np.ones(1), "t": "x"}, {"a": [3, 4], "b": 0.5, "c": [2], "t": ""}]
    )
    assert batch.pop("t") == ["x", ""]
    expected = {"a": torch.tensor([[1, 2], [3, 4]]), "b": torch.tensor([1, 0.5]), "c": torch.tensor([[1.0], [2.0]])}
    torch.testing.assert_close(batch, expected)
    torch.testing.assert_close(stack_samples([[1, 2], [3, 4]]), expected["a"])


def test_padding_is_zeros_and_ignored_targets() -> None:
    rows = [torch.arange(1, length + 1) for length in (2, 0, 4)]
    inputs, targets = (pad_sequence(rows, batch_first=True, padding_value=value) for value in (0, -100))
    dicts = [{"ids": row.tolist(), "labels": row.byte()} for row in rows]
    torch.testing.assert_close(stack_samples(dicts, pad=True), {"ids": inputs, "labels": targets})
    torch.testing.assert_close(stack_samples([(row, row, row) for row in rows], pad=True), (inputs, inputs, targets))
    torch.testing.assert_close(stack_samples([(row,) for row in rows], pad=True), (inputs,))
    assert stack_samples([torch.ones(1, 2), torch.ones(2, 1)], pad=True).tolist() == [
        [[1, 1], [0, 0]],
        [[1, 0], [1, 0]],
    ]
    assert stack_samples([{"choices": [[1], [2, 3]]}], pad=True)["choices"].tolist() == [[[1, 0], [2, 3]]]


@pytest.mark.parametrize(
    ("samples", "message"),
    [
        ([{"x": [1]}, {"x": [1, 2]}], "one sample['x'] has the shape (1,), but another (2,); give them one size, or"),
        ([{"x": 1}, {"y": 1}], "one sample has the keys ['x'], but another the keys ['y']"),
        ([(1, 2), (1, 2, 3)], "one sample has 2 entries, but another 3 entries"),
        ([{"x": 1}, {"x": None}], "a sample['x'] is NoneType 'None', which cannot be stacked"),
    ],
)
def test_samples_that_make_no_batch_name_the_key(samples: list[Any], message: str) -> None:
    with pytest.raises(CollateError, match=f"{re.escape(message)}.*data.collate"):
        stack_samples(samples)


def test_a_collated_batch_is_made_plain() -> None:
    batch = make_plain(UserDict(x=np.ones(2), names=np.array(["a"]), n=np.int64(3)))
    assert type(batch) is dict
    assert (batch["x"].dtype, batch["names"], type(batch["n"])) == (torch.float32, ["a"], int)
    with pytest.raises(CollateError, match="the batch holds a set"):
        make_plain({"x": set()})
