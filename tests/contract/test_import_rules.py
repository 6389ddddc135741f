"""The import rules of pyproject.toml hold, and each of them breaks when it is broken."""

import json
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from select import select
from typing import Any, get_args

import pytest

pytest.importorskip("importlinter", reason="import-linter is not installed")

ROOT = Path(__file__).parent.parent.parent
PACKAGES = ("structlearn", "hpc", "jobs", "analysis")

# What to add to which file, under the name of the contract that must notice.
PLANTED = {
    "One way: jobs -> hpc -> the methods": [
        ("hpc/comm/world.py", "import structlearn.jobs.ranks.launch"),
        ("structlearn/models/mlp.py", "import structlearn.hpc.errors"),
        ("structlearn/utils.py", ""),
    ],
    "analysis starts from files: it runs on a laptop without torch or MPI": [
        ("analysis/style.py", "import torch"),
        ("analysis/style.py", "import structlearn.hpc.config.read"),
    ],
    "training never sees analysis; the command line is the one door": [
        ("hpc/files/record.py", "import structlearn.analysis.schema"),
        ("jobs/ranks/launch.py", "import pandas"),
    ],
    "the methods are torch and numpy only": [
        ("structlearn/models/base.py", "import h5py"),
        ("structlearn/models/base.py", "import structlearn.analysis.schema"),
    ],
    "mpi4py has one door: structlearn.hpc.comm.world": [
        ("hpc/engine.py", "from mpi4py import MPI"),
    ],
    "submitit is behind structlearn.jobs.clusters.slurm": [
        ("jobs/ranks/launch.py", "import submitit"),
    ],
    "jobs runs on a login node: torch and mpi4py only behind hpc.rank and what uses trained networks": [
        ("jobs/ranks/launch.py", "import torch"),
        ("hpc/config/types.py", "import structlearn.hpc.comm.world"),
    ],
    "jobs enters hpc through configuration, errors, output, signals, signs of life, files, images, rank and networks": [
        ("jobs/ranks/launch.py", "import structlearn.hpc.files.heartbeat"),
    ],
    "the configuration is checked without torch, MPI or HDF5": [
        ("hpc/config/yamls.py", "import h5py"),
    ],
    "inside hpc": [
        ("hpc/comm/world.py", "import structlearn.hpc.engine"),
        ("hpc/utils.py", ""),
    ],
    "strategies of exchange do not know each other": [
        ("hpc/exchange/sync.py", "import structlearn.hpc.exchange.persyn"),
    ],
    "networks do not know each other": [
        ("structlearn/models/mlp.py", "import structlearn.models.cnn"),
    ],
    "inside jobs": [
        ("jobs/ranks/launch.py", "import structlearn.jobs.cli"),
        ("jobs/utils.py", ""),
    ],
    "no folder and no file is in a circle": [
        ("hpc/config/types.py", "import structlearn.hpc.config.read"),
        ("structlearn/alrao/switch.py", "import structlearn.alrao.network"),
        ("structlearn/regularizers/shade/variance.py", "import structlearn.regularizers.shade.shade"),
        ("structlearn/maxmin/widen.py", "import structlearn.maxmin.conversion"),
        ("structlearn/scala/layers.py", "import structlearn.scala.network"),
        ("structlearn/structure/plan.py", "import structlearn.structure.cut"),
        ("structlearn/priors/quadrature.py", "import structlearn.priors.density"),
        ("structlearn/pruning/weights.py", "import structlearn.pruning.norm"),
        ("structlearn/penalties/base.py", "import structlearn.penalties.network"),
        ("structlearn/shrinknets/switch.py", "import structlearn.shrinknets.killing"),
        ("analysis/schema.py", "import structlearn.analysis.load"),
    ],
}
CASES = [(contract, file, line) for contract, plants in PLANTED.items() for file, line in plants]


LINT = """
import contextlib, io, json, sys
from importlinter.cli import lint_imports
for _ in sys.stdin:
    with contextlib.redirect_stdout(io.StringIO()) as said:
        code = lint_imports(no_cache=True)
    print(json.dumps([code, said.getvalue()]), flush=True)
"""


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of what the rules are about."""
    folder = tmp_path_factory.mktemp("tree")
    shutil.copy(ROOT / "pyproject.toml", folder)
    for package in PACKAGES:
        shutil.copytree(ROOT / package, folder / package, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    return folder


@pytest.fixture(scope="module")
def broken(tree: Path) -> Iterator[Callable[[], list[str]]]:
    """The names of the contracts that the tree breaks now: as lint-imports finds them, in one process."""
    env = os.environ | {"PYTHONPATH": str(tree), "COLUMNS": "200"}
    line = [sys.executable, "-c", LINT]
    with subprocess.Popen(line, cwd=tree, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def ask() -> list[str]:
            assert process.stdin is not None
            assert process.stdout is not None
            print(file=process.stdin, flush=True)
            assert select([process.stdout], [], [], 300)[0], "no answer"
            code, said = json.loads(process.stdout.readline())
            assert "Contracts: " in said, said
            found = [line.partition(" BROKEN")[0].strip() for line in said.splitlines() if " BROKEN" in line]
            assert bool(found) == bool(code)
            return found

        yield ask
        process.kill()


def test_the_rules_hold(broken: Callable[[], list[str]]) -> None:
    assert broken() == []


@pytest.fixture(scope="module")
def rules() -> dict[str, dict[str, Any]]:
    written = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    return {rule["name"]: rule for rule in written["tool"]["importlinter"]["contracts"]}


def test_every_rule_is_tried(rules: dict[str, dict[str, Any]]) -> None:
    assert sorted(rules) == sorted(PLANTED)


def test_rules_with_lists_name_all_that_there_are(rules: dict[str, dict[str, Any]]) -> None:
    from structlearn.hpc.config.training import ExchangeConfig
    from structlearn.models import MODELS

    ours = {
        path for path in (ROOT / "structlearn").glob("[a-z]*") if path.suffix in {"", ".py"} and not path.is_symlink()
    }
    assert set(rules["the methods are torch and numpy only"]["source_modules"]) == {
        f"structlearn.{path.stem}"
        for path in ours
        if path.stem not in {"methods", "training"}  # options: pydantic
    }
    assert set(rules["networks do not know each other"]["modules"]) == {build.__module__ for build in MODELS.values()}
    strategies = [tagged.__metadata__[0].tag for tagged in get_args(get_args(ExchangeConfig)[0])]
    assert set(rules["strategies of exchange do not know each other"]["modules"]) == {
        f"structlearn.hpc.exchange.{name}" for name in strategies
    }


@pytest.mark.parametrize("package", PACKAGES)
def test_no_file_is_named_for_nothing(package: str) -> None:
    """Its name says what a file is about: one for whatever is left over grows until nobody finds anything in it."""
    names = {path.stem for path in (ROOT / package).rglob("*.py")}
    assert not names & {"common", "helpers", "misc", "tools", "util", "utils"}


@pytest.mark.parametrize(("contract", "file", "line"), CASES)
def test_a_rule_notices(contract: str, file: str, line: str, tree: Path, broken: Callable[[], list[str]]) -> None:
    path = tree / file
    before = path.read_bytes() if path.exists() else None
    with path.open("a", encoding="utf-8") as planted:
        planted.write(f"\n{line}\n")
    try:
        assert contract in broken()
    finally:
        path.unlink() if before is None else path.write_bytes(before)
