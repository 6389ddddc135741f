"""The command with which a job starts a run: our own ranks, or a script under its supervisor and launcher."""

import functools
import os
import shlex
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Final, Protocol

from structlearn.hpc.run_folder import CONFIG_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.clusters.rank_environment import CHOSEN_IN_JOB, choose_mpi_plugin
from structlearn.jobs.clusters.srun_step import Variables, rank_python, srun_on_each_node, srun_prefix
from structlearn.jobs.ranks.mpi_launch import find_mpiexec, mpiexec_command
from structlearn.jobs.scripts.guard import NODE, SAME_PYTHON, guard_command
from structlearn.jobs.scripts.launch_file import ScriptLaunch, is_script_run
from structlearn.jobs.sweep.file.resources import Resources

_TORCHRUN: Final = ("-P", "-m", "torch.distributed.run", "--no-python")


class Launcher(Protocol):
    """Builds the command that starts a run and waits for it."""

    def local_command(self, run_dir: Path, resources: Resources) -> list[str]:
        """Return the command for a run on this machine."""

    def slurm_command(self, run_dir: Path, resources: Resources, mpi: str) -> list[str]:
        """Return the command for a run inside a SLURM job. `mpi` is srun's --mpi."""

    def step(self, run_dir: Path, resources: Resources, mpi: str, variables: Variables) -> list[str]:
        """Return the srun line of that command."""

    def describe(self, resources: Resources, *, slurm: bool) -> str:
        """Return how runs start, for ``--dry-run``. Raises ConfigError if they cannot."""


class TrainingLauncher:
    """Starts the ranks of a training."""

    def local_command(self, run_dir: Path, resources: Resources) -> list[str]:
        """Return ``structlearn train``."""
        return train_command(run_dir, resources.ranks)

    def slurm_command(self, run_dir: Path, resources: Resources, mpi: str) -> list[str]:
        """Return the step itself."""
        return self.step(run_dir, resources, mpi, os.environ)

    def step(self, run_dir: Path, resources: Resources, mpi: str, variables: Variables) -> list[str]:
        """Return a step whose tasks are the ranks."""
        rank = [*rank_python(resources, variables), "-m", "structlearn.hpc.rank", str(run_dir), "--progress", "plain"]
        return [*srun_prefix(resources, mpi, variables, run_dir.name), *rank]

    def describe(self, resources: Resources, *, slurm: bool) -> str:
        """Return the local command; nothing for SLURM."""
        return "" if slurm else f"each run is\n{' '.join(self.local_command(Path('RUN'), resources))}\n"


@dataclass(frozen=True)
class ScriptLauncher:
    """Starts the supervisor of a script (`jobs/scripts/`). `name` is the `launcher` of the sweep file."""

    name: str

    def local_command(self, run_dir: Path, resources: Resources) -> list[str]:
        """Return the supervisor's command, with all ranks on this machine."""
        resources = replace(resources, nodes=1, python=None)
        name = self._resolve(resources, slurm=False)
        return _supervised(run_dir, resources, name, _guarded(run_dir, resources, name, os.environ))

    def slurm_command(self, run_dir: Path, resources: Resources, mpi: str) -> list[str]:
        """Return the supervisor's command, which starts the step."""
        step = self.step(run_dir, resources, mpi, os.environ)
        return _supervised(run_dir, resources, self._resolve(resources, slurm=True), step)

    def step(self, run_dir: Path, resources: Resources, mpi: str, variables: Variables) -> list[str]:
        """Return a step that has a task for each rank or for each node."""
        name = self._resolve(resources, slurm=True)
        if name == "srun":
            srun = srun_prefix(resources, mpi, variables, run_dir.name)
        else:
            srun = srun_on_each_node(resources, variables, run_dir.name)
        return [*srun, *_guarded(run_dir, resources, name, variables)]

    def describe(self, resources: Resources, *, slurm: bool) -> str:
        """Return the launcher that is used."""
        name = self._resolve(resources, slurm=slurm)
        if not (slurm and resources.has_own_environment):  # its modules or its container may bring it
            _launcher_words(name, resources.ranks)
        how = {"none": "once on each node" if slurm else "once", "": "directly"}.get(name, f"by {name}")
        return f"each command is started {how}, in {Path.cwd()}\n"

    def _resolve(self, resources: Resources, *, slurm: bool) -> str:
        """Return the launcher that is used here; empty if one local rank needs none.

        srun and mpiexec stand in for each other, so that one file works on a laptop and on a cluster.
        """
        if self.name in {"torchrun", "none"}:
            return self.name
        if slurm:
            return "mpiexec" if self.name == "mpiexec" and resources.nodes == 1 else "srun"
        if self.name == "mpiexec":
            return self.name
        if resources.ranks == 1:
            return ""
        with suppress(ConfigError):
            find_mpiexec()
            return "mpiexec"
        return "torchrun"


