"""The GPUs of a SLURM job: those of `gpus_per_rank`, or those that an option under `resources.sbatch` asks for."""

import math
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.resources import Resources

_PER_NODE: Final = ("gres", "gpus-per-node")
_PER_TASK: Final = ("gpus-per-task", "tres-per-task")
_OPTIONS: Final = (*_PER_NODE, "gpus", "gpus-per-socket", *_PER_TASK)
_GPU_PREFIXES: Final = {"gres": "gpu", "tres-per-task": "gres/gpu"}
"""The options that list other resources too, and how they name a GPU."""
_GPU_NAME: Final = re.compile(r"(gres[/:])?gpu($|[:=])")


@dataclass(frozen=True)
class GpuOption:
    """An option of sbatch or srun that asks for GPUs.

    Attributes:
        name: its long name.
        counts: the number of GPUs of each type, for each node, task or socket as the name says. "" is any type.
        others: the other resources that it lists, such as `tmp:10G`.
    """

    name: str
    counts: Mapping[str, int]
    others: tuple[str, ...] = ()

    @property
    def count(self) -> int:
        """The number of GPUs of all types."""
        return sum(self.counts.values())

    @property
    def value(self) -> str:
        """The option's value in SLURM's syntax."""
        separator = "=" if self.name == "tres-per-task" else ":"
        entries = []
        for gpu_type, count in self.counts.items():
            kind = ":".join(filter(None, (_GPU_PREFIXES.get(self.name), gpu_type)))
            entries.append(f"{kind}{separator}{count}" if kind else str(count))
        return ",".join([*entries, *self.others])


def count_job_gpus(resources: Resources) -> int:
    """Return the number of GPUs that a job asks for, on all its nodes. Raises ConfigError."""
    tasks = resources.ranks * resources.side_by_side
    counts = [_count_in_job(option, resources) for option in _given_options(resources)]
    if sharing := _number_option(resources, "ntasks-per-gpu"):
        counts.append(math.ceil(tasks / sharing))
    return max([tasks * resources.gpus_per_rank, *counts])


def job_gpu_options(resources: Resources) -> dict[str, str | bool]:
    """Return sbatch's options for GPUs, which replace those of `resources.sbatch`; False removes one.

    Raises:
        ConfigError: the keys contradict each other.
    """
    options = _given_options(resources)
    for option in options:
        _check_count(option, resources)
    if resources.gpus_per_rank and not _asks_per_node(options):
        options.append(_per_task(resources, options))
    unused = {name: False for name in _PER_NODE if resources.sbatch_options.get(name) is True}
    return {**unused, **{option.name: option.value for option in options}}


