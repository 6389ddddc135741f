"""Compare runs with and without `balance` on three ranks. The arguments are a folder and the names of the cases.

The ranks are timed by a clock that only the forward passes move, so every decision is known beforehand.
"""

import sys
import traceback
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn
from torch.utils.data import Dataset, IterableDataset

from structlearn.hpc.balance import slow_ranks, step_shares, work_clock
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.run import _start_engine
from structlearn.hpc.run_warnings import read_warnings_and_notes
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.task import gradient_accumulation

CLOCK = SimpleNamespace(now=0.0, perf_counter=lambda: CLOCK.now)
BASE = {
    "steps": 24,
    "accumulate": 3,
    "data": {"name": "__main__:table", "batch_size": 2},
    "model": {"name": "mlp", "widths": [8], "norm": "none"},
    "optimizer": {"name": "sgd", "lr": 0.01},
    "evaluation": {"every_steps": 12},
    "record": {"every_steps": 1},
    "compute": {"device": "cpu"},
}


def table():
    inputs = torch.randn(200, 5, generator=torch.Generator().manual_seed(0))
    return inputs, inputs[:, :3].argmax(1)


class Noisy(Dataset):
    inputs, targets = table()

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        return self.inputs[index] + torch.randn(5), self.targets[index]


class Stream(IterableDataset):
    def __iter__(self):
        return zip(*table(), strict=True)


def swapping(step, rank):
    """Rank 2 is slow until step 8, and rank 0 even slower from then on."""
    return ([1, 1, 4] if step <= 8 else [5, 1, 1])[rank]


def run(folder, comm, values, pace=swapping, stop_at=None, **exchange):
    """Train, and return the engine. ``pace`` gives a batch's seconds for a step and a rank."""
    config = resolve_config(BASE | values | {"run_dir": str(folder), "exchange": {"name": "sync", **exchange}})
    stop = SimpleNamespace(requested=False)
    folder.mkdir(parents=True, exist_ok=True)
    engine, display = _start_engine(config, comm, stop, "none", as_json=False)
    batch_loss = engine.components.task.batch_loss

    def timed(*arguments):
        step = engine.state.local_steps + 1
        CLOCK.now += pace(step, comm.rank)
        stop.requested |= step == stop_at
        return batch_loss(*arguments)

    engine.components.task.batch_loss = timed
    assert engine.run(display) == ("stopped" if stop_at else "done")
    display.close()
    comm.barrier("end of a run")
    return engine


def history(engine):
    columns, found = engine.state.record["shares"].columns, {}
    for step, batches in zip(columns["step"], columns["batches"], strict=True):
        found.setdefault(step, []).append(batches)
    return found


def assert_same(plain, balanced, tolerance=1e-5):
    weights = [dict(engine.components.model.named_parameters()) for engine in (plain, balanced)]
    torch.testing.assert_close(*weights, rtol=0, atol=tolerance)
    for group, column in (("steps", "loss"), ("epochs", "train_loss"), ("epochs", "valid_loss")):
        losses = [engine.state.record[group].columns[column] for engine in (plain, balanced)]
        np.testing.assert_allclose(*losses, rtol=10 * tolerance)


def equals_plain_sync(values, folder, comm, tolerance=1e-5, **exchange):
    plain = run(folder / "plain", comm, values, **exchange)
    balanced = run(folder / "balanced", comm, values, balance=True, **exchange)
    assert list(history(balanced).values()) == [[3, 3, 3], [4, 4, 1], [1, 4, 4]], history(balanced)
    assert_same(plain, balanced, tolerance)


def resumes(values, folder, comm):
    stopped = run(folder / "balanced", comm, values, stop_at=5, balance=True)
    assert stopped.state.local_steps == 13
    resumed = run(folder / "balanced", comm, values | {"steps": 27}, balance=True)
    assert list(history(resumed).values()) == [[3, 3, 3], [4, 4, 1], [1, 4, 4]], history(resumed)
    assert_same(run(folder / "plain", comm, values | {"steps": 27}), resumed)


def images(folder, comm):
    if comm.rank == 0:
        for number, pixels in enumerate(np.random.default_rng(0).integers(0, 256, (80, 12, 12, 3), dtype=np.uint8)):
            (folder / "images" / "ab"[number % 2]).mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels).save(folder / "images" / "ab"[number % 2] / f"{number}.png")
    comm.barrier("write the images")
    data = {"name": "images", "root": str(folder / "images"), "size": 8, "batch_size": 2, "augment": {"mixup": 0.5}}
    equals_plain_sync({"data": data}, folder, comm)


def declared(folder, comm):
    """The first step is unequal too, from which `auto` takes its rate."""
    values = {"optimizer": {"name": "auto"}}
    balanced = run(folder / "balanced", comm, values, balance=[0.66, 0.33, 0.01])
    assert history(balanced) == {1: [5, 3, 1]}
    assert_same(run(folder / "plain", comm, values), balanced, 1e-3)


def fewer_ranks(folder, comm):
    run(folder, comm, {}, stop_at=5, balance=True)
    if comm.rank < 2:
        resumed = run(folder, comm.subgroup([0, 1]), {}, balance=True)
        assert history(resumed) == {1: [3, 3, 3], 9: [4, 4, 1], 14: [3, 3], 22: [1, 5]}, history(resumed)