def _guarded(run_dir: Path, resources: Resources, name: str, variables: Variables) -> list[str]:
    """Return the command of a script's guard. mpiexec and torchrun get a guard too, and start those of the ranks."""
    guard = functools.partial(
        guard_command, run_dir, ranks=resources.ranks, nodes=resources.nodes, signal_s=resources.signal_s
    )
    python = rank_python(resources, variables)
    if name not in {"mpiexec", "torchrun"}:
        return guard(NODE if name == "none" else name, python=python)
    if resources.python or (resources.setup and variables is None):  # only the ranks' environment has the launcher
        launcher = [SAME_PYTHON, *_TORCHRUN] if name == "torchrun" else ["mpiexec", "-n", str(resources.ranks)]
        return [*guard(NODE, python=python), *launcher, *guard(name, python=[SAME_PYTHON])]
    return [*guard(NODE), *_launcher_words(name, resources.ranks), *guard(name)]


def _supervised(run_dir: Path, resources: Resources, name: str, words: Sequence[str]) -> list[str]:
    processes = resources.nodes if name == "none" else resources.ranks
    layout = map(str, (resources.ranks, resources.nodes, processes, resources.signal_s))
    return [sys.executable, "-P", "-m", "structlearn.jobs.scripts.supervisor", str(run_dir), *layout, *words]


def describe_step(launcher: str, resources: Resources) -> str:
    """Return the srun line of the runs with a `Run.launcher`, for ``--dry-run``."""
    words = launcher_named(launcher).step(Path("RUN"), resources, choose_mpi_plugin(resources), None)
    text = f"each run is\n{shlex.join(words)}\n"
    if f"--mpi={CHOSEN_IN_JOB}" in words:
        text += f"the job chooses {CHOSEN_IN_JOB} by the ranks' MPI library; resources.mpi sets it\n"
    return text


def launcher_named(name: str) -> Launcher:
    """Return the launcher for a `Run.launcher`."""
    return ScriptLauncher(name) if name else TrainingLauncher()


def launcher_of(run_dir: Path) -> Launcher:
    """Return the launcher of the run in a folder."""
    return launcher_named(ScriptLaunch.read(run_dir).launcher if is_script_run(run_dir) else "")


def train_command(run_dir: Path, ranks: int) -> list[str]:
    """Return the command that trains a run with `ranks` ranks on this machine."""
    several = ["--ranks", str(ranks)] if ranks > 1 else []
    where = [str(run_dir / CONFIG_FILE), "--run_dir", str(run_dir)]
    return [sys.executable, "-m", "structlearn.jobs", "train", *where, "--progress", "plain", *several]


def _launcher_words(name: str, ranks: int) -> Sequence[str]:
    """Return mpiexec or torchrun with its options; nothing for other names. Raises ConfigError if it is missing."""
    if name == "mpiexec":
        return mpiexec_command(find_mpiexec("launcher"), ranks, [], key="launcher")
    if name != "torchrun":
        return ()
    if find_spec("torch"):
        return [sys.executable, *_TORCHRUN]
    if found := shutil.which("torchrun"):
        return [found, "--no-python"]
    raise ConfigError(
        "launcher: no torchrun in this Python environment or on the PATH; install torch, or an MPI library for "
        "launcher: mpiexec (pip install 'structlearn[mpich]')"
    )
