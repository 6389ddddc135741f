"""The import rules of .importlinter hold, and each of them breaks when it is broken."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from configparser import ConfigParser
from itertools import permutations
from pathlib import Path
from select import select
from typing import Any

import pytest

pytest.importorskip("importlinter", reason="import-linter is not installed")

ROOT = Path(__file__).parent.parent.parent
PACKAGES = ("structlearn", "hpc", "jobs", "analysis")

# What to add to which file, under the name of the contract that must notice.
PLANTED = {
    "One way: jobs -> hpc -> the methods": [
        ("hpc/comm/connect.py", "import structlearn.jobs.ranks.mpi_launch"),
        ("structlearn/models/mlp.py", "import structlearn.hpc.runtime.errors"),
        ("structlearn/utils.py", ""),
    ],
    "analysis reads files only: it runs without torch or MPI": [
        ("analysis/style.py", "import torch"),
        ("analysis/style.py", "import structlearn.hpc.config.loading"),
    ],
    "the report builds on the comparison of paper, and paper on nothing of the report": [
        ("analysis/paper/notes.py", "import structlearn.analysis.html_report.provenance"),
    ],
    "only the command line imports analysis": [
        ("hpc/files/record.py", "import structlearn.analysis.records.record_schema"),
        ("jobs/ranks/mpi_launch.py", "import pandas"),
    ],
    "the methods are torch and numpy only": [
        ("structlearn/models/base.py", "import h5py"),
        ("structlearn/models/base.py", "import structlearn.analysis.records.record_schema"),
    ],
    "only hpc.comm.connect imports mpi4py": [
        ("hpc/engine.py", "from mpi4py import MPI"),
    ],
    "only jobs.clusters.slurm imports submitit": [
        ("jobs/ranks/mpi_launch.py", "import submitit"),
    ],
    "jobs runs on a login node: only commands that compute load torch or mpi4py": [
        ("jobs/ranks/mpi_launch.py", "import torch"),
        ("hpc/config/sections/named_unions.py", "import structlearn.hpc.comm.connect"),
    ],
    "jobs imports only the listed modules of hpc": [
        ("jobs/ranks/python_api.py", "import structlearn.hpc.files.heartbeat"),
    ],
    "the configuration is checked without torch, MPI or HDF5": [
        ("hpc/config/yaml_io.py", "import h5py"),
    ],
    "inside hpc": [
        ("hpc/comm/connect.py", "import structlearn.hpc.engine"),
        ("hpc/utils.py", ""),
    ],
    "models are independent": [
        ("structlearn/models/mlp.py", "import structlearn.models.cnn"),
    ],
    "inside jobs": [
        ("jobs/ranks/mpi_launch.py", "import structlearn.jobs.cli"),
        ("jobs/utils.py", ""),
    ],
    "inside jobs.sweep": [
        ("jobs/sweep/search/results.py", "import structlearn.jobs.sweep.planning.plan"),
    ],
    "only prepare and optimizer reach hpc through lazy names": [
        ("structlearn/training/core.py", "from structlearn import RunError"),
    ],
    "the loop imports no algorithm of a method, and no particular exchange": [
        ("hpc/loop/step.py", "import structlearn.hpc.exchange.local_sgd"),
    ],
    "commands and jobs ask the plan, and only the listed ones import a search": [
        ("jobs/commands/retry.py", "import structlearn.jobs.sweep.search.halving.state"),
    ],
    "only the loader of a format calls its migration": [
        ("hpc/recovery/resume.py", "import structlearn.migrations.checkpoint"),
    ],
    "a migration converts plain data": [
        ("structlearn/migrations/gossip_state.py", "import torch"),
    ],
    "nothing imports pickle or an HTTP client": [
        ("hpc/files/record.py", "import pickle"),
    ],
    "no import cycles between folders or files": [
        ("hpc/config/sections/named_unions.py", "import structlearn.hpc.config.loading"),
        ("structlearn/alrao/switch_posterior.py", "import structlearn.alrao.model_wrapper"),
        ("structlearn/regularizers/shade/variance.py", "import structlearn.regularizers.shade.shade"),
        ("structlearn/maxmin/layer_widening.py", "import structlearn.maxmin.relu_conversion"),
        ("structlearn/scala/scaled_layers.py", "import structlearn.scala.layer_conversion"),
        ("structlearn/structure/plan.py", "import structlearn.structure.cut"),
        ("structlearn/priors/quadrature.py", "import structlearn.priors.density"),
        ("structlearn/pruning/unit_weight_groups.py", "import structlearn.pruning.norm_pruner"),
        ("structlearn/penalties/penalty.py", "import structlearn.penalties.network_penalty"),
        ("structlearn/shrinknets/switch_layer.py", "import structlearn.shrinknets.kill_rules"),
        ("analysis/records/record_schema.py", "import structlearn.analysis.load"),
    ],
}
CASES = [(contract, file, line) for contract, plants in PLANTED.items() for file, line in plants]


LINT = """
import contextlib, io, json, sys
from importlinter.cli import lint_imports
for line in sys.stdin:
    with contextlib.redirect_stdout(io.StringIO()) as said:
        code = lint_imports(limit_to_contracts=tuple(line.split()), no_cache=True)
    print(json.dumps([code, said.getvalue()]), flush=True)