def waits_and_compilation(folder, comm):
    """Neither makes a rank look slow."""
    add_up = gradient_accumulation.sum_over_ranks_

    def waiting(*arguments):
        CLOCK.now += 50 * comm.rank
        add_up(*arguments)

    with patch.object(gradient_accumulation, "sum_over_ranks_", waiting):
        engine = run(folder, comm, WEIGHTED, lambda step, rank: 1 + 100 * rank * (step in {1, 2, 5}), balance=True)
    assert history(engine) == {1: [3, 3, 3]}


def statistics(folder, comm):
    """Under constant weights, the noise is the variance of the samples' gradients, and BatchNorm's mean the data's."""
    values = {"steps": 300, "evaluation": {}, "record": {"noise_every": 1}, "optimizer": {"name": "sgd", "lr": 1e-12}}
    noise, means = [], []
    for name, balance in (("plain", False), ("balanced", [7, 1, 1])):
        engine = run(folder / name, comm, values | {"model": {"name": "__main__:Watched"}}, balance=balance)
        noise.append(np.mean(engine.state.record["noise"].columns["variance"]))
        with engine.components.exchange.consensus():
            means.append(engine.components.model.norm.running_mean.clone())
    np.testing.assert_allclose(*noise, rtol=0.15)
    torch.testing.assert_close(*means)


class Watched(nn.Linear):
    def __init__(self, synchronized=False):
        super().__init__(5, 3)
        self.norm = (nn.SyncBatchNorm if synchronized else nn.BatchNorm1d)(5, momentum=None, affine=False)

    def forward(self, inputs):
        self.norm(inputs)
        return super().forward(inputs)


def synchronized_batch_norm(folder, comm):
    started = SimpleNamespace(is_available=lambda: True, is_initialized=lambda: True)
    with (
        patch("structlearn.hpc.balance.balanced_shares.distributed", started),
        pytest.raises(ConfigError, match="Sync"),
    ):
        run(folder, comm, {"model": {"name": "__main__:Watched", "synchronized": True}}, balance=True)


def warns(folder, comm):
    def warnings(name, pace, cores=3):
        with patch.object(slow_ranks, "usable_cores", lambda: [*range(cores)]), patch.object(step_shares, "WINDOW", 5):
            run(folder / name, comm, {"accumulate": 1}, pace)
        return [text for text in read_warnings_and_notes(folder / name)[0] if "balance" in text]

    (text,) = warnings("slow", lambda step, rank: [1, 2 + step / 20, 1][rank])
    assert "rank 1" in text
    assert "accumulate: 2" in text
    assert not warnings("tiny", lambda _, rank: [1, 4, 1][rank] / 1000)
    assert not warnings("crowded", lambda _, rank: [1, 2, 1][rank], cores=2)
    assert not warnings("briefly", lambda step, rank: [1, 4 if step < 9 else 1, 1][rank])


WEIGHTED = {"loss": {"name": "torch.nn:CrossEntropyLoss", "weight": [1, 0.1, 8]}}
STREAM = {"data": {"name": "__main__:Stream", "batch_size": 2}}
CONSTANT = {"schedule": {"name": "constant"}}
SETTINGS = {
    "weighted": WEIGHTED,
    "summed": {"loss": {"name": "torch.nn:CrossEntropyLoss", "reduction": "sum"}},
    "augmented": {"data": {"name": "digits", "batch_size": 2, "train_size": 100, "augment": {"pad": 1, "flip": True}}},
    "host": {"data": BASE["data"] | {"placement": "host"}},
    "dataset": {"data": {"name": "__main__:Noisy", "batch_size": 2}},
    "stream": STREAM,
    "ticket": STREAM | {"steps": 12, "sparsity": {"name": "ticket", "rounds": 1}},
    "alrao": {"optimizer": {"name": "alrao", "lr_max": 0.1}},
    "budget": {"pruning": {"name": "budget", "parameters": 0.6, "distill": True}, "ema": {}},
    "closure": {"optimizer": {"name": "torch.optim:LBFGS", "closure": True, "lr": 0.01, "max_iter": 2}},
}
CASES = {
    **{name: partial(equals_plain_sync, values) for name, values in SETTINGS.items()},
    "closure": partial(equals_plain_sync, SETTINGS["closure"], tolerance=1e-3),
    "float16": partial(equals_plain_sync, {"compute": {"device": "cpu", "precision": "float16"}}, tolerance=1e-3),
    "powersgd": partial(equals_plain_sync, {}, compress="powersgd", rank=1),
    "resume": partial(resumes, CONSTANT),
    "resumed_stream": partial(resumes, CONSTANT | STREAM),
    **{
        case.__name__: case
        for case in (images, declared, fewer_ranks, waits_and_compilation, statistics, synchronized_batch_norm, warns)
    },
}

if __name__ == "__main__":
    work_clock.time = slow_ranks.time = CLOCK
    world, failed = connect_ranks(60.0), False
    for name in sys.argv[2:]:
        try:
            CASES[name](Path(sys.argv[1]) / name, world)
        except Exception:  # noqa: BLE001 - the other cases are still tried
            print(f"{name}: {traceback.format_exc(-3)}", end="", file=sys.stderr, flush=True)
            failed = True
        world.barrier("end of a case")
    sys.exit(int(failed))
