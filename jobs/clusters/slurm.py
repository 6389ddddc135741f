"""SLURM: submit arrays of jobs through submitit, and ask the scheduler about them."""

import os
import re
import secrets
import shlex
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.errors import RunError
from structlearn.jobs.clusters import asking, sbatch
from structlearn.jobs.clusters.asking import ask as ask  # noqa: PLC0414 - offered here, too
from structlearn.jobs.clusters.asking import check_there as check_there  # noqa: PLC0414
from structlearn.jobs.sweep import jobname
from structlearn.jobs.sweep.resources import Resources
from structlearn.jobs.sweep.states import Scheduled

_WAITING: Final = frozenset(
    {"PENDING", "CONFIGURING", "REQUEUED", "REQUEUE_HOLD", "REQUEUE_FED", "SPECIAL_EXIT", "RESV_DEL_HOLD"}
)


def submit(calls: Sequence[Callable[[], object]], resources: Resources, logs: Path, name: str) -> Iterator[list[str]]:
    """Submit jobs to SLURM, in as many arrays as its limit requires; yield the names of each array's jobs in order.

    Args:
        calls: the function that each job calls in its batch script; pickled.
        resources: the resources of each job.
        logs: the folder for submitit's files.
        name: the jobs' name, as squeue shows it.

    Raises:
        FullError: the queue has no room for all jobs. Those that it had room for were yielded.
        RunError: there is no SLURM here, or it refuses.
    """
    check_there("sbatch")
    sbatch.check_folder(logs)
    configs = asking.configurations(resources)
    limit = min(asking.largest_array(config)[0] for config in configs)
    # Where there are several clusters, the next shell or login node may have another default.
    shared = "slurmdbd" in configs[0].get("AccountingStorageType", "")
    several = asking.wanted(resources) or (shared and len(asking.registered()) != 1)  # none: the database is away
    default = configs[0].get("ClusterName", "") if several else ""
    with_room = len(configs)
    while calls:
        names, full = _array(calls[:limit], resources, logs.absolute(), name, default)
        yield names
        calls, with_room = calls[len(names) :], with_room - (full is not None)
        if full and not with_room:  # to go on would make a tiny array whenever a job ends
            raise full


def _array(
    calls: Sequence[Callable[[], object]], resources: Resources, logs: Path, name: str, default: str
) -> tuple[list[str], sbatch.FullError | None]:
    """Submit one array, or as much of it as there is room for; return (its jobs' names, why not all were taken).

    `default` is the cluster in their names unless sbatch tells another; empty: they have none. With a cluster, the
    array has a folder of its own: files are named by numbers, and sbatch chooses the cluster after the path is fixed.
    """
    token = secrets.token_hex(6)
    folder = logs / f".{token}" if default else logs
    folder.mkdir(parents=True, exist_ok=True)
    file, size, full = folder / f".{token}.sh", len(calls), None
    while True:
        text = _script(resources, folder, name, size)
        file.write_bytes(os.fsencode(text))
        env = sbatch.environment([*re.findall(r"^#SBATCH --([\w-]+)", text, re.MULTILINE), *resources.sbatch])
        try:
            number, cluster = sbatch.send(file, env)
            break
        except RunError as error:
            if isinstance(error, sbatch.FullError) and (size := sbatch.room(file, env, size)):
                full = error
                continue
            file.unlink()
            if default:
                folder.rmdir()
            raise
    cluster = cluster or default
    numbers = [f"{number}_{index}" for index in range(size)] if size > 1 else [number]
    file.replace(folder / f"{number}_submission.sh")
    if cluster:
        link = jobname.log(logs, jobname.joined(number, cluster)).parent
        link.unlink(missing_ok=True)  # a cluster's numbers come round again
        link.symlink_to(folder.relative_to(logs))
    for job, call in zip(numbers, calls, strict=False):
        _leave(partial(_on, cluster, call) if cluster else call, folder / f"{job}_submitted.pkl", resources)
    return [jobname.joined(job, cluster) for job in numbers], full


def _leave(call: Callable[[], object], file: Path, resources: Resources) -> None:
    """Write the file from which submitit loads a job's function. A job that starts sooner waits a minute for it."""
    from submitit.core.utils import DelayedSubmission

    delayed, draft = DelayedSubmission(call), file.with_suffix(".tmp")
    delayed.set_timeout(resources.timeout_min, max_num_timeout=3)  # submitit's default
    delayed.dump(draft)
    draft.replace(file)


def _on(cluster: str, call: Callable[[], object]) -> object:
    """Call a job's function, with the cluster of its name. Its commands ask the cluster on which it runs."""
    os.environ[jobname.CLUSTER] = cluster
    for key in ("SLURM_CLUSTERS", "SBATCH_CLUSTERS"):  # a module of resources.setup may have set them
        os.environ.pop(key, None)
    return call()


def submit_one(call: Callable[[], object], resources: Resources, logs: Path, name: str) -> str:
    """Submit one job; return its name. Raises RunError."""
    ((taken,),) = submit([call], resources, logs, name)
    return taken


def preview(resources: Resources, logs: Path, name: str, count: int) -> str:
    """Return the batch scripts of `count` jobs, one for each array. This works without SLURM, too."""
    sbatch.check_folder(logs)
    try:
        limit = array_limit(resources)
    except RunError:  # the limit is not known here: assume one array
        limit = count
    sizes = [min(limit, count - start) for start in range(0, count, limit)]
    texts = {size: _script(resources, logs, name, size) for size in dict.fromkeys(sizes)}
    return "\n".join(
        f"{sizes.count(size)} array(s) of {size} job(s):\n{text}" if len(sizes) > 1 else text
        for size, text in texts.items()
    )


