"""What the ranks of a SLURM job will find: their version of structlearn, the sweep's folder, and an MPI library.

With modules or a container, only the job can find that out. It does so once, before its first run.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

from structlearn import __version__
from structlearn.hpc.runtime.console import print_line, print_notice
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.clusters.srun_step import rank_python, srun_on_each_node
from structlearn.jobs.ranks.probes import run_with_timeout
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.state.log_tail import last_line

CHOSEN_IN_JOB: Final = "PLUGIN"
"""Stands for srun's --mpi until the job has chosen it."""
_START_TIMEOUT_S: Final = 1800.0
"""Timeout for the ranks' Python: a container's image may have to be unpacked first."""
_QUERY_TIMEOUT_S: Final = 60.0
_MPI_PROBE: Final = (
    "from mpi4py import rc; rc.initialize = False; from mpi4py import MPI; print(MPI.Get_library_version())"
)
# It must work with any version of structlearn. A broken MPI library may crash, so a subprocess loads it.
_PYTHON_PROBE: Final = """
import json, os, subprocess, sys
import structlearn
mpi = subprocess.run([sys.executable, "-c", sys.argv[2]], capture_output=True, text=True, errors="replace")
report = {"structlearn": structlearn.__version__, "mpi": mpi.stdout[:200], "variables": "SLURM_PROCID" in os.environ,
          "folder": os.access(sys.argv[1], os.W_OK)}
os.write(1, json.dumps(report).encode() + b"\\n")
"""


class PythonStartError(RunError):
    """The step that checks the ranks' Python has failed. `code` is srun's exit code."""

    def __init__(self, resources: Resources, code: int, problem: str) -> None:
        super().__init__(
            f"resources.python: {resources.python} does not start structlearn: {problem}; check the command and "
            f"resources.srun, and install structlearn {__version__} there"
        )
        self.code = code


def choose_mpi_plugin(resources: Resources) -> str:
    """Return srun's --mpi as far as the login node knows it; empty, for the site's default, without mpi4py."""
    if resources.mpi:
        return resources.mpi
    return CHOSEN_IN_JOB if resources.has_own_environment else local_mpi_plugin()


def check_rank_environment(resources: Resources, mpi: str, folder: Path) -> str:
    """Inside a job, check that ranks can train in a folder; return `mpi`, chosen now if that was left to the job.

    Raises:
        PythonStartError: the ranks' Python does not start.
        ConfigError: it does not fit this job.
    """
    srun = srun_on_each_node(resources)  # also without `python`: it finds variables that are not set
    library = _check_python(srun, resources, folder) if resources.python else None
    if mpi != CHOSEN_IN_JOB:
        return mpi
    plugin = local_mpi_plugin() if library is None else mpi_plugin_for(library)
    listed = run_with_timeout(("srun", "--mpi=list"), _QUERY_TIMEOUT_S)
    if listed.ok and plugin not in listed.out + listed.err:
        print_notice(f"the ranks start without MPI: srun has no plugin {plugin}; resources.mpi chooses another")
        return "none"
    return plugin


def local_mpi_plugin() -> str:
    """Return srun's --mpi for the MPI library that mpi4py loads in this environment; empty if it loads none."""
    result = run_with_timeout([sys.executable, "-c", _MPI_PROBE], _QUERY_TIMEOUT_S)
    return mpi_plugin_for(result.out) if result.ok else ""


def mpi_plugin_for(library: str) -> str:
    """Return srun's --mpi value for an MPI library, given the version string that it reports; empty for none.

    Cray's MPICH has its own plugin from version 8 on (SLURM's MPI guide; the plugin is in 20.11 to 26.05).
    """
    if not library:
        return ""
    if (cray := re.search(r"CRAY MPICH version (\d+)", library)) and int(cray[1]) >= 8:
        return "cray_shasta"
    return "pmix" if "Open MPI" in library else "pmi2"


def _check_python(srun: list[str], resources: Resources, folder: Path) -> str:
    """Check the ranks' Python on each node; return the version string of its MPI library."""
    reports = _probe_python(srun, resources, folder)
    subject = f"resources.python: {resources.python}"
    for report in reports:
        if report["structlearn"] != __version__:
            raise ConfigError(
                f"{subject} has structlearn {report['structlearn']}, but the job has {__version__} ({sys.executable}); "
                f"install the same version in both"
            )
        if not report["folder"]:
            raise ConfigError(f"{subject} cannot write into {folder}; mount it at the same path in the container")
        if not report["variables"]:
            raise ConfigError(f"{subject} hides the job's variables from the ranks; remove options such as --cleanenv")
    return str(reports[0]["mpi"])


def _probe_python(srun: list[str], resources: Resources, folder: Path) -> list[dict[str, Any]]:
    line = [*srun, *rank_python(resources), "-c", _PYTHON_PROBE, os.fspath(folder), _MPI_PROBE]
    try:
        done = subprocess.run(
            line, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            errors="replace", timeout=_START_TIMEOUT_S, check=False,
        )  # fmt: skip
    except subprocess.TimeoutExpired:
        raise PythonStartError(resources, 1, f"no response within {_START_TIMEOUT_S:g} s") from None
    reports = re.findall(r'\{"structlearn":.*\}', done.stdout)
    if done.returncode or not reports:
        print_line(done.stdout, sys.stderr)
        raise PythonStartError(resources, done.returncode, _describe_failure(done.stdout))
    return [json.loads(report) for report in reports]


def _describe_failure(output: str) -> str:
    """Return the line that says why a step has failed. srun's own last line only gives the exit code."""
    return last_line(re.sub(r"(?m)^.*(Exited with exit code|\*\*\* STEP|: Terminated).*$", "", output)) or "no output"
