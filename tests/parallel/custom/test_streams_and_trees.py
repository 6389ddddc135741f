"""Whole runs on padded dicts, by index and from a stream: on one rank and two, whole and interrupted."""

import h5py
import numpy as np
import pytest

from tests.support import identical

SOURCE = """
import itertools, os, random, signal
import torch

def sample(number):
    ids = [(number + place) % 7 for place in range(2 + number % 5)]
    return {"number": number, "ids": ids, "labels": [(each + 1) % 7 for each in ids]}

def listed():
    return [sample(number) for number in range(100)]

class Shuffled(torch.utils.data.IterableDataset):
    def set_epoch(self, epoch):
        self.first = 100 * epoch

    def __iter__(self):
        return (sample(self.first + each) for each in random.sample(range(50), 50))

class Endless(torch.utils.data.IterableDataset):
    def __iter__(self):
        return map(sample, itertools.count())

class Tagger(torch.nn.Module):
    def __init__(self, outputs, dropout=0.0):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Embedding(7, outputs), torch.nn.Dropout(dropout))

    def forward(self, number, ids):
        return self.layers(ids)

class Log:
    def on_step_end(self, context):
        with open(context.run_dir / f"seen{context.rank}.txt", "a") as file:
            print(*context.batch["number"].tolist(), file=file)
        if context.step == int(os.environ.get("STOP_AT", 0)):
            os.kill(os.getpid(), signal.SIGTERM)
"""
COMMON = ("--data.collate", "pad", "--model.name", "tags:Tagger", "--callbacks", "[{name: 'tags:Log'}]")
NO_SPLIT = ("--data.validation", "0", "--data.test", "0")

pytestmark = pytest.mark.parallel


@pytest.fixture(autouse=True)
def _module(tmp_path):
    (tmp_path / "tags.py").write_text(SOURCE)


def run(train, *options, code=0, **env):
    done = train(*COMMON, *options, env=env)
    assert done.returncode == code, done.stderr


def test_two_ranks_with_accumulation_equal_one_on_padded_dicts(train, tmp_path):
    options = ("--data.name", "tags:listed", "--epochs", "3", "--optimizer.lr", "0.5")
    run(train, *options, "--data.batch_size", "12", "--run_dir", "one")
    run(train, *options, "--data.batch_size", "3", "--accumulate", "2", "--ranks", "2", "--run_dir", "two")
    losses = []
    for name in ("one", "two"):
        with h5py.File(tmp_path / name / "record.h5") as record:
            losses.append(record["epochs/valid_loss"][:])
    np.testing.assert_allclose(*losses, rtol=1e-5)
    assert losses[0][-1] < losses[0][0] / 2


@pytest.mark.parametrize(
    "options",
    [
        ("--data.name", "tags:Shuffled", "--epochs", "4", "--ranks", "1"),
        ("--data.name", "tags:Endless", "--steps", "40", "--evaluation.every_steps", "9",
         "--evaluation.samples", "9", "--ranks", "2"),
    ],
)  # fmt: skip
def test_an_interrupted_stream_ends_bit_identical(train, tmp_path, options):
    options = (*options, "--data.batch_size", "4", "--model.dropout", "0.3")
    run(train, *options, "--run_dir", "whole")
    run(train, *options, "--run_dir", "broken", code=75, STOP_AT="15")
    run(train, *options, "--run_dir", "broken")
    assert identical.differences(tmp_path / "whole", tmp_path / "broken") == []


@pytest.mark.parametrize("budget", [("--epochs", "5"), ("--steps", "30")])
def test_a_stream_continues_at_its_place_with_other_ranks(train, tmp_path, budget):
    options = ("--data.name", "tags:Shuffled", *NO_SPLIT, *budget, "--data.batch_size", "4", "--run_dir", "run")
    run(train, *options, "--ranks", "2", code=75, STOP_AT="15")
    run(train, *options, "--ranks", "1")
    seen = [int(each) for file in (tmp_path / "run").glob("seen*.txt") for each in file.read_text().split()]
    passes = len(seen) // 50
    assert passes >= 3
    assert len(set(seen)) == len(seen)
    assert sorted(seen)[: 50 * passes] == [100 * number + each for number in range(passes) for each in range(50)]