def _script(resources: Resources, folder: Path, name: str, size: int) -> str:
    """Return the batch script of an array, or of a single job, whose files are in a folder.

    In a path, % begins a pattern. sbatch takes %% for the sign itself (20.11 to 26.05). submitit (1.5) has no such
    form, so it gets such a folder as an open descriptor.
    """
    from submitit.slurm.slurm import _make_sbatch_string  # submitit has no public function for this

    path = str(folder.absolute())
    made = executor(resources, Path("/proc/self/fd/9") if "%" in path else folder, name)
    command = made._submitit_command_str + (f" 9<{shlex.quote(path)}" if "%" in path else "")  # noqa: SLF001
    output = jobname.log(Path(path.replace("%", "%%")), "%A_%a" if size > 1 else "%j")
    made.parameters["additional_parameters"]["output"] = output
    return str(_make_sbatch_string(command, folder, **made.parameters, map_count=size if size > 1 else None))


def executor(resources: Resources, logs: Path, name: str) -> Any:
    """Return submitit's executor, with all that the resources ask for."""
    import submitit

    class Executor(submitit.SlurmExecutor):
        """An executor that needs no srun: on a laptop, it shows what sbatch would get."""

        @classmethod
        def affinity(cls) -> int:
            return 2

    needs = asking.pinned(resources)
    options: dict[str, Any] = {
        "job_name": name,
        "nodes": needs.nodes,
        "ntasks_per_node": needs.ranks // needs.nodes,
        "cpus_per_task": needs.cpus_per_rank,
        "time": needs.timeout_min,
        "array_parallelism": needs.parallel,
        "signal_delay_s": needs.signal_s,
        "use_srun": False,
        "setup": list(needs.setup),
        "stderr_to_stdout": True,
    }
    named = {"partition": needs.partition, "account": needs.account, "qos": needs.qos, "constraint": needs.constraint}
    named["wckey"] = os.environ.get("SBATCH_WCKEY")  # the user's comes before submitit's own
    options |= {key: value for key, value in named.items() if value is not None}
    if needs.mem_gb is not None:
        options["mem"] = f"{round(needs.mem_gb * 1024)}M"
    if needs.gpus_per_rank:
        options["gpus_per_task"] = needs.gpus_per_rank
    asked = {key.replace("_", "-"): value for key, value in needs.sbatch.items()}
    more = ({} if "no-requeue" in asked else {"requeue": True}) | asked
    options["additional_parameters"] = {key: value for key, value in more.items() if value is not False}
    made = Executor(folder=logs)
    made.update_parameters(**options)
    return made


def scheduled(names: Sequence[str]) -> dict[str, Scheduled] | None:
    """Ask each cluster once which of these jobs it has; return their states by name, or None if one does not answer."""
    try:
        rows = _rows(names, "%i|%T")
    except RunError:
        return None
    return {job: "pending" if state in _WAITING else "running" for job, state in rows}


def reasons(names: Sequence[str]) -> dict[str, str]:
    """Return why jobs wait, in SLURM's words, with what to do if the user has to act."""
    try:
        rows = _rows(names, "%i|%r|%S", "--states=pending")
    except RunError:
        return {}
    return {job: _in_words(job, reason, start) for job, reason, start in rows}


def _rows(names: Sequence[str], form: str, *options: str) -> list[list[str]]:
    """Return what squeue says of these jobs of any user, in fields. Jobs that it has forgotten are left out."""
    rows = []
    for cluster, numbers in jobname.by_cluster(names).items():
        arrays = ",".join(dict.fromkeys(number.partition("_")[0] for number in numbers))
        line = ("squeue", "--noheader", "--array", f"--jobs={arrays}", f"--format={form}", *options)
        try:
            said = ask(*line, cluster=cluster)
        except RunError as error:
            if "Invalid job id" in str(error):  # it has forgotten all of them
                continue
            raise
        fields = ([field.strip() for field in row.split("|")] for row in said.splitlines())
        rows += [[jobname.joined(number, cluster), *rest] for number, *rest in fields]
    wanted = set(names)
    return [row for row in rows if row[0] in wanted and len(row) == form.count("|") + 1]


def _in_words(job: str, reason: str, start: str) -> str:
    if reason == "BeginTime":
        return f"it goes on at {start.replace('T', ' ')}"
    if "held" in reason.lower():
        number, cluster = jobname.split(job)
        return f"{reason}: scontrol {f'--clusters={cluster} ' if cluster else ''}release {number}"
    return reason


def cancel(names: Sequence[str]) -> None:
    """End jobs that wait or run, at once.

    Raises:
        RunError: a cluster does not answer. The jobs of the others are ended.
    """
    problems = []
    for cluster, numbers in jobname.by_cluster(names).items():
        try:
            for start in range(0, len(numbers), 500):  # the length of a command line is limited
                ask("scancel", *_together(numbers[start : start + 500]), cluster=cluster)
        except RunError as error:
            problems.append(str(error))
    if problems:
        raise RunError("; ".join(problems))


def _together(numbers: Sequence[str]) -> list[str]:
    """Return jobs with those of an array in one word, such as 12_[0,1,5]."""
    arrays: dict[str, list[str]] = {}
    for array, _, index in (number.partition("_") for number in numbers):
        arrays.setdefault(array, []).append(index)
    return [f"{array}_[{','.join(indices)}]" if all(indices) else array for array, indices in arrays.items()]


def array_limit(resources: Resources | None = None) -> int:
    """Return the maximum number of jobs in an array, on every cluster that jobs with these resources may go to."""
    return min(asking.largest_array(config)[0] for config in asking.configurations(resources or Resources()))
