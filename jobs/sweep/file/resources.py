"""The ``resources`` section of a sweep file: what each run asks of the cluster.

These are ranks, cores, GPUs, time limit and SLURM options. The site preset, a YAML file, has their defaults for every
sweep on a cluster. The pickles of queued jobs refer to this module, the class and its fields by name.
"""

import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Annotated, Any, Final

from pydantic import Field

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.loading import validate_section
from structlearn.hpc.config.sections.durations import IN_MINUTES, IN_SECONDS
from structlearn.hpc.config.user_input import normalize_input
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.options import Count, Natural, NonNegative, PathText, Text, section

_SET_BY_STRUCTLEARN: Final = "structlearn sets it; leave it out"
RESERVED_SBATCH_OPTIONS: Final = {
    "time": "set resources.timeout_min", "nodes": "set resources.nodes", "ntasks": "set resources.ranks",
    "ntasks-per-node": "set resources.ranks and resources.nodes", "cpus-per-task": "set resources.cpus_per_rank",
    "mem": "set resources.mem_gb", "partition": "set resources.partition", "account": "set resources.account",
    "qos": "set resources.qos", "constraint": "set resources.constraint",
    "gpus-per-task": "set resources.gpus_per_rank and resources.gpu_type",
    **dict.fromkeys(("array", "signal", "output", "error", "job-name", "open-mode"), _SET_BY_STRUCTLEARN),
    **dict.fromkeys(("parsable", "wait"), _SET_BY_STRUCTLEARN), "test-only": "use structlearn submit --dry-run",
    "export": "ranks need the environment of submit; leave it out",
}  # fmt: skip
"""Options of sbatch that a sweep file must not set, and what to do instead."""
_RESERVED_SRUN_OPTIONS: Final = {
    **dict.fromkeys(
        ("--ntasks", "-n", "--nodes", "-N", "--ntasks-per-node"), "set resources.ranks and resources.nodes"
    ),
    **dict.fromkeys(("--output", "-o", "--error", "-e", "--job-name", "-J"), _SET_BY_STRUCTLEARN),
}
_QUOTED_VALUE: Final = re.compile(r"""^(?P<name>--[\w-]+=)?(?P<quote>["'])(?P<value>[^"']*)(?P=quote)$""")
_SHELL_SUBSTITUTION: Final = re.compile(r"\$\(|`|\$\{(?!\w+\})")
_MEMORY_OPTIONS: Final = ("mem-per-cpu", "mem-per-gpu")
_BINDING_OPTIONS: Final = ("gpu-bind", "tres-bind", "gpus-per-task")
_LONGEST_SIGNAL_S: Final = 65535
"""Largest number of seconds in sbatch's --signal (its manual, 20.11 to 26.05)."""
PRESET_VARIABLE: Final = "STRUCTLEARN_SITE"
"""Environment variable that names a preset to use instead of the one in the home folder; empty disables presets."""
DEFAULT_PRESET: Final = "~/.config/structlearn/site.yaml"
_FORBIDDEN_KEYS: Final = ("ranks", "nodes", "site")
"""Keys that a preset must not set. The number of ranks changes results, and a sweep file means the same everywhere."""


