"""What can be said of a program that a run starts: whether it gets the overlay, and which files it is given."""

from __future__ import annotations

import contextlib
import io
import os
import re

from .files import unobserved

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Any

OVERLAY_VARIABLE = "STRUCTLEARN_CODE_OVERLAY"
"""Environment variable with the arguments of a subprocess's overlay, as JSON."""
STARTUP_FOLDER = os.path.join(os.path.dirname(os.path.dirname(os.path.abspath(__file__))), "startup")
KEEP_PYTHONPATH = "a Python gets the copy only with the run's variables, so write PYTHONPATH=FOLDER:$PYTHONPATH"

_PROBES = frozenset({
    "git", "uname", "hostname", "ldconfig", "lscpu", "nproc", "sysctl", "file", "which", "nvidia-smi", "rocm-smi",
    "scontrol", "squeue", "ompi_info", "sleep", "stty", "wandb-core", "ffmpeg", "ffprobe", "sox",
})  # fmt: skip
"""Programs that libraries start to describe the machine or the run, or to decode data. They read no code."""
_LAUNCHERS = frozenset({"env", "nice", "time", "uv", "poetry", "pixi", "srun", "mpiexec", "mpirun"})
_COMPILERS = frozenset({"cc", "c++", "gcc", "g++", "clang", "clang++", "nvcc", "hipcc", "ptxas", "ninja"})


def describe_program(words: Sequence[str], env: Mapping[str, str], text: str = "") -> dict[str, Any] | None:
    """Return the fields of a program's event in the journal; None if it can neither read nor write code unseen.

    Args:
        words: the program and its arguments.
        env: its environment.
        text: the shell scripts that it runs.

    Returns:
        `words` has the possible paths in the command and the scripts, and `for_python` those that follow a Python.
        `outputs` has those after a `>`, and the last argument if there is no script. `lost` says that no Python in or
        below this program gets the overlay, and `compiles` that it reads no settings.
    """
    program = os.path.basename(words[0])
    if program in _PROBES:
        return None
    started = words[1:] if program in _LAUNCHERS else words[:1]
    is_python = any(_is_python(word, env) for word in started)
    lost = _loses_overlay(words, env)
    if is_python and not lost:
        return None
    whole = re.sub(r"(?m)(^|\s)#.*", "", f"{' '.join(words)}\n{text}").replace("\\\n", " ")
    return {
        "words": possible_paths(whole),
        "for_python": possible_paths(" ".join(re.findall(r"(?:python[\d.]*|\.py(?! \S+\.py)) ([^\n;|&>]*)", whole))),
        "outputs": possible_paths(" ".join(re.findall(r">+ *(\S+)", whole) + ([] if text else [words[-1]]))),
        "lost": lost and program not in _COMPILERS,
        "compiles": program in _COMPILERS,
    }


def possible_paths(text: str) -> list[str]:
    """Return the words of a command or a shell script, whatever it does with them."""
    return re.findall(r"""[^\s"'`;|&<>()\[\],\\=]+""", text)


def is_python_name(program: str) -> bool:
    """Return whether a program is named like a Python interpreter."""
    return bool(re.fullmatch(r"(python|pypy)[\d.]*", os.path.basename(program)))


def _is_python(program: str, env: Mapping[str, str]) -> bool:
    if is_python_name(program):
        return True
    for folder in [""] if os.sep in program else os.get_exec_path(env):
        with contextlib.suppress(OSError, ValueError), unobserved, io.FileIO(os.path.join(folder, program)) as stream:
            return bool(re.match(rb"#![^\n]*python", stream.read(256)))
    return False


def _loses_overlay(words: Sequence[str], env: Mapping[str, str]) -> bool:
    if OVERLAY_VARIABLE not in env:
        return True
    if is_python_name(words[0]) and len(words) > 1 and re.fullmatch(r"-[bBdOPqsuv]*[EIS][A-Za-z]*", words[1]):
        return True
    folders = env.get("PYTHONPATH", "").split(os.pathsep)
    return not any(folder.endswith(os.path.join("code_copy", "startup")) for folder in folders)
