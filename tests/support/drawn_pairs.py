"""Pairs of drawn trainings that differ in one key for speed, and the check that their results agree.

As a program for ranks, it takes the folder with the files of `write_files`, and cases such as `shard:0`.
"""

import os
import random
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np

from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.shared_beginning import SHORTER_RUNS_VARIABLE, find_length_dependence
from structlearn.hpc.files.record_reader import read_record
from structlearn.hpc.run import train_run
from structlearn.hpc.run_folder import RECORD_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.state.reselection import has_other_evaluations
from tests.support.drawn_runs import BATCH, IN_MEMORY, READ_BY_THREADS, draw_run, with_values
from tests.support.identical import trained_state

EXACT = {
    "placement": [({"data.placement": "device"}, {"data.placement": "host"})],
    "readers": [({"data.threads": 1}, {"data.threads": 3}), ({"data.prefetch": 1}, {"data.prefetch": 5})],
    "checkpoints": [
        ({"checkpoint.every_epochs": 100}, {"checkpoint.every_steps": steps, "checkpoint.keep": 3}) for steps in (3, 5)
    ],
    "sharing": [({}, {})],
}
"""For each key, pairs of values that must give the same bits."""
THIRDS = {"data.batch_size": BATCH // 3, "accumulate": 3}
ROUNDING = {
    "threads": [({}, {"compute.threads": 2})],
    "compile": [({}, {"compute.compile": True})],
    "accumulate": [({}, {"data.batch_size": BATCH // parts, "accumulate": parts}) for parts in (2, 3, BATCH)],
    "shard": [({}, {"compute.shard": 2})],
    "balance": [(THIRDS, THIRDS | {"exchange.balance": shares}) for shares in ([2, 1], [1, 5])],
}
"""Those that may round differently."""
TOLERANCE = 1e-4
SPENT = ("seconds", "network_bytes")
"""The ends of the columns that such a key is meant to change."""
EXCHANGES = [
    *[{"name": "sync"}] * 2,
    {"name": "sync", "compress": "powersgd"},
    {"name": "local_sgd"},
    {"name": "local_sgd", "tau": 3},
]


def draw_pair(key, draw, ranks):
    """Return the keys of two runs that differ in a key."""
    kinds = {"placement": IN_MEMORY, "readers": READ_BY_THREADS}.get(key, IN_MEMORY + READ_BY_THREADS)
    keys = draw_run(draw, kinds, splits_batch=key in {"accumulate", "balance"})
    keys = with_values(keys, {"steps": 12, "evaluation.every_steps": 4})
    if ranks > 1:
        keys["exchange"] = draw.choice(EXCHANGES if key in EXACT else EXCHANGES[:1])
    return [with_values(keys, values) for values in draw.choice((EXACT | ROUNDING)[key])]


def train(keys, folder, comm, shorter_runs=None):
    """Train a run as a sweep's job would. Collective."""
    folder.mkdir(exist_ok=True)
    with mock.patch.dict(os.environ, {} if shorter_runs is None else {SHORTER_RUNS_VARIABLE: shorter_runs}):
        config = resolve_config(keys | {"run_dir": str(folder)})
        assert train_run(config, comm, SimpleNamespace(requested=False), progress="none") == 0
    comm.barrier("write the record")


def train_after_shorter_run(keys, folder, comm, draw):
    """Return whether the run has taken over a shorter one's beginning, which may have other evaluations."""
    if any(find_length_dependence(resolve_config(keys))):
        return False
    intervals = [4] if keys["answer"] == "best" else [4, 3, 5]
    shorter = with_values(keys, {"steps": draw.randint(5, 8), "evaluation.every_steps": draw.choice(intervals)})
    train(shorter, folder.with_suffix(".shorter"), comm, "")
    train(keys, folder, comm, f"{folder.name}.shorter")
    return "shared_beginning" in read_record(folder / RECORD_FILE).attributes


def train_pair(key, seed, root, comm):
    """Train the seed's first pair whose methods go together. Return its second keys and its folders. Collective."""
    draw = random.Random(f"{key} {seed}")
    for number in range(50):
        plain, changed = draw_pair(key, draw, comm.size)
        folders = [root / f"{key}-{seed}-{number}-{side}" for side in "ab"]
        with suppress(ConfigError):
            if key != "sharing":
                train(changed, folders[1], comm)
            elif not train_after_shorter_run(changed, folders[1], comm, draw):
                continue
            break
    else:
        raise AssertionError("all pairs were refused")
    train(plain, folders[0], comm)
    return changed, folders


def read_numbers(run_dir, *, with_curves):
    """Return the selected epoch's row, and the columns by epoch and by step, without what was spent."""
    record = read_record(run_dir / RECORD_FILE)
    epochs = {name: values for name, values in record.groups["epochs"].items() if not name.endswith(SPENT)}
    row = record.attributes["answer_epoch"] - 1
    numbers = {f"result's {name}": values[row] for name, values in epochs.items() if name != "epoch"}
    if with_curves:
        numbers |= epochs | {f"{name} by step": values for name, values in record.groups["steps"].items()}
    return numbers


def check_pair(key, seed, root, comm):
    """Train a seed's pair, and assert that its results agree. Collective."""
    keys, folders = train_pair(key, seed, root, comm)
    with_curves = not has_other_evaluations(folders[1])
    expected, found = (read_numbers(folder, with_curves=with_curves) for folder in folders)
    assert found.keys() == expected.keys(), keys
    tolerance = 0 if key in EXACT else TOLERANCE
    for name, values in expected.items():
        np.testing.assert_allclose(found[name], values, tolerance, tolerance / 100, err_msg=f"{name} of {keys}")
    if key in EXACT:
        assert trained_state(folders[1]) == trained_state(folders[0]), keys


if __name__ == "__main__":
    from structlearn.hpc.comm.connect import connect_ranks

    os.chdir(sys.argv[1])
    world = connect_ranks(120.0)
    for case in sys.argv[2:]:
        name, _, number = case.partition(":")
        check_pair(name, int(number), Path.cwd(), world)