def step_gpu_options(resources: Resources, ranks_per_task: int, variables: Mapping[str, str]) -> list[str]:
    """Return srun's options for the GPUs of one run. `variables` is the job's environment, which srun reads too."""
    given = _given_options(resources)
    options = []
    if resources.side_by_side > 1:  # a step inherits the job's options, and so would take all its GPUs
        for option in given:
            if option.name not in _PER_TASK:
                share = {gpu_type: count // resources.side_by_side for gpu_type, count in option.counts.items()}
                options.append(GpuOption(option.name, share))
    # GPUs of a node are visible to all ranks of the step there, and each takes its own.
    by_task = "SLURM_GPUS_PER_TASK" in variables  # the steps of such a job inherit that
    by_node = resources.gpus_per_rank == 1 and _asks_per_node(given) and not by_task
    if resources.gpus_per_rank and not by_node:
        options.append(_per_task(resources, given, ranks_per_task))
    words = [f"--{option.name}={option.value}" for option in options]
    inherits_binding = "gres/gpu" in variables.get("SLURM_TRES_BIND", "") and "--tres-bind" not in resources.srun_names
    if inherits_binding and ranks_per_task > 1 and resources.gpus_per_rank:
        # The job's binding is for one rank. From SLURM 25.11, it would hide the other ranks' GPUs from their launcher.
        words.append(f"--gpu-bind=per_task:{ranks_per_task * resources.gpus_per_rank}")
    return words


def _asks_per_node(options: list[GpuOption]) -> bool:
    return any(option.name in _PER_NODE for option in options)


def _per_task(resources: Resources, given: list[GpuOption], ranks_per_task: int = 1) -> GpuOption:
    """Return `gpus_per_rank` as an option for each task."""
    return GpuOption("gpus-per-task", {_common_type(resources, given): ranks_per_task * resources.gpus_per_rank})


def _per_node(resources: Resources, given: list[GpuOption]) -> GpuOption:
    """Return `gpus_per_rank` as an option for each node. SLURM rejects one that contradicts the job's other options."""
    shares = [_count_in_job(option, resources) // resources.nodes for option in given]
    count = max([resources.tasks_per_node * resources.gpus_per_rank, *shares])
    return GpuOption("gpus-per-node", {_common_type(resources, given): count})


def _common_type(resources: Resources, given: list[GpuOption]) -> str:
    """Return the type of GPU that the job's options name, or else `gpu_type`."""
    types = {gpu_type for option in given for gpu_type in option.counts}
    return types.pop() if len(types) == 1 else resources.gpu_type or ""


def _given_options(resources: Resources) -> list[GpuOption]:
    """Return the options for GPUs in `resources.sbatch` and, without `gpus_per_rank`, in sbatch's variables.

    Ranks that share a node also get an option for each node, if there is none.
    """
    options, per_node = [], {"": resources.tasks_per_node * resources.gpus_per_rank}
    for name in _OPTIONS:
        inherited = None if resources.gpus_per_rank else os.environ.get(f"SBATCH_{name.upper().replace('-', '_')}")
        value = resources.sbatch_options.get(name, inherited)
        if value is True and name in _PER_NODE:
            options.append(GpuOption(name, per_node))
        elif value:
            options.append(_parse_option(name, str(value)))
    options = [option for option in options if option.count]
    if resources.gpus_per_rank and resources.ranks > resources.nodes and not _asks_per_node(options):
        # With --gpus-per-task, SLURM 22.05 refuses a launcher's task the GPUs of several ranks. It also hides the other
        # ranks' GPUs from NCCL. Rejected: adding --gpu-bind=none. Up to 23.02 that unsets CUDA_VISIBLE_DEVICES, so
        # without cgroups all jobs on a node would take its first GPUs.
        options.append(_per_node(resources, options))
    return [_with_type(option, resources.gpu_type) for option in options]


def _parse_option(name: str, value: str) -> GpuOption:
    """Parse a value such as `4`, `a100:4` or `gpu:a100:4,tmp:10G`."""
    counts, others = {}, []
    for entry in map(str.strip, value.split(",")):
        if name in _GPU_PREFIXES and not _GPU_NAME.match(entry):
            others.append(entry)
            continue
        parts = re.split("[:=]", _GPU_NAME.sub("", entry, count=1) if name in _GPU_PREFIXES else entry)
        count = int(parts.pop()) if parts[-1].isdecimal() else 1
        counts[":".join(parts)] = count
    return GpuOption(name, counts, tuple(others))


def _with_type(option: GpuOption, gpu_type: str | None) -> GpuOption:
    if not gpu_type:
        return option
    if option.counts.keys() - {"", gpu_type}:
        raise ConfigError(
            f"resources.gpu_type: got {gpu_type}, but resources.sbatch.{option.name} asks for {option.value}; name the "
            f"type once, or set gpu_type: null"
        )
    return replace(option, counts={gpu_type: option.count})


def _count_in_job(option: GpuOption, resources: Resources) -> int:
    if option.name in _PER_NODE:
        return option.count * resources.nodes
    if option.name in _PER_TASK:
        return option.count * resources.nodes * resources.tasks_per_node
    if option.name == "gpus-per-socket":
        return option.count * resources.nodes * (_number_option(resources, "sockets-per-node") or 1)
    return option.count


def _number_option(resources: Resources, name: str) -> int:
    value = str(resources.sbatch_options.get(name, ""))
    return int(value) if value.isdecimal() else 0


def _check_count(option: GpuOption, resources: Resources) -> None:
    """Raise ConfigError if an option has too few GPUs for the ranks, or if the runs of a job cannot share them."""
    given = f"resources.sbatch.{option.name}: got {option.value}"
    held, needed = _count_in_job(option, resources), resources.ranks * resources.side_by_side * resources.gpus_per_rank
    if held < needed:
        raise ConfigError(
            f"{given}, which is {format_count(held, 'GPU')} for a job, but its ranks need {needed} "
            f"(resources.gpus_per_rank); raise it, or set it to false"
        )
    if option.name not in _PER_TASK and any(count % resources.side_by_side for count in option.counts.values()):
        raise ConfigError(
            f"{given}, which {resources.side_by_side} runs side by side cannot share evenly; ask for a multiple of "
            f"{resources.side_by_side}, or use resources.gpus_per_rank instead"
        )
