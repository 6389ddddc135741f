"""Look for a command's program, and for the script that it runs, before anything is submitted."""

import functools
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePath
from typing import Final

from structlearn.hpc.code_copy.overlay import effective_path
from structlearn.hpc.config.sections.src_layout import src_layout_advice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.scripts.process_tree import SHELLS

CHOSEN_PYTHON_VARIABLE: Final = "STRUCTLEARN_CHOSEN_PYTHON"
"""Environment variable that is set for the ranks that `resources.python` starts."""
OWN_LAUNCHERS: Final = frozenset({"torchrun", "accelerate", "deepspeed", "mpiexec", "mpirun", "horovodrun"})
"""Programs that start ranks."""
_RUNNERS: Final = OWN_LAUNCHERS | {"uv", "poetry", "pixi", "conda", "env", "nice", "time", "Rscript", "julia", "node"}
"""Programs that are given a script on this file system, among options that are not known here."""
_SCRIPT_NAME: Final = re.compile(r"[^-=][^=]*\.(py|sh|R|jl|js)")
_PYTHON: Final = re.compile(r"(python|pypy)[\d.]*")
_FIND_MODULE: Final = (
    "import sys, importlib.util as util; sys.path.insert(0, ''); sys.exit(0 if util.find_spec(sys.argv[1]) else 3)"
)
_TIMEOUT_S: Final = 30.0


def starts_own_ranks(words: Sequence[str]) -> bool:
    """Return whether a command is itself a launcher."""
    module = _interpreter_target(words)[1]
    return PurePath(words[0]).name in OWN_LAUNCHERS or module in {"torch.distributed.run", "torch.distributed.launch"}


def find_script(words: Sequence[str]) -> str:
    """Return the file that holds a command's code, as the command names it; empty if that is not known."""
    if PurePath(words[0]).name in _RUNNERS:
        return next(filter(_SCRIPT_NAME.fullmatch, words[1:]), "")
    if _is_interpreter(words[0]):
        return _interpreter_target(words)[0]
    return words[0] if "/" in words[0] else ""


def find_module(words: Sequence[str]) -> str:
    """Return the module of ``python -m``; empty for other commands, and for a launcher's own module."""
    return "" if starts_own_ranks(words) else _interpreter_target(words)[1]


def search_path(environ: Mapping[str, str]) -> str:
    """Return a script's PATH, with this Python's folder: `python` is found without activating it.

    The folder comes last, unless `resources.python` has chosen this Python.
    """
    folders = os.get_exec_path(environ)
    folders.insert(0 if environ.get(CHOSEN_PYTHON_VARIABLE) else len(folders), str(Path(sys.executable).parent))
    return os.pathsep.join(dict.fromkeys(folders))


def check_program(words: Sequence[str], variables: Mapping[str, str], *, installed_here: bool) -> None:
    """Raise ConfigError if a command cannot start in the current directory.

    Args:
        words: the program and its arguments.
        variables: the environment variables that the command sets.
        installed_here: False if the job first loads modules or activates an environment.
    """
    program, script, module = words[0], find_script(words), _interpreter_target(words)[1]
    if PurePath(program).name in {"srun", "sbatch"}:
        raise ConfigError(f"command: it begins with {program}, which the job calls; leave it out, and set resources")
    if "/" in program or installed_here:
        found = shutil.which(program, path=variables.get("PATH", search_path(os.environ)))
        if found is None:
            raise ConfigError(f"command: {program}: {_explain_missing(program)}")
        is_plain = installed_here and not any(name.startswith("PYTHON") for name in variables)
        if module and is_plain and _lacks_module(found, module.partition(".")[0], Path.cwd()):
            advice = src_layout_advice(module) or "install it, or submit from its folder"
            raise ConfigError(f"command: {found} has no module {module}; {advice}")
    if script and not os.path.exists(effective_path(script)):  # noqa: PTH110 - a name may be too long
        raise ConfigError(f"command: {script}: no such file in {Path.cwd()}; fix the path, or submit from its folder")


def _is_interpreter(program: str) -> bool:
    return PurePath(program).name in SHELLS or bool(_PYTHON.fullmatch(PurePath(program).name))


def _interpreter_target(words: Sequence[str]) -> tuple[str, str]:
    """Return (the file, the module) that Python or a shell is to run; one or both are empty."""
    is_shell = PurePath(words[0]).name in SHELLS
    arguments = iter(words[1:] if _is_interpreter(words[0]) else ())
    for word in arguments:
        if not word.startswith(("-", "+")):
            return word, ""
        if not is_shell and (module := re.fullmatch(r"-[bBdEiIOPqsSuvx]*m(.*)", word)):
            return "", module[1] or next(arguments, "")
        if re.match(r"-$|-[A-Za-z]*[cs]" if is_shell else r"-$|-[bBdEiIOPqsSuvx]*c", word):
            break
        if re.fullmatch(r"[-+][A-Za-z]*[oO]|--rcfile|--init-file" if is_shell else r"-[A-Za-z]*[WX]", word):
            next(arguments, "")
    return "", ""


@functools.lru_cache(maxsize=64)
def _lacks_module(python: str, package: str, _directory: Path) -> bool:
    """Return whether an interpreter is certain not to find a top-level module. The module is not imported."""
    line = (python, "-c", _FIND_MODULE, package)
    try:
        return subprocess.run(line, capture_output=True, timeout=_TIMEOUT_S, check=False).returncode == 3
    except OSError, subprocess.TimeoutExpired:
        return False


def _explain_missing(program: str) -> str:
    if not os.path.isfile(program):  # noqa: PTH113 - a name may be too long
        if "/" in program:
            return f"no such file in {Path.cwd()}; fix the path, or submit from its folder"
        return "no such program on the PATH; install it, activate its environment, or give its path"
    interpreter = "python" if program.endswith(".py") else "bash"
    if "/" in program:
        return f"this file is not executable; run chmod +x {program}, or write {interpreter} {program}"
    return f"no such program on the PATH; for the file in this folder, write ./{program} or {interpreter} {program}"
