"""The command with which a job starts a run: our own ranks, or a script under its supervisor and launcher."""

import functools
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Protocol

from structlearn.hpc.run_folder import CONFIG_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.ranks.mpi_launch import find_mpiexec, mpiexec_command
from structlearn.jobs.scripts.guard import NODE, guard_command
from structlearn.jobs.scripts.launch_file import ScriptLaunch, is_script_run
from structlearn.jobs.sweep.resources import Resources


class Launcher(Protocol):
    """Builds the command that starts a run and waits for it."""

    def local_command(self, run_dir: Path, resources: Resources) -> list[str]:
        """Return the command for a run on this machine."""

    def slurm_command(self, run_dir: Path, resources: Resources, mpi: str) -> list[str]:
        """Return the command for a run inside a SLURM job. `mpi` is srun's --mpi."""

    def describe(self, resources: Resources, *, slurm: bool) -> str:
        """Return how runs start, for ``--dry-run``. Raises ConfigError if they cannot."""


class TrainingLauncher:
    """Starts the ranks of a training."""

    def local_command(self, run_dir: Path, resources: Resources) -> list[str]:
        """Return ``structlearn train``."""
        return train_command(run_dir, resources.ranks)

    def slurm_command(self, run_dir: Path, resources: Resources, mpi: str) -> list[str]:
        """Return a step whose tasks are the ranks."""
        rank = [sys.executable, "-m", "structlearn.hpc.rank", str(run_dir), "--progress", "plain"]
        return [*srun_prefix(resources, mpi), *rank]

    def describe(self, resources: Resources, *, slurm: bool) -> str:
        """Return the local command; nothing for SLURM."""
        return "" if slurm else f"each run is\n{' '.join(self.local_command(Path('RUN'), resources))}\n"


@dataclass(frozen=True)
class ScriptLauncher:
    """Starts the supervisor of a script (`jobs/scripts/`). `name` is the `launcher` of the sweep file."""

    name: str

    def local_command(self, run_dir: Path, resources: Resources) -> list[str]:
        """Return the supervisor's command, with all ranks on this machine."""
        return self._command(run_dir, replace(resources, nodes=1), None)

    def slurm_command(self, run_dir: Path, resources: Resources, mpi: str) -> list[str]:
        """Return the supervisor's command, with a step that has a task for each rank or for each node."""
        return self._command(run_dir, resources, mpi)

    def describe(self, resources: Resources, *, slurm: bool) -> str:
        """Return the launcher that is used."""
        name = self._resolve(resources, slurm=slurm)
        if not (slurm and resources.setup):  # the job's modules may bring it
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

    def _command(self, run_dir: Path, resources: Resources, mpi: str | None) -> list[str]:
        name = self._resolve(resources, slurm=mpi is not None)
        ranks, nodes, signal_s = resources.ranks, resources.nodes, resources.signal_s
        guard = functools.partial(guard_command, run_dir, ranks=ranks, nodes=nodes, signal_s=signal_s)
        words = guard(NODE if name == "none" else name)
        if launcher := _launcher_words(name, ranks):
            words = [*guard(NODE), *launcher, *words]
        if mpi is not None:
            words = [*(srun_prefix(resources, mpi) if name == "srun" else _srun_on_each_node(resources)), *words]
        layout = map(str, (ranks, nodes, nodes if name == "none" else ranks, signal_s))
        return [sys.executable, "-P", "-m", "structlearn.jobs.scripts.supervisor", str(run_dir), *layout, *words]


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


def srun_prefix(needs: Resources, mpi: str) -> list[str]:
    """Return srun and its options for a task for each rank. An empty `mpi` leaves the site's default."""
    step = [
        "srun", f"--ntasks={needs.ranks}", f"--nodes={needs.nodes}", f"--cpus-per-task={needs.cpus_per_rank}",
        *([f"--mpi={mpi}"] if mpi else []), "--kill-on-bad-exit=1", "--unbuffered",
    ]  # fmt: skip
    if needs.gpus_per_rank:
        step.append(f"--gpus-per-task={needs.gpus_per_rank}")
    if needs.ranks_see_node_gpus:  # --gpus-per-task alone hides the other tasks' GPUs, also from NCCL and MPI
        step.append("--gpu-bind=none")
    return step


def _srun_on_each_node(needs: Resources) -> list[str]:
    """Return srun and its options for one task on each node, with the cores and GPUs of all ranks there."""
    local = needs.ranks // needs.nodes
    whole = replace(
        needs, ranks=needs.nodes, cpus_per_rank=local * needs.cpus_per_rank, gpus_per_rank=local * needs.gpus_per_rank
    )
    return [*srun_prefix(whole, "none"), "--ntasks-per-node=1"]


def _launcher_words(name: str, ranks: int) -> Sequence[str]:
    """Return mpiexec or torchrun with its options; nothing for other names. Raises ConfigError if it is missing."""
    if name == "mpiexec":
        return mpiexec_command(find_mpiexec("launcher"), ranks, [], key="launcher")
    if name != "torchrun":
        return ()
    if find_spec("torch"):
        return [sys.executable, "-P", "-m", "torch.distributed.run", "--no-python"]
    if found := shutil.which("torchrun"):
        return [found, "--no-python"]
    raise ConfigError(
        "launcher: no torchrun in this Python environment or on the PATH; install torch, or an MPI library for "
        "launcher: mpiexec (pip install 'structlearn[mpich]')"
    )
