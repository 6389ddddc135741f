"""The record has a value or a reason for every key that a file may leave open, and the sizes of the splits."""

import inspect
import json
from dataclasses import fields, is_dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import get_args

import h5py
import numpy as np
import pytest
import torch
from PIL import Image

from structlearn.arguments.used_values import IfNull
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.dotted_keys import iter_sections
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.named_unions import field_types
from structlearn.hpc.methods.used_values.of_model import model_choices
from structlearn.hpc.methods.used_values.of_ranks import rank_choices
from structlearn.hpc.run import train_run
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.models import build

TINY = {
    "epochs": 1,
    "data": {"name": "digits", "train_size": 64},
    "model": {"name": "mlp", "widths": [8]},
    "optimizer": {"name": "sgd"},
}
BUDGET = {"name": "budget", "flops": 0.6}
GROUPS = [{"match": "head.*"}, {"match": "*.bias", "name": "adam"}]
CASES = {
    "defaults": (
        {"optimizer": {"name": "auto"}, "schedule": {"name": "constant"}, "sparsity": {"name": "magnitude"}},
        {"model.norm": "none", "loss": "cross-entropy", "monitor": "valid_accuracy", "optimizer.weight_decay": 0.1}
        | {"optimizer.pretrained": False, "sparsity.rescale": True, "evaluation.batch_size": 256}
        | {"record.noise_every": 500},
    ),
    "class": (
        {"optimizer": {"name": "torch.optim:AdamW", "groups": GROUPS}, "schedule": {"name": "cosine"}}
        | {"pruning": BUDGET | {"until_step": None}, "penalties": [{"name": "l2"}, {"name": "l1"}]},
        {"optimizer.lr": 0.001, "optimizer.weight_decay": 0.01, "optimizer.groups.0.name": "torch.optim:AdamW"}
        | {"optimizer.groups.0.weight_decay": 0.01, "optimizer.groups.1.weight_decay": 0.0}
        | {"pruning.distill": False, "penalties.1.strength": 0.1 / 64},
    ),
    "alrao": (
        {"optimizer": {"name": "alrao", "heads": 2}, "schedule": {"name": "step", "milestones": [1]}, "steps": 2}
        | {"monitor": "valid_loss", "penalties": [{"name": "group_lasso"}], "epochs": None},
        {"optimizer.head": "head", "schedule.interval": "step", "monitor.mode": "min"},
    ),
    "norm": (
        {"pruning": {"name": "norm", "penalty": "sparse_group_lasso", "strength": None, "fine_tuning": False}}
        | {"regularizers": [{"name": "label_noise"}], "metrics": ["f1"]},
        {"pruning.proximal": True, "pruning.mix": 0.5, "pruning.strength": 1 / 64, "pruning.min_lr": 1e-7}
        | {"regularizers.0.rate": 0.1, "metrics.0.average": "macro"},
    ),
    "bn_lasso": (
        {"pruning": {"name": "bn_lasso"}, "model": TINY["model"] | {"batch_norm": True}, "optimizer": {"name": "adam"}},
        {"pruning.proximal": False, "model.norm": "batch"},
    ),
    "variational": ({"regularizers": [{"name": "variational", "samples": 1}]}, {"regularizers.0.strength": 0.1 / 64}),
    "dropout": (
        {"regularizers": [{"name": "dropout"}, {"name": "dropconnect"}], "schedule": {"name": "cosine"}, "epochs": 2},
        {"regularizers.0.rate": 0.5, "regularizers.1.rate": 0.5, "schedule.interval": "epoch"},
    ),
    "ticket": (
        {"sparsity": {"name": "ticket", "rounds": 1}},
        {"sparsity.rate": 0.2, "sparsity.share": 0.2},
    ),
    "ticket by share": ({"sparsity": {"name": "ticket", "share": 0.1}}, {"sparsity.rounds": 1}),
    "table": (
        {"data": {"name": "tabular", "root": "table.csv", "task": "regression", "batch_size": 8}},
        {"data.target": "y", "data.header": True, "data.decimal": ",", "data.day_first": True}
        | {"loss": "mean squared error", "monitor": "valid_loss"},
    ),
    "tokens": (
        {"data": {"name": "tokens", "root": "ids.bin", "length": 4, "batch_size": 64}}
        | {"model": {"name": "gpt", "embedding": 4, "heads": 1, "layers": 1}},
        {"data.dtype": "uint16", "data.vocab_size": 7, "model.hidden": 16, "model.norm": "layer"},
    ),
    "images": (
        {"data": {"name": "images", "root": "images.csv", "size": 8, "batch_size": 4}},
        {"data.columns.path": "file", "data.columns.label": "kind", "data.test": 0.2, "data.train_crop_size": 8}
        | {"data.placement": "host"},
    ),
    "custom": (
        {"data": {"name": f"{__name__}:arrays", "batch_size": 8}},
        {"data.task": "classification", "data.move_channels": False},
    ),
}
MODELS = {
    "cnn": ({"model.kernels": [5, 5, 5]}, (1, 8, 8)),
    "alexnet": ({"model.stem": "cifar", "model.hidden": (1000,)}, (1, 8, 8)),
    "vgg11": ({"model.stem": "imagenet", "model.hidden": (4096, 4096), "model.norm": "batch"}, (3, 96, 96)),
    "resnet18": ({"model.stem": "cifar", "model.norm": "batch"}, (3, 32, 32)),
    "vit": ({"model.patch": 4, "model.hidden": 256}, (3, 32, 32)),
    "llama": ({"model.hidden": 176, "model.kv_heads": 4, "model.init_std": 0.02}, (6,)),
}


