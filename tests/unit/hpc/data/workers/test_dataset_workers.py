"""A user's Dataset in workers: the same batches as in a thread, and one clear error if something fails."""

import gc
import importlib
import os
from dataclasses import replace

import psutil
import pytest
import torch
from torch import nn
from torch.utils.data import IterableDataset

import structlearn
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.python_values import convert_argument
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.config.user_input import normalize_input
from structlearn.hpc.data import build_loader, load_dataset
from structlearn.hpc.runtime.errors import ConfigError, ReadTimeoutError, RunError
from structlearn.hpc.runtime.stop_signals import STOP_SIGNALS

LAB = """
import os, random, resource, sys, time
import numpy as np
import torch

SHIFT = 0
MIXER = np.random.default_rng(1)


class Points:
    def __init__(self, count=48, form="pair", fault=None, rank=None):
        self.count, self.form, self.fault, self.rank = count, form, fault, rank
        self.own = random.Random(7)
        self.scale = lambda x: x + SHIFT  # no pickle could hold this

    def __len__(self):
        return self.count

    def __getitem__(self, number):
        if self.fault and number == 1 and os.getpid() != self.rank:
            self.fail()
        if self.form == "reseeding":
            torch.manual_seed(number)
        noise = torch.randint_like(torch.zeros(1), 1000) if self.form == "unusual" else torch.rand(1)
        if self.form == "summing":
            noise = torch.rand(200_000).sum()
        x = self.scale(torch.tensor([noise.item(), np.random.rand(), random.random(), self.own.random(), number]))
        if self.form == "dict":
            return {"x": x, "name": f"n{number}", "labels": number % 3}
        return x, number / 7 if self.form == "regression" else "abc"[number % 3]

    def fail(self):
        if self.fault == "raises":
            raise KeyError("lost")
        if self.fault == "hangs":
            time.sleep(1000)
        if self.fault == "exits":
            sys.exit(3)
        if self.fault == "is killed":
            os.kill(os.getpid(), 9)
        if self.fault == "lacks memory":
            resource.setrlimit(resource.RLIMIT_FSIZE, (1, 1))


def splits(form):
    return {"train": Points(form=form), "test": Points(10, form)}


def collate(samples):
    x = torch.stack([each["x"] for each in samples]) + torch.rand(1) + MIXER.random()
    labels = torch.tensor([each["labels"] for each in samples])
    return {"x": x, "names": [each["name"] for each in samples], "labels": labels}


def large(samples):
    return torch.zeros(len(samples), 100_000 if len(samples) == 48 else 5), torch.arange(len(samples)) % 2


def arrays():
    return torch.rand(20, 3), torch.arange(20) % 2
"""


@pytest.fixture(autouse=True)
def _lab(write_module):
    write_module(LAB)


def section(form="pair", **keys):
    collate = "lab:collate" if form == "dict" else None
    return CustomData(name="lab:splits", options={"form": form}, batch_size=4, collate=collate, **keys)


def all_batches(loader):
    evaluated = [batch for part in ("valid", "test") for batch in loader.evaluation_batches(part)]
    return [*loader.epoch_batches(0), *loader.epoch_batches(1, start=3), *evaluated]


def assert_same(batches, others):
    for batch, other in zip(batches, others, strict=True):
        if isinstance(batch, dict):
            assert batch.pop("names") == other.pop("names")
        torch.testing.assert_close(batch, other, rtol=0, atol=0)


def new_children(before):
    return set(psutil.Process().children()) - before


def test_a_worker_gives_the_batches_of_a_thread_survives_stop_signals_and_ends_with_its_loader():
    config, before = section("dict"), set(psutil.Process().children())

    def open_loader(config):
        return build_loader(load_dataset(config, 3), config, torch.device("cpu"), seed=3, rank=0, world_size=1)

    loader = open_loader(replace(config, workers=1))
    loader._pool.start()  # without waiting for the worker
    (worker,) = new_children(before)
    for _ in range(2):  # while it starts, and when it is ready
        for number in STOP_SIGNALS:
            worker.send_signal(number)
        assert_same(all_batches(loader), all_batches(open_loader(config)))
    del loader
    gc.collect()
    assert not new_children(before)


@pytest.mark.parametrize(("form", "workers"), [("pair", 2), ("regression", 1), ("reseeding", 1), ("unusual", 1)])
def test_the_number_of_workers_changes_no_batch_of_pairs(open_loader, form, workers):
    batches = all_batches(open_loader(section(form, workers=workers)))
    assert_same(batches, all_batches(open_loader(section(form))))
    own_draws = torch.cat([inputs[:, 3] for inputs, _ in batches])
    assert len(own_draws.unique()) == len(own_draws)


