"""The SLURM backend: submit job arrays through submitit, query their states, and cancel them."""

import os
import re
import secrets
import shlex
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.locks.atomic_write import replacing_atomically
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.clusters import slurm_cli
from structlearn.jobs.clusters.gpu_request import job_gpu_options
from structlearn.jobs.clusters.setup_lines import checked_setup_lines
from structlearn.jobs.clusters.slurm_cli import require_command, run_slurm_command
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.state.job_names import (
    CLUSTER_VARIABLE,
    group_by_cluster,
    job_log_path,
    join_job_name,
    split_job_name,
)
from structlearn.jobs.sweep.state.run_states import SchedulerState

_PENDING_STATES: Final = frozenset(
    {"PENDING", "CONFIGURING", "REQUEUED", "REQUEUE_HOLD", "REQUEUE_FED", "SPECIAL_EXIT", "RESV_DEL_HOLD"}
)


def check_request(resources: Resources) -> None:
    """Raise ConfigError if no valid batch script has these resources."""
    if find_spec("submitit") is None:
        raise ConfigError("--cluster slurm needs submitit, which is missing here; pip install submitit")
    if len(resources.memory_keys) > 1:
        raise ConfigError(
            f"resources: got {' and '.join(resources.memory_keys)}, but SLURM takes one request for memory; keep one"
        )
    job_gpu_options(resources)
    checked_setup_lines(resources.setup)


def submit_jobs(
    calls: Sequence[Callable[[], object]], resources: Resources, logs: Path, name: str
) -> Iterator[list[str]]:
    """Submit jobs in as many arrays as SLURM's size limit requires; yield the job names of each array in order.

    Args:
        calls: the function that each job calls in its batch script; it is pickled.
        resources: the resources of each job.
        logs: the folder for submitit's files.
        name: the job name that squeue shows.

    Raises:
        QueueFullError: the queue has no room for all jobs. The accepted ones have been yielded.
        RunError: SLURM is not available, or rejects the jobs.
    """
    require_command("sbatch")
    slurm_cli.check_log_folder(logs)
    configs = slurm_cli.cluster_configs(resources)
    limit = _array_limit(configs)
    # Where there are several clusters, the next shell or login node may have another default.
    shared = "slurmdbd" in configs[0].get("AccountingStorageType", "")
    # No registered cluster at all means that the database is down.
    several = slurm_cli.requested_clusters(resources) or (shared and len(slurm_cli.registered_clusters()) != 1)
    default = configs[0].get("ClusterName", "") if several else ""
    with_room = len(configs)
    while calls:
        names, full = _submit_array(calls[:limit], resources, logs.absolute(), name, default)
        yield names
        calls, with_room = calls[len(names) :], with_room - (full is not None)
        if full and not with_room:  # continuing would submit a tiny array whenever a job ends
            raise full


