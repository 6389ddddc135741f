"""The srun line of a run: the options of its step, and the command that starts a rank's Python.

No shell reads that line. The job itself expands the variables in `resources.python` and `resources.srun`.
"""

import os
import re
import shlex
import sys
from collections.abc import Mapping
from typing import Final

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.clusters.gpu_request import step_gpu_options
from structlearn.jobs.sweep.file.resources import Resources

Variables = Mapping[str, str] | None
"""A job's environment; None before it has started, which leaves variables as they are written."""

_QUOTED: Final = re.compile(r""""(?:\\.|[^"\\])*"|(?P<literal>\\.|'[^']*')""")
_VARIABLE: Final = re.compile(r"\$(?:([A-Za-z_]\w*)|\{(\w+)\})")
_HOME: Final = re.compile(r"(?:^|(?<==))~(?=/)")
_LITERAL_DOLLAR: Final = "\0"


def srun_prefix(needs: Resources, mpi: str, variables: Variables = os.environ, name: str = "") -> list[str]:
    """Return srun and its options for a task for each rank.

    Args:
        needs: the run's resources.
        mpi: srun's --mpi; empty leaves the site's default.
        variables: the job's environment.
        name: tells the step from those of the runs beside it.
    """
    options = _step_options(needs, mpi, name, variables, ranks_per_task=1)
    if needs.side_by_side > 1:
        options.append(f"--ntasks-per-node={needs.ranks // needs.nodes}")
    return _with_user_options(options, needs, variables)


def srun_on_each_node(needs: Resources, variables: Variables = os.environ, name: str = "") -> list[str]:
    """Return srun and its options for one task on each node, with the cores and GPUs of all ranks there."""
    options = _step_options(needs, "none", name, variables, ranks_per_task=needs.ranks // needs.nodes)
    return _with_user_options([*options, "--ntasks-per-node=1"], needs, variables)


def rank_python(needs: Resources, variables: Variables = os.environ) -> list[str]:
    """Return the words that start a rank's Python. Raises ConfigError if they use a variable that is not set."""
    if needs.python is None:
        return [sys.executable]

    def protect(quoted: re.Match[str]) -> str:
        return quoted[0].replace("$", _LITERAL_DOLLAR) if quoted["literal"] else quoted[0]

    words = shlex.split(_QUOTED.sub(protect, needs.python))
    if re.match(r"\w+=", words[0]):
        words.insert(0, "env")
    return [_expand(word, "python", variables).replace(_LITERAL_DOLLAR, "$") for word in words]


def _step_options(needs: Resources, mpi: str, name: str, variables: Variables, ranks_per_task: int) -> list[str]:
    options = [
        f"--ntasks={needs.ranks // ranks_per_task}",
        f"--nodes={needs.nodes}",
        f"--cpus-per-task={needs.cpus_per_rank * ranks_per_task}",
        *([f"--mpi={mpi}"] if mpi else []),
        "--kill-on-bad-exit=1",
        "--unbuffered",
        *step_gpu_options(needs, ranks_per_task, variables or {}),
    ]
    if needs.side_by_side > 1:
        options.append("--exact")
        # Without --mem a step reserves all of the job's memory, and the others wait. With 0 they share it.
        if needs.memory_keys in ([], ["mem_gb"]):
            options.append(f"--mem={needs.mem_mb}M")
        if name:
            options.append(f"--job-name={name}")
    return options


def _with_user_options(options: list[str], needs: Resources, variables: Variables) -> list[str]:
    kept = [option for option in options if option.partition("=")[0] not in needs.srun_names]
    return ["srun", *kept, *(_expand(word, "srun", variables) for word in needs.srun_words)]


def _expand(word: str, key: str, variables: Variables) -> str:
    if variables is None:
        return word

    def look_up(variable: re.Match[str]) -> str:
        name = variable[1] or variable[2]
        if name not in variables:
            raise ConfigError(f"resources.{key}: ${name} is not set in the job; export it in resources.setup")
        return variables[name]

    return _VARIABLE.sub(look_up, _HOME.sub("${HOME}", word))
