"""A run that starts from another's weights continues its order of samples."""

import sys
from types import ModuleType

import numpy as np
import pytest
import torch

from structlearn.hpc.callbacks.callback import Callback
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.data.published import token_ids
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.export_model import export_run
from structlearn.hpc.trained.scored_splits import splits_to_score
from structlearn.hpc.trained.trained_model import TrainedModel

WINDOWS = 48


class Counting(torch.utils.data.IterableDataset):
    def __iter__(self):
        return ((torch.tensor([first, 0]), torch.tensor([0, 99])) for first in range(WINDOWS))


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Train a run, and return the number of each window that it has trained on."""
    seen = []

    class Noting(Callback):
        def on_step_start(self, context):
            seen.extend(context.batch[0][:, 0].tolist())

    module = ModuleType("continued_order")
    module.Noting, module.bigram = Noting, lambda outputs: torch.nn.Embedding(outputs, outputs)
    module.stream = lambda: {"train": Counting(), "valid": [(torch.tensor([98, 1]), torch.tensor([1, 99]))] * 2}
    monkeypatch.setitem(sys.modules, module.__name__, module)
    np.arange(WINDOWS + 1, dtype="<u2").repeat(2).tofile(tmp_path / "train.bin")
    np.arange(9, dtype="<u2")[::-1].tofile(tmp_path / "val.bin")
    threads = torch.get_num_threads()

    def run(name, weights=None, data=None, **keys):
        files = {"name": "tokens", "root": str(tmp_path / "train.bin"), "length": 2}
        values = {
            "run_dir": str(tmp_path / name),
            "data": {"batch_size": 4, **({} if "name" in (data or {}) else files), **(data or {})},
            "model": {"name": "continued_order:bigram", **({"weights": str(tmp_path / weights)} if weights else {})},
            "optimizer": {"name": "sgd"},
            "callbacks": [{"name": "continued_order:Noting"}],
            **({"evaluation": {"every_steps": 100}} if "steps" in keys else {}),
        }
        seen.clear()
        assert run_rank(resolve_config(values | keys), StopRequest(), progress="none") == 0
        return list(seen)

    yield run
    torch.set_num_threads(threads)


@pytest.mark.parametrize("limit", [10, 1 << 26], ids=["large", "small"])
def test_a_chain_of_runs_sees_what_one_long_run_does(train, tmp_path, monkeypatch, limit):
    monkeypatch.setattr(token_ids, "MAX_SMALL_TOKENS", limit)
    whole, first = train("whole", steps=14), train("first", steps=3)
    second = train("second", "first", {"batch_size": 2}, steps=2)
    second += train("second", "first", {"batch_size": 2}, steps=4)  # resumed
    export_run(tmp_path / "second", "safetensors", tmp_path / "second.safetensors")
    assert first + second + train("third", "second.safetensors", steps=9) == whole
    assert [len(split.samples) for split in splits_to_score(TrainedModel(tmp_path / "third"))] == [4]


def test_epochs_begin_with_the_next_pass_and_the_key_turns_it_off(train):
    whole = train("whole", epochs=2)
    assert train("first", steps=3) == train("again", "first", {"continue_order": False}, steps=3) == whole[:12]
    assert train("next", "first", epochs=1) == whole[WINDOWS:]


def test_repeated_tokens_count_those_of_the_earlier_run(train, tmp_path):
    train("first", steps=9)
    train("second", "first", steps=6)
    assert "1.25 passes" in "".join(path.read_text() for path in (tmp_path / "second").rglob("*.log"))


def test_another_seed_has_its_own_order_and_the_first_one_is_remembered(train):
    whole = train("whole", steps=4)
    train("first", steps=2)
    assert train("other", "first", steps=2, seed=1) == train("fresh", steps=2, seed=1)
    assert train("back", "other", steps=2) == whole[8:]


def test_other_tokens_of_the_same_number_get_a_whole_pass_of_their_own(train, tmp_path):
    train("first", steps=9)
    np.arange(WINDOWS + 1, dtype="<u2")[::-1].repeat(2).tofile(tmp_path / "train.bin")
    assert len(set(train("second", "first", steps=12))) == WINDOWS
    assert "passes" not in "".join(path.read_text() for path in (tmp_path / "second").rglob("*.log"))


def test_samples_that_are_split_by_the_seed_and_scaled_continue_too(train, tmp_path):
    digits = {"name": "digits", "train_size": 40}
    keys = {"callbacks": [], "steps": 2}
    train("first", None, digits, model={"name": "mlp"}, **keys)
    train("second", None, digits, model={"name": "mlp", "weights": str(tmp_path / "first")}, **keys)
    assert list(TrainedModel(tmp_path / "second").about["order"].values()) == [[0, 16]]


def test_a_stream_continues_too(train):
    stream = {"name": "continued_order:stream", "task": "sequence", "test": 0}
    keys = {"evaluation": {"every_steps": 100, "samples": 1}}
    seen = train("first", None, stream, steps=2, **keys) + train("second", "first", stream, steps=1, **keys)
    assert seen + train("second", "first", stream, steps=3, **keys) == list(range(20))


def test_a_custom_loss_takes_tokens_that_stay_in_their_file(train):
    assert len(train("run", steps=1, loss={"name": "torch.nn:CrossEntropyLoss", "align": True})) == 4


def test_earlier_sets_of_defaults_keep_their_order_and_their_scored_samples():
    values = {"data": {"name": "tokens", "root": "a"}, "model": {"name": "gpt", "weights": "b"}}
    values |= {"evaluation": {"samples": 5}, "optimizer": {"name": "sgd"}, "monitor": "valid_loss"}
    old, new = resolve_config(values, 12), resolve_config(values, 13)
    assert (old.data.continue_order, old.evaluation.subset) == (False, "random")
    assert (new.data.continue_order, new.evaluation.subset) == (True, "first")
    assert compute_run_id(old) != compute_run_id(new)