"""


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of what the rules are about."""
    folder = tmp_path_factory.mktemp("tree")
    shutil.copy(ROOT / ".importlinter", folder)
    for package in PACKAGES:
        shutil.copytree(ROOT / package, folder / package, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    return folder


@pytest.fixture(scope="module")
def broken(tree: Path, rules: dict[str, dict[str, Any]]) -> Iterator[Callable[..., list[str]]]:
    """Which of the named contracts, or else of all, the tree breaks now: as lint-imports finds, in one process."""
    env = os.environ | {"PYTHONPATH": str(tree), "COLUMNS": "200"}
    line = [sys.executable, "-c", LINT]
    with subprocess.Popen(line, cwd=tree, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def ask(*contracts: str) -> list[str]:
            assert process.stdin is not None
            assert process.stdout is not None
            print(*(rules[name]["id"] for name in contracts), file=process.stdin, flush=True)
            assert select([process.stdout], [], [], 300)[0], "no answer"
            code, said = json.loads(process.stdout.readline())
            assert "Contracts: " in said, said
            found = [line.partition(" BROKEN")[0].strip() for line in said.splitlines() if " BROKEN" in line]
            assert bool(found) == bool(code)
            return found

        yield ask
        process.kill()


def test_the_rules_hold(broken: Callable[..., list[str]]) -> None:
    assert broken() == []


@pytest.fixture(scope="module")
def rules() -> dict[str, dict[str, Any]]:
    written = ConfigParser()
    written.read(ROOT / ".importlinter", encoding="utf-8")
    return {rule["name"]: dict(rule, id=rule.name.split(":")[-1]) for rule in written.values() if "name" in rule}


def test_every_rule_is_tried(rules: dict[str, dict[str, Any]]) -> None:
    assert sorted(rules) == sorted(PLANTED)


def test_rules_with_lists_name_all_that_there_are(rules: dict[str, dict[str, Any]]) -> None:
    from structlearn.models import MODELS

    ours = {
        path for path in (ROOT / "structlearn").glob("[a-z]*") if path.suffix in {"", ".py"} and not path.is_symlink()
    }
    assert set(rules["the methods are torch and numpy only"]["source_modules"].split()) == {
        f"structlearn.{path.stem}"
        for path in ours
        if path.stem not in {"methods", "training", "huggingface", "lightning"}  # options: pydantic
    }
    assert set(rules["models are independent"]["modules"].split()) == {build.__module__ for build in MODELS.values()}


def test_exchange_strategies_are_independent() -> None:
    import grimp

    folder, package = ROOT / "hpc" / "exchange", "structlearn.hpc.exchange"
    files = [path for path in folder.rglob("*.py") if "\ndef build_strategy(" in path.read_text(encoding="utf-8")]
    names = [".".join(path.relative_to(folder).with_suffix("").parts) for path in files]
    graph = grimp.build_graph("structlearn", cache_dir=None)
    found = [(a, b) for a, b in permutations(names, 2) if graph.chain_exists(f"{package}.{a}", f"{package}.{b}")]
    assert found == [("compressed.local_sgd", "local_sgd")]  # a subclass


@pytest.mark.parametrize("package", PACKAGES)
def test_no_file_is_named_for_nothing(package: str) -> None:
    """Its name says what a file is about: one for whatever is left over grows until nobody finds anything in it."""
    names = {path.stem for path in (ROOT / package).rglob("*.py")}
    assert not names & {"common", "helpers", "misc", "tools", "util", "utils"}


@pytest.mark.parametrize(("contract", "file", "line"), CASES)
def test_a_rule_notices(contract: str, file: str, line: str, tree: Path, broken: Callable[..., list[str]]) -> None:
    path = tree / file
    before = path.read_bytes() if path.exists() else None
    with path.open("a", encoding="utf-8") as planted:
        planted.write(f"\n{line}\n")
    try:
        assert contract in broken(contract)
    finally:
        path.unlink() if before is None else path.write_bytes(before)