def test_a_worker_rounds_a_large_sum_as_a_rank_with_several_threads_does(open_loader):
    threads = torch.get_num_threads()
    torch.set_num_threads(3)
    try:
        assert_same(*(all_batches(open_loader(section("summing", workers=workers))) for workers in (0, 1)))
    finally:
        torch.set_num_threads(threads)


@pytest.mark.parametrize(
    ("fault", "error", "text"),
    [
        ("raises", RunError, r"sample 1 of 'train' cannot be read: KeyError: 'lost' \(lab\.py, line"),
        ("hangs", ReadTimeoutError, r"no sample for 3 s in a worker \(lab\.py, line \d+: time\.sleep"),
        ("exits", RunError, "a worker has ended with the exit code 3"),
        ("is killed", RunError, r"a worker was killed .* lower data\.workers"),
        ("lacks memory", RunError, r"shared memory .* lower data\.workers"),
    ],
    ids=["raises", "hangs", "exits", "is killed", "lacks memory"],
)
def test_a_failing_worker_gives_one_clear_error(open_loader, fault, error, text):
    before = set(psutil.Process().children())
    config = CustomData(
        name="lab:Points", options={"fault": fault, "rank": os.getpid()}, batch_size=48, validation=0.0, test=0.0,
        collate="lab:large", task="custom", workers=1,
    )  # fmt: skip
    loader = open_loader(config, deadline_s=3.0 if fault == "hangs" else 100.0)
    with pytest.raises(error, match=text):
        list(loader.epoch_batches(0))
    loader.close()
    assert not new_children(before)


def test_a_resumed_run_has_its_workers_before_its_first_step_and_leaves_none():
    before, counts = set(psutil.Process().children()), []

    class Counter:
        def on_train_start(self, context):
            counts.append(len(new_children(before)))

    keys = {"model": nn.Linear(5, 3), "optimizer": "sgd", "run_dir": "run", "progress": "none"}
    for epochs, workers in ((1, 0), (2, 1)):
        structlearn.train(data={"name": "lab:Points", "workers": workers}, epochs=epochs, callbacks=[Counter()], **keys)
    assert counts[1] == counts[0] + 1
    assert not new_children(before)


def test_samples_that_depend_on_the_ranks_process_are_noticed(open_loader):
    importlib.import_module("lab").SHIFT = 1
    with pytest.raises(RunError, match="gives a worker other samples of 'train'"):
        open_loader(section(workers=1)).first_batch()


class Stream(IterableDataset):
    def __iter__(self):
        return iter([(torch.rand(3), number % 2) for number in range(40)])


def test_workers_are_refused_where_they_cannot_serve():
    lab = importlib.import_module("lab")
    lab.stream = Stream
    for name, text in (("lab:stream", "returns a stream"), ("lab:arrays", "returns arrays")):
        with pytest.raises(ConfigError, match=f"data.workers: got 2, but {name} {text}"):
            load_dataset(CustomData(name=name, workers=2), 0)
    keys = {"model": nn.Linear(5, 3), "optimizer": "sgd", "progress": "none"}
    with pytest.raises(ConfigError, match=r"data\.workers: data is an object"):
        structlearn.train(data={"train": lab.Points(), "workers": 2}, run_dir="a", **keys)
    with pytest.raises(ConfigError, match=r"data\.workers: data\.collate is an object"):
        structlearn.train(data={"name": "lab:Points", "collate": lambda x: x, "workers": 2}, run_dir="b", **keys)


def resolve(**data):
    return validate_config(normalize_input({"data": data}))


def test_workers_are_no_part_of_the_identity():
    for data in ({"name": "lab:Points"}, {"name": "images", "root": "photos"}):
        assert resolve(**data, workers=4).data.workers == 4
        assert compute_run_id(resolve(**data, workers=4)) == compute_run_id(resolve(**data))


def test_a_function_with_a_parameter_workers_still_gets_it(write_module):
    write_module("import torch\ndef load(workers=1):\n    return torch.rand(20, workers), torch.arange(20) % 2")
    assert load_dataset(resolve(name="lab:load").data, 0).input_shape == (1,)
    assert load_dataset(resolve(name="lab:load", workers=4).data, 0).input_shape == (4,)
    both = resolve(name="lab:load", workers=2, options={"workers": 4}).data
    assert (both.workers, both.options) == (2, {"workers": 4})


def test_a_column_may_be_named_workers():
    columns = {"workers": torch.rand(40, 2), "labels": torch.arange(40) % 2}
    assert convert_argument("data", columns)["name"].value.keys() == columns.keys()
