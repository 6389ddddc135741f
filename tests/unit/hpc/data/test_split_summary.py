"""The line on the sizes of the splits."""

from dataclasses import replace

import pytest
import torch

from structlearn.hpc.data.dataset import DataSet, TensorSamples
from structlearn.hpc.data.train_test_split import describe_split
from structlearn.hpc.data.trees.stream import StreamSamples


def dataset(valid, task="classification"):
    parts = (TensorSamples(torch.zeros(count, 1), torch.zeros(count)) for count in (1200, valid, 300))
    return DataSet("toy", task, *parts, (1,), 2, torch.zeros(1), torch.ones(1), ("a", "b"))


def test_it_names_all_three_sizes():
    assert describe_split(dataset(100)) == "samples: 1,200 for training, 100 for validation, 300 for the test"


@pytest.mark.parametrize(
    ("valid", "task", "advises"),
    [(99, "classification", True), (1, "regression", True), (0, "classification", False), (20, "sequence", False)],
)
def test_it_advises_on_a_small_validation_of_single_targets(valid, task, advises):
    assert ("data.validation" in describe_split(dataset(valid, task))) == advises


def test_a_stream_has_no_size():
    assert "a stream for training" in describe_split(replace(dataset(100), train=StreamSamples(None, 1_000_000)))