def _submit_array(
    calls: Sequence[Callable[[], object]], resources: Resources, logs: Path, name: str, default: str
) -> tuple[list[str], slurm_cli.QueueFullError | None]:
    """Submit one array, or as much of it as fits; return (the job names, the error if not all were accepted).

    `default` is the cluster to put in the job names unless sbatch reports another; if empty, names have no cluster.
    With a cluster, the array gets its own folder: files are named by job id, and sbatch chooses the cluster only after
    the path is fixed.
    """
    token = secrets.token_hex(6)
    folder = logs / f".{token}" if default else logs
    folder.mkdir(parents=True, exist_ok=True)
    file, size, full = folder / f".{token}.sh", len(calls), None
    while True:
        text = _batch_script(resources, folder, name, size)
        file.write_bytes(os.fsencode(text))
        env = slurm_cli.sbatch_environment([*re.findall(r"^#SBATCH --([\w-]+)", text, re.MULTILINE), *resources.sbatch])
        try:
            number, cluster = slurm_cli.submit_script(file, env)
            break
        except RunError as error:
            if isinstance(error, slurm_cli.QueueFullError):
                # A site's filter may refuse what --test-only has accepted. Halving bounds the number of attempts.
                size = slurm_cli.largest_accepted_array(file, env, size // 2 + 1 if full else size)
                full = error
                if size:
                    continue
            file.unlink()
            if default:
                folder.rmdir()
            raise
    cluster = cluster or default
    numbers = [f"{number}_{index}" for index in range(size)] if size > 1 else [number]
    file.replace(folder / f"{number}_submission.sh")
    if cluster:
        link = job_log_path(logs, join_job_name(number, cluster)).parent
        link.unlink(missing_ok=True)  # job ids wrap around
        link.symlink_to(folder.relative_to(logs))
    for job, call in zip(numbers, calls, strict=False):
        _write_job_pickle(partial(_on, cluster, call) if cluster else call, folder / f"{job}_submitted.pkl", resources)
    return [join_job_name(job, cluster) for job in numbers], full


def _write_job_pickle(call: Callable[[], object], file: Path, resources: Resources) -> None:
    """Write the pickle from which submitit loads a job's function. A job that starts earlier waits a minute for it."""
    from submitit.core.utils import DelayedSubmission

    delayed = DelayedSubmission(call)
    delayed.set_timeout(resources.timeout_min, max_num_timeout=3)  # submitit's default
    with replacing_atomically(file, durable=False) as temporary:
        delayed.dump(temporary)


def _on(cluster: str, call: Callable[[], object]) -> object:
    """Call a job's function on `cluster`, so that the job knows its full name and queries the cluster it runs on.

    The pickles of queued jobs refer to this function by name: do not rename or move it.
    """
    os.environ[CLUSTER_VARIABLE] = cluster
    for key in ("SLURM_CLUSTERS", "SBATCH_CLUSTERS"):  # a module of resources.setup may have set them
        os.environ.pop(key, None)
    return call()


def submit_job(call: Callable[[], object], resources: Resources, logs: Path, name: str) -> str:
    """Submit one job; return its name. Raises RunError."""
    ((taken,),) = submit_jobs([call], resources, logs, name)
    return taken


def array_sizes(resources: Resources, count: int) -> list[int]:
    """Return the sizes of the arrays that `count` jobs need. This works without SLURM, too."""
    try:
        limit = _array_limit(slurm_cli.cluster_configs(resources))
    except RunError:  # the limit is not known here: assume one array
        limit = count
    return [min(limit, count - start) for start in range(0, count, limit)]


def preview_scripts(resources: Resources, logs: Path, name: str, count: int) -> str:
    """Return the batch scripts of `count` jobs, one for each array. This works without SLURM, too."""
    slurm_cli.check_log_folder(logs)
    sizes = array_sizes(resources, count)
    texts = {size: _batch_script(resources, logs, name, size) for size in dict.fromkeys(sizes)}
    return "\n".join(
        f"{format_count(sizes.count(size), 'array')} of {format_count(size, 'job')}:\n{text}"
        if len(sizes) > 1
        else text
        for size, text in texts.items()
    )


def _batch_script(resources: Resources, folder: Path, name: str, size: int) -> str:
    """Return the batch script of an array, or of a single job, whose files go into `folder`.

    In a path, % starts a pattern, and sbatch reads %% as a literal % (20.11 to 26.05). submitit (1.5) has no such
    escape, so it receives such a folder as an open file descriptor.
    """
    from submitit.slurm.slurm import _make_sbatch_string  # submitit has no public function for this

    path = str(folder.absolute())
    executor = make_executor(resources, Path("/proc/self/fd/9") if "%" in path else folder, name)
    command = executor._submitit_command_str + (f" 9<{shlex.quote(path)}" if "%" in path else "")  # noqa: SLF001
    output = job_log_path(Path(path.replace("%", "%%")), "%A_%a" if size > 1 else "%j")
    executor.parameters["additional_parameters"]["output"] = output
    return str(_make_sbatch_string(command, folder, **executor.parameters, map_count=size if size > 1 else None))


def make_executor(resources: Resources, logs: Path, name: str) -> Any:
    """Return a submitit executor configured with the given resources."""
    import submitit

    class Executor(submitit.SlurmExecutor):
        """An executor that works without srun, so that a laptop can show what sbatch would receive."""

        @classmethod
        def affinity(cls) -> int:
            return 2

    needs = slurm_cli.pin_clusters(resources)
    options: dict[str, Any] = {
        "job_name": name,
        "nodes": needs.nodes,
        "ntasks_per_node": needs.tasks_per_node,
        "cpus_per_task": needs.cpus_per_rank,
        "time": needs.timeout_min,
        "array_parallelism": needs.parallel,
        "signal_delay_s": needs.signal_s,
        "use_srun": False,
        "setup": [*slurm_cli.settings_lines(), *checked_setup_lines(needs.setup)],
        "stderr_to_stdout": True,
    }
    named = {"partition": needs.partition, "account": needs.account, "qos": needs.qos, "constraint": needs.constraint}
    named["wckey"] = slurm_cli.submit_environment().get("SBATCH_WCKEY")  # the user's wckey overrides submitit's
    options |= {key: value for key, value in named.items() if value is not None}
    if needs.mem_gb is not None:
        options["mem"] = f"{needs.side_by_side * needs.mem_mb}M"
    asked = {**needs.sbatch_options, **job_gpu_options(needs)}
    more = ({} if "no-requeue" in asked else {"requeue": True}) | asked
    options["additional_parameters"] = {key: value for key, value in more.items() if value is not False}
    executor = Executor(folder=logs)
    executor.update_parameters(**options)
    return executor


def query_job_states(names: Sequence[str]) -> dict[str, SchedulerState] | None:
    """Query each cluster once; return the states of the jobs it still has, or None if one does not respond."""
    try:
        rows = _squeue_rows(names, "%i|%T")
    except RunError:
        return None
    return {job: "pending" if state in _PENDING_STATES else "running" for job, state in rows}


def query_pending_reasons(names: Sequence[str]) -> dict[str, str]:
    """Return SLURM's reasons why jobs are pending, with the command to run where the user has to act."""
    try:
        rows = _squeue_rows(names, "%i|%r|%S", "--states=pending")
    except RunError:
        return {}
    return {job: _explain_reason(job, reason, start) for job, reason, start in rows}


def _squeue_rows(names: Sequence[str], form: str, *options: str) -> list[list[str]]:
    """Return squeue's rows for these jobs of any user, split into fields. Jobs it no longer knows are omitted."""
    rows = []
    for cluster, numbers in group_by_cluster(names).items():
        arrays = ",".join(dict.fromkeys(number.partition("_")[0] for number in numbers))
        line = ("squeue", "--noheader", "--array", f"--jobs={arrays}", f"--format={form}", *options)
        try:
            output = run_slurm_command(*line, cluster=cluster)
        except slurm_cli.SlurmCommandError as error:
            if "Invalid job id" in error.problem:  # SLURM no longer knows any of these jobs
                continue
            raise
        fields = ([field.strip() for field in row.split("|")] for row in output.splitlines())
        rows += [[join_job_name(number, cluster), *rest] for number, *rest in fields]
    wanted = set(names)
    return [row for row in rows if row[0] in wanted and len(row) == form.count("|") + 1]


def _explain_reason(job: str, reason: str, start: str) -> str:
    if reason == "BeginTime":
        return f"it resumes at {start.replace('T', ' ')}"
    if reason == "JobArrayTaskLimit":
        return f"{reason}: it starts when another job of the sweep ends; resources.parallel limits how many run at once"
    if reason == "PartitionTimeLimit" or "MaxWallDurationPerJob" in reason:
        return (
            f"{reason}: the job asks for more time than is allowed, so it will not start; run structlearn cancel, "
            f"lower resources.timeout_min, and submit again"
        )
    if "held" in reason.lower():
        number, cluster = split_job_name(job)
        return f"{reason}: scontrol {f'--clusters={cluster} ' if cluster else ''}release {number}"
    return reason


def cancel_jobs(names: Sequence[str]) -> None:
    """Cancel pending and running jobs immediately.

    Raises:
        RunError: a cluster does not respond. The jobs on the other clusters are still cancelled.
    """
    problems = []
    for cluster, numbers in group_by_cluster(names).items():
        try:
            for start in range(0, len(numbers), 500):  # the length of a command line is limited
                run_slurm_command("scancel", *_compress_job_ids(numbers[start : start + 500]), cluster=cluster)
        except RunError as error:
            problems.append(str(error))
    if problems:
        raise RunError("; ".join(problems))


def _compress_job_ids(numbers: Sequence[str]) -> list[str]:
    """Return job ids with the tasks of each array combined into one argument, such as 12_[0,1,5]."""
    arrays: dict[str, list[str]] = {}
    for array, _, index in (number.partition("_") for number in numbers):
        arrays.setdefault(array, []).append(index)
    return [f"{array}_[{','.join(indices)}]" if all(indices) else array for array, indices in arrays.items()]


def _array_limit(configs: Sequence[dict[str, str]]) -> int:
    """Return the maximum number of jobs in an array, on every cluster with one of these configurations."""
    return min(slurm_cli.array_size_limit(config)[0] for config in configs)
