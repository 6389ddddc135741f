"""Run a script of benchmarks/ at a tiny size, in a copy of that folder.

The copy has no stored results, and the script writes its own there. Its size constants are changed in the copy's
source, so they also hold in the ranks and commands that the script starts.
"""

import ast
import os
import re
import shlex
import shutil
import struct
import subprocess
import sys
from pathlib import Path

import numpy as np

ROOT = Path(__file__).parents[2]
LINKED = ("tests", "examples", "experiments", "build")
"""The folders that scripts look for beside benchmarks/."""
FASHION_IMAGES = {"train": 700, "t10k": 40}


def run_tiny(folder, environment, command, constants=None):
    """Run ``python -m benchmarks.COMMAND`` in a folder, and return the rows of the tables that it prints.

    The test's timeout is the deadline: it also ends the ranks, and says who was waiting for whom.

    Args:
        folder: the working directory. It gets the copy, and random files of Fashion-MNIST in ``data/fashion-mnist``.
        environment: the fixture of that name, or ``cold``.
        command: the script and its options, such as ``training.loop --rounds 2``.
        constants: new values by name; ``distributed.trainer:WIDTHS`` names one of another module. A string is an
            expression, in which the constant still has its full-size value.
    """
    return read_rows(run_in_copy(folder, environment, command, constants))


def run_in_copy(folder, environment, command, constants=None):
    """As `run_tiny`, but return the script's output."""
    script, *options = shlex.split(command)
    _copy_benchmarks(folder)
    _write_fashion_mnist(folder / "data" / "fashion-mnist")
    for key, value in (constants or {}).items():
        module, _, name = key.rpartition(":")
        set_constant(folder.joinpath("benchmarks", *(module or script).split(".")).with_suffix(".py"), name, value)
    env = environment | {
        "PYTHONPATH": os.pathsep.join(filter(None, [str(folder), environment.get("PYTHONPATH")])),
        "STRUCTLEARN_DATA": str(folder / "data"),
        "STRUCTLEARN_LOCAL": str(folder / "slots"),
        "HF_HOME": str(folder / "huggingface"),
        "HF_HUB_OFFLINE": "1",
    }
    line = [sys.executable, "-m", f"benchmarks.{script}", *options]
    done = subprocess.run(line, cwd=folder, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
    return done.stdout


def _copy_benchmarks(folder):
    left_out = shutil.ignore_patterns("results", "__pycache__")
    shutil.copytree(ROOT / "benchmarks", folder / "benchmarks", ignore=left_out, dirs_exist_ok=True)
    (folder / "benchmarks" / "results").mkdir(exist_ok=True)
    for name in LINKED:
        if not (folder / name).is_symlink():
            (folder / name).symlink_to(ROOT / name)


def _write_fashion_mnist(folder):
    folder.mkdir(parents=True, exist_ok=True)
    for part, count in FASHION_IMAGES.items():
        pixels, labels = np.random.default_rng(count).bytes(count * 28 * 28), bytes(n % 10 for n in range(count))
        (folder / f"{part}-images-idx3-ubyte").write_bytes(struct.pack(">4I", 0x803, count, 28, 28) + pixels)
        (folder / f"{part}-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 0x801, count) + labels)


def set_constant(file, name, value):
    """Assign a module's constant again in the next line, so that those which depend on it follow."""
    lines = file.read_text(encoding="utf-8").splitlines(keepends=True)
    for statement in ast.parse("".join(lines)).body:
        if isinstance(statement, ast.Assign | ast.AnnAssign) and name in _assigned_names(statement):
            lines.insert(statement.end_lineno, f"{name} = {value}\n")
            file.write_text("".join(lines), encoding="utf-8")
            return
    raise AssertionError(f"{file.name} has no constant {name}")


def _assigned_names(statement):
    return {node.id for node in ast.walk(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}


def read_rows(output):
    """Return the cells of each row below a header. A row must fill the header's columns, and have finite numbers."""
    rows = []
    for header, body in re.findall(r"^(\|.*)\n\|[-:| ]+\n((?:\|.*\n)*)", output, re.MULTILINE):
        assert body, f"no rows below {header}"
        for line in body.splitlines():
            cells = [cell.strip() for cell in line.split("|")[1:-1]]
            assert len(cells) == header.count("|") - 1, f"{header}\n{line}"
            assert re.search(r"\d", "".join(cells[1:])), f"no number in {line}"
            assert not re.search(r"\b(nan|inf)\b", line), f"not finite: {line}"
            rows.append(cells)
    assert rows, f"no table in:\n{output}"
    return rows


def column(rows, index=0):
    return [cells[index] for cells in rows]