@section
class Resources:
    """Resources of each run of the sweep. With --cluster debug only `ranks` counts: the runs train here, one by one.

    - Jobs inherit the environment of `submit`, with its loaded modules. `SBATCH_*` variables apply to options that the
      sweep does not set. Jobs that a job submits get that same environment, without the results of its `setup`. It
      travels in a variable of the job, and is written into no file of the sweep.
    - A sweep beyond `MaxArraySize` or `max_array_tasks` is split into several arrays.
    - If the queue is too small (`MaxSubmitJobs`), `submit` fills it, exits with 1, and says which `pack` fits. The
      jobs take the other runs that have their resources. Together they ask for further jobs at most every five minutes,
      and also when runs are added or a job leaves some behind. `retry` submits more, too.
    - Where requeueing is off, a stopped run resumes in a new job. If the queue is full then, it waits for `retry`.
    - `sbatch: {clusters: NAME}` submits to another cluster that sees the sweep's folder; with `'a,b'` or `all`, sbatch
      chooses for each array. The default is `SLURM_CLUSTERS` or `SBATCH_CLUSTERS`. Such jobs are named `12_3@NAME`.
      While a cluster does not respond, its requeued runs look stopped, and `cancel` skips them.
    - Jobs have the wckey `submitit`. Where it must be registered, set `sbatch: {wckey: NAME}`.
    - A job does not notice a time limit that is lowered while it runs, nor a preemption notice between two runs of a
      `pack`. SLURM's later signals stop it.
    """

    ranks: Count = 1
    """MPI ranks of a run; each has a device."""
    nodes: Count = 1
    """Nodes that the ranks of a run are spread over, equally many on each. With --cluster local all are on this
    machine."""
    cpus_per_rank: Count = 1
    """CPU cores of each rank, and so its number of threads. SLURM counts a hardware thread as a CPU where nodes have
    hyperthreading; `sbatch: {threads-per-core: 1}` asks for whole cores."""
    gpus_per_rank: Natural = 0
    """GPUs of each rank. With one, the ranks of a node see each other's, which NCCL needs for direct copies, and each
    takes its own; `sbatch: {gpu-bind: 'per_task:1'}` hides them. The job asks with --gpus-per-node if a run's
    ranks share nodes, and otherwise with --gpus-per-task. `sbatch: {gres: true}` or `{gpus-per-node: true}` chooses
    the form. A number there, as in `gres: 'gpu:4'`, is that of the whole job. If torch finds none of a job's GPUs, its
    runs fail unless they have `compute.device: cpu`."""
    gpu_type: Text | None = None
    """SLURM only: the GPU model by the site's name for it, such as a100; null: any."""
    mem_gb: NonNegative | None = None
    """SLURM only: a run's memory on each node; 0: all of it; null: the site's default. SLURM takes only one of this,
    `sbatch: {mem-per-cpu: ...}` and `{mem-per-gpu: ...}`, so the sweep's replaces the preset's."""
    timeout_min: Annotated[Count, IN_MINUTES] = 60
    """SLURM only: time limit of a job in minutes, or as SLURM takes it: mm:ss, h:mm:ss, d-hh, d-hh:mm or d-hh:mm:ss. A
    run that is not done by then saves a checkpoint and resumes in another job, as often as needed. With --cluster local
    there is no limit."""
    signal_s: Annotated[Count, IN_SECONDS] = 120
    """Seconds before SLURM's time limit, or before a preemption, at which a run is told to stop; at most 65535. Allow
    for a checkpoint and a step, or some ten steps on several ranks. SLURM may send its signal up to 60 s early, and
    only once, so the job also signals its ranks itself. `structlearn cancel` waits this long for a checkpoint, and a
    minute more. With --cluster local it is the time that a script has to stop.
    """
    parallel: Count = 256
    """Maximum number of jobs of one array that run at the same time. Runs with other resources, and jobs beyond SLURM's
    largest array, are in arrays of their own; `submit` then says how many jobs can run at once.
    With --cluster local, all submissions together also use no more than this
    machine's CPU cores and GPUs."""
    pack: Count = 1
    """Number of runs that one job trains, one after the other: for runs of a minute, which would queue for longer, and
    for sites that allow a user few jobs."""
    side_by_side: Count = 1
    """SLURM only: number of runs that one job trains at the same time, for sites that allocate whole nodes. Each has
    its own GPUs, cores and `mem_gb` on the job's `nodes`. A job gets `side_by_side` times `pack` runs, and starts the
    next when one ends. With --cluster local, runs always share the machine in this way."""
    partition: Text | None = None
    """SLURM's partition; null: the site's default."""
    account: Text | None = None
    """SLURM's account."""
    qos: Text | None = None
    """SLURM's quality of service."""
    constraint: Text | None = None
    """SLURM only: features that nodes must have."""
    mpi: Text | None = None
    """srun's --mpi; null: by the library that the ranks' mpi4py loads, which is pmi2 for MPICH, pmix for Open MPI, and
    cray_shasta for Cray MPICH. An MPICH built for PMIx needs pmix. Intel MPI needs pmi2, and
    `export I_MPI_PMI_LIBRARY=/PATH/libpmi2.so` (SLURM's own) in `setup`. With `none`, or without mpi4py, the ranks
    connect through torch.distributed, which cannot carry asynchronous exchanges.
    """
    setup: tuple[Text, ...] = ()
    """SLURM only: shell commands that run before the ranks start, such as `module load`. Their time counts toward the
    job's limit. A line that fails ends the job, unless it ends with `|| true` or has the form `[ CONDITION ] && ...`.
    """
    python: Text | None = None
    """SLURM only: the command that starts a rank's Python, such as `apptainer exec --nv image.sif python`, or `python`
    as `setup` leaves it; null: the Python of `submit`. It needs the same version of structlearn. The job expands `~/`
    and, outside single quotes, exported variables. A script's `command` starts in that environment too.
    """
    srun: tuple[Text, ...] = ()
    """SLURM only: further options of the srun that starts a run, one in each entry, such as
    `--container-image=$SCRATCH/torch.sqsh`. The job expands `~/` and exported variables."""
    sbatch: Annotated[dict[str, str | int | bool], Field()] = Field(default_factory=dict)
    """SLURM only: further options of sbatch, by their long names without dashes; true: an option without a value."""
    site: PathText | None = None
    """The site's preset: a YAML file with keys of `resources`, except `ranks`, `nodes` and `site`. They apply where the
    sweep does not set them, in `sbatch` option by option. Left out: the file that STRUCTLEARN_SITE names, else
    ~/.config/structlearn/site.yaml if it exists. An explicit null: no preset. `retry` uses the values of the last
    `submit`.
    """

    @property
    def has_own_environment(self) -> bool:
        """Whether the ranks may have packages and programs that `submit` does not see."""
        return bool(self.python or self.setup or self.srun)

    @property
    def tasks_per_node(self) -> int:
        """The number of ranks on each node of a job, of all the runs that it trains at a time."""
        return self.side_by_side * self.ranks // self.nodes

    @property
    def mem_mb(self) -> int:
        """`mem_gb` in SLURM's unit; 0 if it sets no limit."""
        return round((self.mem_gb or 0) * 1024)

    @property
    def memory_keys(self) -> list[str]:
        """The keys that ask for memory."""
        options = [f"sbatch.{name}" for name in _MEMORY_OPTIONS if self.sbatch_options.get(name, False) is not False]
        return options if self.mem_gb is None else ["mem_gb", *options]

    @property
    def sbatch_options(self) -> dict[str, str | int | bool]:
        """`sbatch`, with the names spelled as sbatch does."""
        return _normalize_sbatch_options(self.sbatch)

    @property
    def srun_words(self) -> list[str]:
        """`srun` as arguments: an entry `--name value` is two. A value loses its quotes, as in a shell."""
        words = []
        for entry in map(str.strip, self.srun):
            words += entry.split(maxsplit=1) if re.match(r"-[\w-]+\s", entry) else [entry]
        return [_QUOTED_VALUE.sub(r"\g<name>\g<value>", word) for word in words]

    @property
    def srun_names(self) -> list[str]:
        """The names of the options in `srun`, with their dashes."""
        options = [word for word in self.srun_words if word.startswith("-")]
        return [word.partition("=")[0] if word.startswith("--") else word[:2] for word in options]

    @property
    def ranks_see_node_gpus(self) -> bool:
        """Whether ranks share a node and see each other's GPUs. Each then takes the one of its local rank."""
        bound = any(self.sbatch_options.get(name) or f"--{name}" in self.srun_names for name in _BINDING_OPTIONS)
        return self.gpus_per_rank == 1 and self.ranks > self.nodes and not bound

    def problems(self) -> list[str]:
        """Return a message for each setting that is not allowed, or does not fit the others."""
        found = []
        if self.ranks % self.nodes:
            found.append(
                f"resources.nodes: got {self.nodes}, but {format_count(self.ranks, 'rank')} cannot be spread evenly "
                f"over them"
            )
        if self.signal_s > _LONGEST_SIGNAL_S:
            found.append(
                f"resources.signal_s: got {self.signal_s}, but SLURM takes at most {_LONGEST_SIGNAL_S}; give it the "
                f"seconds that a step and a checkpoint take"
            )
        elif self.signal_s >= 60 * self.timeout_min:
            found.append(
                f"resources.signal_s: got {self.signal_s}, but jobs have {60 * self.timeout_min} s "
                f"(resources.timeout_min), so they would be stopped as they start; lower it"
            )
        texts = (self.partition, self.account, self.qos, self.constraint, *self.sbatch, *self.sbatch.values())
        found += [
            f"resources: got {text!r}, but an option of sbatch is one line; remove the line break"
            for text in texts
            if "\n" in str(text)
        ]
        for key in self.sbatch:
            if key.lstrip("-") != key or not key:
                found.append(f"resources.sbatch: got {key!r}; options are named without dashes, as in exclusive: true")
            elif key.replace("_", "-") in RESERVED_SBATCH_OPTIONS:
                found.append(f"resources.sbatch.{key}: {RESERVED_SBATCH_OPTIONS[key.replace('_', '-')]}")
        if self.gpu_type is not None and not re.fullmatch(r"[^\s:,=]+", self.gpu_type):
            found.append(
                f"resources.gpu_type: got {self.gpu_type!r}, but it is one model, such as a100; the number goes into "
                f"resources.gpus_per_rank"
            )
        return found + self._python_problems() + self._srun_problems() + self._substitution_problems()

    def _substitution_problems(self) -> list[str]:
        texts = [("python", self.python or ""), *(("srun", entry) for entry in self.srun)]
        return [
            f"resources.{key}: got {text!r}, but only $NAME and ${{NAME}} are expanded; export the value in "
            f"resources.setup"
            for key, text in texts
            if _SHELL_SUBSTITUTION.search(re.sub(r"\\.|'[^']*'", "", text))  # those are for an inner shell
        ]

    def _python_problems(self) -> list[str]:
        if self.python is None:
            return []
        given = f"resources.python: got {self.python!r}"
        try:
            words = shlex.split(self.python)
        except ValueError as error:
            return [f"{given}: {str(error).lower()}; write it as in a shell"]
        if not words or words[0] == "srun" or any(word in {"&&", "||", "|"} or word.endswith(";") for word in words):
            advice = "put earlier commands into resources.setup, and srun's options into resources.srun"
            return [f"{given}, but it is one command, such as apptainer exec image.sif python; {advice}"]
        return []

    def _srun_problems(self) -> list[str]:
        reserved = dict(_RESERVED_SRUN_OPTIONS)
        if self.side_by_side > 1:
            reserved |= dict.fromkeys(("--overlap", "--whole"), "runs side by side need their own devices; remove it")
        found = [f"resources.srun: {name}: {reserved[name]}" for name in self.srun_names if name in reserved]
        for before, word in zip(["", *self.srun_words], self.srun_words, strict=False):
            is_value = before.startswith("-") and "=" not in before
            if " --" in word or not (word.startswith("-") or is_value):
                found.append(
                    f"resources.srun: got {word!r}, but each entry is one option, such as --cpu-bind=cores; a program "
                    f"goes into resources.python, and an entry with commas needs quotes"
                )
        return found


