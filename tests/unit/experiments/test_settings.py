"""An experiment's files still run what its stored results were made with, whatever has become of the defaults."""

import ast
import json
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import h5py
import pytest
import yaml

from experiments._shared.sweep import named_combinations
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.loading import config_from_stored, config_to_dict, load_config

ROOT = Path(__file__).parents[3]

TRAINING = ("answer", "epochs", "exchange", "optimizer", "penalties", "pruning", "regularizers", "schedule")


def training_settings(config):
    values = flatten_keys(config_to_dict(config))
    if "exchange.bucket_mb" in values:  # the default follows the backend, and these experiments use MPI
        values["exchange.bucket_mb"] = config.exchange.bucket_bytes / 2**20
    return {key: value for key, value in values.items() if key.split(".")[0] in TRAINING}


@pytest.mark.parametrize(
    "file",
    [
        "experiments/reproductions/blot/exchange_learning/small.yaml",
        "experiments/methods/imagenette/small.yaml",
        "experiments/methods/imagenette/half.yaml",
        "tests/stress/scalp_ranks/small.yaml",
    ],
)
def test_a_file_gives_the_training_settings_of_its_records(file, tmp_path):
    path, base = ROOT / file, tmp_path / "base.yaml"
    values = yaml_io.load_yaml(path)
    base.write_text(yaml_io.dump_yaml({key: values[key] for key in values if key not in {"sweep", "resources"}}))
    for name, chosen in named_combinations(path).items():
        overrides = {key: value for key, value in chosen.items() if key != "resources.ranks"}
        today = load_config(base, [word for key in overrides for word in (f"--{key}", json.dumps(overrides[key]))])
        with h5py.File(path.parent / "results" / name / "record.h5") as record:
            stored = config_from_stored(yaml.safe_load(record.attrs["config"]))
        assert training_settings(today) == training_settings(stored), name


def test_what_the_scripts_import_from_the_package_exists():
    missing = [
        f"{script.relative_to(ROOT)}: {node.module}.{each.name}"
        for folder in ("experiments", "benchmarks", "tests/stress")
        for script in (ROOT / folder).rglob("*.py")
        for node in ast.walk(ast.parse(script.read_text()))
        if isinstance(node, ast.ImportFrom) and node.module.startswith("structlearn")
        for each in node.names
        if not hasattr(module := import_module(node.module), each.name)
        and not (hasattr(module, "__path__") and find_spec(f"{node.module}.{each.name}"))
    ]
    assert missing == []