def arrays():
    return np.random.default_rng(0).normal(size=(40, 3, 2)).astype(np.float32), np.arange(40) % 2


class NumpyRate(torch.optim.SGD):
    def __init__(self, params) -> None:
        super().__init__(params, lr=0.01)
        self.defaults["lr"] = np.float32(0.01)


def write_data(folder: Path) -> None:
    rows = [f"{row % 28 + 1}/1/2024;{row},5;{row * 2},25" for row in range(40)]
    (folder / "table.csv").write_text("\n".join(["day;x;y", *rows]))
    (np.arange(400) % 7).astype(np.uint16).tofile(folder / "ids.bin")
    for number in range(20):
        Image.new("RGB", (8, 8), (number * 10, 0, 0)).save(folder / f"{number}.png")
    (folder / "images.csv").write_text("\n".join(["file,kind", *(f"{n}.png,{'ab'[n % 2]}" for n in range(20))]))


def train(folder: Path, **sections) -> SimpleNamespace:
    given = {key: value for key, value in (TINY | sections).items() if value is not None}
    config, threads = resolve_config(given | {"run_dir": str(folder)}), torch.get_num_threads()
    assert train_run(config, SingleProcess(), StopRequest(), progress="none") == 0
    torch.set_num_threads(threads)
    with h5py.File(folder / "record.h5") as file:
        used, splits = (json.loads(file.attrs[name]) for name in ("used_values", "split_sizes"))
    return SimpleNamespace(config=config, used=used, splits=splits)


@pytest.fixture(scope="module")
def runs(tmp_path_factory) -> dict[str, SimpleNamespace]:
    folder = tmp_path_factory.mktemp("used")
    write_data(folder)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        return {name: train(folder / name, **sections) for name, (sections, _) in CASES.items()}


def open_keys(kind) -> set[tuple[type, str]]:
    """Return the keys of a section that default to null or `auto`, each with the class that declares it."""
    defaults = {field.name: field.default for field in fields(kind)}
    names = [name for name, default in defaults.items() if default is None or (default == "auto" and name != "name")]
    return {(next(base for base in kind.__mro__ if name in inspect.get_annotations(base)), name) for name in names}


def all_sections(hint=Config) -> set[type]:
    """Return the classes of all sections within a type, also those in lists."""
    if isinstance(hint, type) and is_dataclass(hint):
        return {hint}.union(*map(all_sections, field_types(hint).values()))
    return set().union(*map(all_sections, get_args(hint)))


def config_of_model(name: str) -> Config:
    return resolve_config({"model": {"name": name}, "data": {"name": "cifar10"}, "optimizer": {"name": "sgd"}})


def recorded_keys(config: Config, used) -> set[tuple[type, str]]:
    return {
        (owner, name)
        for found in iter_sections(config)
        for owner, name in open_keys(type(found.section))
        if getattr(found.section, name) in (None, "auto") and used.get(found.prefix + name)
    }


def test_every_key_that_defaults_to_null_has_a_value_or_a_reason(runs) -> None:
    sections = all_sections()
    assert {"ParamGroup", "ClassMetric", "WandbLogger", "SizeTarget", "l2_penalty"} <= {s.__name__ for s in sections}
    wanted = set().union(*map(open_keys, sections))
    # A declaration reaches every record, as the next test shows.
    declared = {
        (owner, name)
        for section in sections
        for owner, name in open_keys(section)
        if any(isinstance(item, IfNull) for item in section.__pydantic_fields__[name].metadata)
    }
    found = set().union(*(recorded_keys(run.config, run.used) for run in runs.values()))
    for name, (_, shape) in MODELS.items():
        config = config_of_model(name)
        found |= recorded_keys(config, model_choices(config.model, shape, []))
    assert sorted(f"{owner.__name__}.{name}" for owner, name in wanted - declared - found) == []


