"""What importing loads, in fresh interpreters: a linter sees import statements, not what they end up loading."""

import ast
import pkgutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent.parent
PACKAGE = {"structlearn"}
OPTIONS = {
    f"structlearn.arguments{name}"
    for name in ("", ".auto_declarations", ".method_defaults", ".option_error", ".prior_data", ".sizes", ".spellings")
}
OPTIONS |= {"structlearn.interfaces", "structlearn.interfaces.step_hook", "structlearn.interfaces.weight_average"}
OPTIONS |= {"structlearn.arguments.bytecode", "structlearn.arguments.hook_names", "structlearn.arguments.signatures"}
LABELS = {
    "structlearn.arguments.code_versions",
    "structlearn.arguments.conditions",
    "structlearn.arguments.even_spacing",
    "structlearn.arguments.exchange_labels",
    "structlearn.arguments.figure_table",
    "structlearn.arguments.ladder_file",
    "structlearn.arguments.python_source",
    "structlearn.arguments.root_names",
    "structlearn.arguments.score_names",
    "structlearn.arguments.script_result",
    "structlearn.arguments.secrets",
    "structlearn.arguments.selected_epoch",
    "structlearn.arguments.stored_json",
    "structlearn.arguments.tuning_file",
    "structlearn.arguments.tuning_messages",
    "structlearn.arguments.used_values",
    "structlearn.arguments.user_paths",
}


def loaded_by(*modules: str) -> set[str]:
    """The names of all modules that are loaded after importing some, in an interpreter of its own."""
    program = f"""
import gc, os, sys
gc.disable()  # collecting garbage, during imports and at the exit, takes a third of the time
import {", ".join(modules)}
print(*sys.modules, flush=True)
os._exit(0)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stderr
    return set(done.stdout.split())


def modules_of(*packages: str) -> list[str]:
    """A package and everything in it; a ``__main__`` acts when it is imported, so it is left out."""
    found = list(packages)
    for package in packages:
        path = str(ROOT / package.replace(".", "/"))
        found += [module.name for module in pkgutil.walk_packages([path], f"{package}.")]
    return [name for name in found if not name.endswith("__main__")]


def methods(names: set[str]) -> set[str]:
    """Of the modules, those that a network is trained with: structlearn without options and the rest of the house."""
    rest = {"hpc", "jobs", "analysis", "methods", "training", "migrations", "tuning_loader", "huggingface", "lightning"}
    names = names - OPTIONS - LABELS
    return {name for name in names if name.startswith("structlearn.") and name.split(".")[1] not in rest}


def test_the_help_does_not_wait_for_the_schema() -> None:
    assert "pydantic" not in loaded_by("structlearn.jobs.cli")


def test_the_command_line_loads_neither_torch_nor_mpi() -> None:
    names = modules_of("structlearn.jobs")
    assert {"structlearn.jobs.cli", "structlearn.jobs.ranks.start_training", "structlearn.jobs.commands.doctor"} <= set(
        names
    )
    loaded = loaded_by(*names)
    assert "structlearn.hpc.config.loading" in loaded
    assert not loaded & {"torch", "mpi4py", "h5py", "submitit", "structlearn.analysis", "pandas", "matplotlib"}
    assert not methods(loaded)
    assert not loaded & {
        "structlearn.hpc.rank",
        "structlearn.hpc.run",
        "structlearn.hpc.engine",
        "structlearn.hpc.comm.connect",
    }


def test_the_configuration_loads_neither_torch_nor_mpi() -> None:
    loaded = loaded_by(*modules_of("structlearn.hpc.config"), "structlearn.hpc.runtime.errors")
    assert not loaded & {"torch", "mpi4py", "h5py", "numpy"} | methods(loaded)


def test_a_rank_loads_no_torch_before_it_has_met_the_others() -> None:
    loaded = loaded_by("structlearn.hpc.rank")
    assert "structlearn.hpc.comm.connect" in loaded
    assert not loaded & {"torch", "mpi4py", "h5py", "structlearn.hpc.run"}
    assert methods(loaded) == {"structlearn.torch_utils", "structlearn.torch_utils.traffic"}  # counts the bytes sent


def test_hpc_itself_loads_nothing() -> None:
    loaded = loaded_by("structlearn.hpc")
    assert {name for name in loaded if name.startswith("structlearn")} == {*PACKAGE, "structlearn.hpc"}
    assert "torch" not in loaded


def test_importing_all_of_hpc_starts_no_mpi() -> None:
    on_demand = "structlearn.hpc.task.metrics.from_torchmetrics"  # torchmetrics imports matplotlib
    loaded = loaded_by(*(name for name in modules_of("structlearn.hpc") if name != on_demand))
    assert not loaded & {on_demand, "torchmetrics", "transformers", "datasets"}
    assert {"torch", "structlearn.hpc.run", "structlearn.hpc.comm.connect"} <= loaded
    assert not loaded & {"mpi4py", "mpi4py.MPI", "structlearn.jobs", "structlearn.analysis", "matplotlib"}


def test_a_run_and_an_export_load_no_pandas_until_a_table_is_read() -> None:
    assert "pandas" not in loaded_by("structlearn.hpc.run", "structlearn.hpc.trained.export_model")


def test_analysis_loads_nothing_of_training() -> None:
    pytest.importorskip("pandas")
    loaded = loaded_by(*modules_of("structlearn.analysis"))
    assert "structlearn.analysis.report" in loaded
    assert not loaded & {"torch", "mpi4py", "structlearn.hpc", "structlearn.jobs", "submitit"} | methods(loaded)


def test_structlearn_waits_with_torch_until_a_method_is_asked_for() -> None:
    loaded = loaded_by("structlearn")
    assert not loaded & {"torch", "numpy"}
    assert {name for name in loaded if name.startswith("structlearn")} == PACKAGE


def test_structlearn_loads_nothing_of_ours_beside_itself() -> None:
    loaded = loaded_by("structlearn", *methods(set(modules_of("structlearn"))))
    assert "torch" in loaded
    ours = {name for name in loaded if name.startswith("structlearn.") and name.split(".")[1] != "migrations"}
    assert ours == {*methods(loaded), *OPTIONS}
    assert not loaded & {"mpi4py", "h5py", "pydantic", "yaml", "typer"}


def test_structlearn_names_torch_numpy_and_the_standard_library_only() -> None:
    """The import rules can only forbid what somebody thought of; this allows what is allowed."""
    allowed = sys.stdlib_module_names | {"torch", "numpy", "structlearn"}
    options = {f"methods/{path.name}" for path in (ROOT / "structlearn" / "methods").glob("*.py")}
    named: dict[str, set[str]] = {}
    for path in (ROOT / "structlearn").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
            names += [node.module or ""] if isinstance(node, ast.ImportFrom) and not node.level else []
            for name in names:
                named.setdefault(name.partition(".")[0], set()).add(f"{path.parent.name}/{path.name}")
    assert "torch" in named
    assert named.pop("transformers") | named.pop("safetensors") == {
        "huggingface/__init__.py",
        "huggingface/huggingface_job.py",
    }
    assert named.pop("pydantic") | named.pop("pydantic_core") <= options
    assert named.pop("scipy") == {"spectrum/hessian.py"}
    assert {name: files for name, files in named.items() if name not in allowed} == {}
