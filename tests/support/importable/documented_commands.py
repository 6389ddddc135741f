"""The commands of benchmarks, experiments and stress trials that the pages and the scripts' docstrings give."""

import ast
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from doc_pages import MANUAL, ROOT, blocks, code_spans

FOLDERS = (ROOT / "benchmarks", ROOT / "experiments", ROOT / "tests" / "stress")
_OUR_SCRIPT = re.compile(r"\b(python|structlearn) .*\b(benchmarks|experiments|tests/stress)[./]")
_PRINT_INSTEAD = """
show() { printf '%q ' "$PWD" "$@"; echo; }
python() { show python "$@"; }
mpiexec() { show mpiexec "$@"; }
structlearn() { show structlearn "$@"; }
pip() { :; }
"""


class Command(NamedTuple):
    """A command after the shell's expansions. ``folder`` is where it is given, relative to the repository."""

    folder: Path
    words: tuple[str, ...]

    def __str__(self) -> str:
        change_folder = f"cd {self.folder} && " if self.folder.parts else ""
        return change_folder + shlex.join(self.words)


def documented_commands() -> list[Command]:
    """Return each command once."""
    return list(dict.fromkeys(_expand([*_code_blocks(), *_table_entries(), *_usage_lines()])))


def _code_blocks() -> Iterator[str]:
    for folder in FOLDERS:
        for page in sorted(folder.rglob("README.md")):
            for block in blocks(page):
                if block.language in {"", "sh", "bash"} and re.search(r"\bpython ", block.code):
                    yield block.code
    for page in MANUAL:
        for block in blocks(page):
            yield from filter(_OUR_SCRIPT.search, block.code.splitlines())


def _table_entries() -> Iterator[str]:
    """The benchmarks' tables leave out ``python -m benchmarks.``."""
    for span in code_spans(ROOT / "benchmarks" / "README.md"):
        found = re.match(r"(\w+)\.\w+", span)
        if found and (ROOT / "benchmarks" / found[1]).is_dir():
            yield f"python -m benchmarks.{span}"


def _usage_lines() -> Iterator[str]:
    """Yield the docstrings' commands without their optional parts. The pages fill in the placeholders of the others."""
    for folder in FOLDERS:
        for script in sorted(folder.rglob("*.py")):
            docstring = ast.get_docstring(ast.parse(script.read_text(encoding="utf-8"))) or ""
            for line in map(str.strip, docstring.splitlines()):
                command = re.split(r" \[|  ", line)[0]
                has_placeholder = re.search(r"\b[A-Z]{3,}\b", command)
                if command.startswith(("python ", "mpiexec ")) and _OUR_SCRIPT.search(command) and not has_placeholder:
                    yield command


def _expand(scripts: list[str]) -> Iterator[Command]:
    """Let bash expand loops, braces and patterns. It finds no program, so it starts none."""
    program = _PRINT_INSTEAD + "".join(f"(\n{script}\n)\n" for script in scripts)
    env = {"PATH": "/nonexistent", "STRUCTLEARN_DATA": "DATA"}
    line = [shutil.which("bash"), "--norc", "-euc", program]
    done = subprocess.run(line, cwd=ROOT, env=env, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    for shown in done.stdout.splitlines():
        folder, *words = shlex.split(shown)
        yield Command(Path(folder).relative_to(ROOT.resolve()), tuple(words))
