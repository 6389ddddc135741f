"""Tasks on two ranks, where batches differ in their number of tokens."""

import json
from pathlib import Path

import pytest

SUPPORT = Path(__file__).parents[2] / "support"
pytestmark = pytest.mark.parallel


@pytest.mark.parametrize("task", [(), ("--task.name", "tasks:NextToken")], ids=["the model's loss", "a task"])
def test_two_ranks_with_accumulation_equal_one_rank_with_the_large_batch(train, tmp_path, task):
    (tmp_path / "tasks.py").write_text((SUPPORT / "tasks.py").read_text())
    shared = (
        *("--data", "{name: 'tasks:texts', collate: 'tasks:pad'}", "--model.name", "tasks:Bigram", *task),
        *("--optimizer", "{name: sgd, lr: 0.5}", "--epochs", "3", "--answer", "last", "--json"),
    )
    whole = train(*shared, "--run_dir", "whole", "--data.batch_size", "12")
    pieces = train(*shared, "--run_dir", "pieces", "--data.batch_size", "2", "--accumulate", "3", "--ranks", "2")
    assert whole.returncode == pieces.returncode == 0, whole.stderr + pieces.stderr
    one, two = json.loads(whole.stdout), json.loads(pieces.stdout)
    assert (two["world_size"], two["steps"], two["test_accuracy"]) == (2, one["steps"], one["test_accuracy"])
    assert two["test_loss"] == pytest.approx(one["test_loss"], rel=1e-5)