@pytest.mark.parametrize("case", CASES)
def test_a_record_has_the_values_that_its_run_has_used(runs, case) -> None:
    run, expected = runs[case], CASES[case][1]
    assert {key: run.used[key].get("value") for key in expected} == pytest.approx(expected)
    for found in iter_sections(run.config):
        nulls = [field.name for field in fields(found.section) if getattr(found.section, field.name) is None]
        assert [name for name in nulls if not run.used.get(found.prefix + name)] == []


@pytest.mark.parametrize("name", MODELS)
def test_the_recorded_choices_build_the_same_model(name) -> None:
    expected, shape = MODELS[name]
    entries = model_choices(config_of_model(name).model, shape, [])
    values = {key: entry["value"] for key, entry in entries.items() if "value" in entry}
    assert expected.items() <= values.items()
    options = {key.removeprefix("model."): value for key, value in values.items() if key != "model.init_std"}
    with torch.device("meta"):
        assert str(build(name, shape, 10, **options)) == str(build(name, shape, 10))


def test_only_what_is_off_by_default_counts_as_off(tmp_path) -> None:
    write_data(tmp_path)
    data = {"name": "tabular", "root": str(tmp_path / "table.csv"), "task": "regression", "batch_size": 8}
    sparsity = {"name": "random", "share": 0.1, "remove_units": False}
    used = train(tmp_path / "run", data=data | {"standardize_targets": False}, sparsity=sparsity).used
    assert used["model.dropout"] == used["ema"] == {"reason": "off"}
    assert not used.keys() & {"data.standardize_targets", "sparsity.remove_units", "optimizer.weight_decay"}


def test_a_group_has_the_name_and_the_decay_that_it_was_built_with(tmp_path) -> None:
    groups = [{"match": "head.bias", "weight_decay": 0.2}, {"match": "*bias"}, {"match": "head.*"}]
    used = train(tmp_path, optimizer={"name": "adamw", "weight_decay": 0.05, "decay": "weights", "groups": groups}).used
    assert used["optimizer.groups.1.name"] == {"value": "adamw"}
    assert "reason" in used["optimizer.groups.0.weight_decay"]
    assert [used[f"optimizer.groups.{number}.weight_decay"] for number in (1, 2)] == [{"value": 0}, {"value": 0.05}]


def test_a_numpy_rate_is_recorded_as_a_number(tmp_path) -> None:
    assert train(tmp_path, optimizer={"name": f"{__name__}:NumpyRate"}).used["optimizer.lr"] == {"value": 0.01}


def test_the_teacher_and_the_schedule_outlast_a_resume_without_the_weights(tmp_path) -> None:
    train(tmp_path / "dense")
    sections = {"model": TINY["model"] | {"weights": str(tmp_path / "dense")}, "pruning": BUDGET}
    first = train(tmp_path / "small", epochs=3, **sections).used
    assert first["pruning.distill"]["value"] is True
    (tmp_path / "dense").rename(tmp_path / "gone")
    assert train(tmp_path / "small", epochs=9, **sections).used == first


def test_a_changed_choice_keeps_the_earlier_one_and_a_finished_run_keeps_all(tmp_path, monkeypatch) -> None:
    def with_threads(threads: int, epochs: int):
        monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
        monkeypatch.setattr(torch, "set_num_threads", lambda _: None)
        return train(tmp_path, epochs=epochs).used["compute.threads"]

    assert with_threads(3, epochs=1) == {"value": 3}
    assert with_threads(5, epochs=1) == {"value": 3}
    assert with_threads(5, epochs=2) == {"value": 5, "earlier": [3]}


@pytest.mark.parametrize(
    ("exchange", "key", "value"),
    [
        ({"name": "easgd", "tau": 2}, "alpha", 0.3),
        ({"name": "easgd", "tau": 2, "master": "own"}, "alpha", 0.45),
        ({"name": "sync"}, "bucket_mb", 2),
        ({"name": "persyn", "tau": 2, "compress": "int8", "outer_lr": 0.7}, "delay", 1),
    ],
)
def test_an_exchange_records_what_follows_from_the_ranks(exchange, key, value) -> None:
    comm = SingleProcess()
    comm.size = 3
    entries = rank_choices(resolve_config(TINY | {"exchange": exchange}), comm, torch.device("cpu"))
    assert entries[f"exchange.{key}"] == {"value": pytest.approx(value)}


def test_the_splits_have_their_sizes_and_the_scored_ones(runs, tmp_path) -> None:
    assert runs["table"].splits == {"train": 29, "valid": 3, "test": 8}
    limited = train(tmp_path, evaluation={"samples": 200}).splits
    assert limited == {"train": 64, "valid": 144, "test": 359, "test_scored": 200}
    assert "reason" in runs["tokens"].used["data.validation"]
