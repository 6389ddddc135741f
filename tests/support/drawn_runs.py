"""Tiny trainings drawn from a seed, and pairs of them that differ in one key for speed.

Configurations name this module for their data, and read the files of `write_files` from the working directory.
As a program for ranks, it takes that folder, and cases such as `shard:0`.
"""

import copy
import os
import random
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import torch
from PIL import Image
from torch.utils.data import Dataset, IterableDataset

from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.shared_beginning import SHORTER_RUNS_VARIABLE, find_length_dependence
from structlearn.hpc.run import train_run
from structlearn.hpc.run_folder import RECORD_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.state.reselection import has_other_evaluations, read_record
from tests.support.identical import trained_state

BATCH = 12
HERE = "tests.support.drawn_runs"


def arrays():
    inputs = torch.randn(120, 6, generator=torch.Generator().manual_seed(0))
    return inputs, inputs[:, :3].argmax(1)


def partly_labelled():
    inputs = torch.randn(120, 6, generator=torch.Generator().manual_seed(0))
    labels = (inputs[:, :3] > 0).float()
    labels[::3, 1:] = -100
    return inputs, labels


class Noisy(Dataset):
    inputs, targets = arrays()

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        return self.inputs[index] + torch.randn(6) / 10, self.targets[index]


class Stream(IterableDataset):
    def __iter__(self):
        return zip(*arrays(), strict=True)


def write_files():
    generator = np.random.default_rng(0)
    Path("text.txt").write_text("the quick brown fox jumps over the lazy dog " * 12)
    generator.integers(16, size=500).astype("<u2").tofile("train.bin")
    rows = generator.normal(size=(120, 3))
    Path("table.csv").write_text("a,b,c,y\n" + "".join(f"{a},{b},{c},{5 * a * b + c}\n" for a, b, c in rows))
    for number, pixels in enumerate(generator.integers(256, size=(64, 10, 10, 3), dtype=np.uint8)):
        folder = Path("images", "ab"[number % 2])
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(folder / f"{number}.png")


MLP = {"name": "mlp", "widths": [12, 8], "norm": "none"}
LLAMA = {"name": "llama", "embedding": 8, "layers": 1, "heads": 2}
TEXT = {"name": "text", "root": "text.txt", "length": 4}
TOKENS = {"name": "tokens", "root": "train.bin", "dtype": "uint16", "length": 4, "vocab_size": 16}
IMAGES = {"name": "images", "root": "images", "size": 8}
IN_MEMORY = [
    ({"name": "digits", "train_size": 60}, MLP),
    ({"name": "digits", "train_size": 60, "augment": {"pad": 1, "flip": True}}, MLP),
    ({"name": "digits", "train_size": 60, "contrast_norm": True, "zca": True}, MLP),
    ({"name": "tabular", "root": "table.csv", "task": "regression"}, MLP),
    ({"name": f"{HERE}:partly_labelled", "task": "multilabel"}, MLP),
    (TEXT, {"name": "lstm", "embedding": 4, "hidden": 6, "dropout": 0.0}),
    (TEXT, LLAMA | {"name": "gpt"}),
    (TOKENS, LLAMA),
]
READ_BY_THREADS = [
    ({"name": f"{HERE}:Noisy"}, MLP),
    ({"name": f"{HERE}:Stream"}, MLP),
    (IMAGES | {"augment": {"erase": 0.5, "jitter": 0.2}}, MLP),
    (IMAGES | {"augment": {"mixup": 0.5, "cutmix": 1.0}}, MLP),
]
OPTIMIZERS = [
    *[{"name": "auto"}] * 4,
    *[{"name": "sgd", "lr": 0.1, "clip_norm": 1.0}] * 2,
    *[{"name": "adamw", "lr": 0.03, "eps": 1e-4}] * 2,  # a smaller eps turns a gradient's rounding error into a step
    {"name": "rmsprop", "lr": 0.01, "eps": 1e-4},
    {"name": "schedule_free", "lr": 0.03, "eps": 1e-4},
    {"name": "prodigy", "d0": 0.01, "eps": 1e-4},
    {"name": "alrao", "lr_max": 1.0, "heads": 3},
    {"name": "alrao-adam", "heads": 3, "eps": 1e-4, "per": "sample"},
]
RANDOM_REGULARIZERS = [
    "dropout", "dropconnect", "targeted_dropout", "input_noise", "label_noise", "weight_noise", "variational", "reve",
]  # fmt: skip
PRUNERS = [
    {"pruning": {"name": "budget", "parameters": 0.7}},
    {"pruning": {"name": "budget", "flops": 0.7, "distill": True}},
    {"pruning": {"name": "norm", "target": {"parameters": 0.7}}},
    {"pruning": {"name": "scalp", "batch_norm": False, "target": {"parameters": 0.7}}},
    {"pruning": {"name": "scala", "batch_norm": False}},
    {"pruning": {"name": "shrinknets", "strength": 0.1}},
    {"pruning": {"name": "norm", "threshold": 0.55, "absorb": True}},
    *({"sparsity": {"name": name, "share": 0.5}} for name in ("snip", "magnitude")),
    {"sparsity": {"name": "ticket", "share": 0.5, "rounds": 1}},
]


def draw_run(draw, kinds, *, splits_batch):
    """Return a run's keys without a length. With `splits_batch`, it has nothing that sees the single batches."""
    data, model = draw.choice(kinds)
    keys = {
        "seed": draw.randrange(100),
        "data": data | {"batch_size": BATCH},
        "model": model,
        "optimizer": draw.choice(OPTIMIZERS),
        "answer": draw.choice(["best", "last"]),
        "monitor": draw.choice([None, "valid_loss"]),
        "evaluation": {"samples": 24},
        "record": {"every_steps": draw.choice([1, 2])},
        "compute": {"device": "cpu", "threads": 1},
    }
    regularizers = ["label_smoothing"] + ["shade", *RANDOM_REGULARIZERS] * (not splits_batch)
    chances = [
        (0.4, {"regularizers": [{"name": draw.choice(regularizers)}]}),
        (0.2, {"penalties": [{"name": draw.choice(["l1", "l2", "group_lasso"]), "strength": 0.001}]}),
        (0.35, draw.choice(PRUNERS)),
        (0.3, {"ema": {"decay": 0.8}} if draw.random() < 0.6 else {"swa": {"start": 0.5}}),
        (0.15, {"early_stopping": {"patience": draw.randint(1, 2)}}),
        (0.4, {"schedule": {"name": draw.choice(["wsd", "wsd", "cosine"]), "warmup_steps": 2}}),
        (0.3 * (model is MLP and not splits_batch), {"model": MLP | {"norm": "batch"}}),
    ]
    for chance, more in chances:
        keys |= more if draw.random() < chance else {}
    return copy.deepcopy(keys)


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


def with_values(keys, values):
    keys = copy.deepcopy(keys)
    for dotted, value in values.items():
        section, _, key = dotted.rpartition(".")
        (keys.setdefault(section, {}) if section else keys)[key] = value
    return keys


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