@section
class FallbackResources:
    """Guesses for keys of `resources`, in a file that is meant for any cluster. `resources` and the preset win."""

    cpus_per_rank: Count | None = None
    """CPU cores of each rank; null: no guess."""
    mem_gb: NonNegative | None = None
    """A run's memory on each node; null: no guess. It is never used with a preset, not even with one that asks for no
    memory, because some sites refuse any such request."""
    timeout_min: Annotated[Count, IN_MINUTES] | None = None
    """Time limit of a job, written as in `resources`; null: no guess."""


def apply_site_preset(
    resources: Resources, given: Mapping[str, Any], fallback: FallbackResources | None = None
) -> Resources:
    """Return resources with the preset's values for the keys missing from `given`, and with its path as `site`.

    The options under `sbatch` are merged one by one. The sweep's request for memory replaces the preset's in any form.
    The `fallback` supplies the keys that neither has.

    Raises:
        ConfigError: the preset is unreadable or invalid.
    """
    named = resources.site if "site" in given else _default_preset_path()
    guesses = {key: value for key, value in asdict(fallback or FallbackResources()).items() if value is not None}
    if named or resources.memory_keys:
        guesses.pop("mem_gb", None)
    if not named:
        return replace(resources, **{key: value for key, value in guesses.items() if key not in given})
    path = Path(named).absolute()
    values = guesses | _read_preset(path)
    options = _normalize_sbatch_options(values.get("sbatch", {}))
    if resources.memory_keys:
        values.pop("mem_gb", None)
        options = {name: value for name, value in options.items() if name not in _MEMORY_OPTIONS}
    options |= resources.sbatch_options
    rest = {key: value for key, value in values.items() if key not in given}
    rest |= {"sbatch": options, "site": str(path)}
    return replace(resources, **rest)


def _default_preset_path() -> str:
    home = os.path.expanduser(DEFAULT_PRESET)  # noqa: PTH111 - pathlib raises if there is no home
    return os.environ.get(PRESET_VARIABLE, home if os.path.lexists(home) else "")


def _normalize_sbatch_options(options: Mapping[str, Any]) -> dict[str, Any]:
    return {"clusters" if key == "cluster" else key.replace("_", "-"): value for key, value in options.items()}


def _read_preset(path: Path) -> dict[str, Any]:
    """Return the validated values of a preset. Its keys are at the top level, or under `resources` as in a sweep."""
    try:
        values = yaml_io.load_yaml(path) or {}
    except OSError as error:
        raise ConfigError(
            f"resources.site: {path} cannot be read ({error.strerror}); give the path of a YAML file, or null for none"
        ) from None
    if isinstance(values, dict) and list(values) == ["resources"]:
        values = values["resources"] or {}
    if not isinstance(values, dict):
        raise ConfigError(f"{path}: got {values!r}, but a preset has keys of resources; write them as partition: NAME")
    values = normalize_input(values, Resources)
    try:
        checked = validate_section(values, Resources)
    except ConfigError as error:
        raise ConfigError([f"{path}: {problem}" for problem in error.problems]) from None
    problems = [f"{key}: not allowed in a preset; set it in the sweep file" for key in _FORBIDDEN_KEYS if key in values]
    texts = Resources(sbatch=checked.sbatch, srun=checked.srun, python=checked.python, gpu_type=checked.gpu_type)
    if problems := problems + texts.problems():
        raise ConfigError([f"{path}: {problem}" for problem in problems])
    return {key: getattr(checked, key) for key in values}


def group_by_resources(runs: Sequence[tuple[str, Resources]]) -> list[tuple[Resources, list[str]]]:
    """Group runs by their resources, in the order in which these first appear."""
    found: list[tuple[Resources, list[str]]] = []
    for run, resources in runs:
        known = next((group for needs, group in found if needs == resources), None)
        if known is None:
            found.append((resources, known := []))
        known.append(run)
    return found
