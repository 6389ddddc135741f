"""Turn the output of the SLURM test job, or its state in the queue, into findings with advice."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.machine.cores_and_mpi import SLINGSHOT_ADVICE
from structlearn.hpc.runtime.console import format_count
from structlearn.jobs.clusters.gpu_request import count_job_gpus
from structlearn.jobs.clusters.rank_environment import mpi_plugin_for
from structlearn.jobs.doctor import lock_check, network_benchmark
from structlearn.jobs.doctor.machine_checks import Finding, gpu_findings, transport_finding
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.state.log_tail import last_line

_TCP_ADVICE: Final = (
    "try plain TCP with these settings: resources.setup: ['export MPIR_CVAR_CH4_NETMOD=ofi FI_PROVIDER=tcp'] "
    "(MPICH) or ['export OMPI_MCA_pml=ob1 OMPI_MCA_btl=tcp,self'] (Open MPI)"
)
_SLURM_ADVICE: Final[Mapping[str, str]] = {
    r"invalid account|InvalidAccount|AssocNotAllowed|account/partition": "set resources.account (and "
    "resources.partition) to one of yours: sacctmgr show assoc user=$USER format=account,partition,qos",
    r"invalid qos|QOSNotAllowed": "set resources.qos to one of yours: "
    "sacctmgr show assoc user=$USER format=account,qos",
    r"invalid partition|PartitionDown|PartitionInactive": "set resources.partition to one that sinfo shows as up",
    r"time limit is invalid|PartitionTimeLimit|QOSMaxWall": "the test job asks for 5 minutes: another partition or QOS",
    r"configuration is not available|feature|BadConstraints|PartitionNodeLimit|PartitionConfig": "no node has what "
    "is asked for: less of it, or other resources.partition, constraint, gpus_per_rank, mem_gb, nodes",
    r"wckey": "set yours, resources.sbatch: {wckey: NAME}: submitit writes submitit",
    r"\bgres\b": "check resources.gpu_type, or ask for GPUs in the site's form: "
    "resources.sbatch: {gpus-per-node: true} or {gres: true}",
    r"memory specification|MaxMemPer": "set resources.mem_gb to what a node has, or to null",
    r"Assoc|QOS": "a limit of your account or QOS is reached: wait, or use another resources.account or qos",
    r"^(Resources|Priority|BeginTime)": "the cluster is busy: --wait MINUTES, or a partition for short jobs",
    r"ReqNodeNotAvail|Reservation|DOWN": "nodes are down, or reserved: sinfo -R says why; another resources.partition",
    r"held": "it is held: scontrol show job says by whom; scontrol release frees it",
}
"""Advice for errors of sbatch, and for the reasons why a job waits."""
_RANK_ADVICE: Final[Mapping[str, str]] = {
    r"mpi plugin|Invalid MPI type|plugin name for mpi": "set resources.mpi to one that srun --mpi=list shows: "
    "pmi2 (MPICH), pmix (Open MPI); if a listed one fails, the site's installation is incomplete",
    r"No module named 'mpi4py'": "install mpi4py, load it in resources.setup, or set resources.mpi: none",
    r"No module named|No such file|command not found": "Python and its packages must be on a disk that all nodes "
    "share; load anything else they need in resources.setup: [module load ...]",
    r"cannot load MPI|shared object|undefined symbol": "load the MPI library on the nodes, too: "
    "resources.setup: [module load ...]",
    r"step creation|Unable to create step": "the job has less than its ranks ask for: cpus_per_rank, gpus_per_rank",
}
"""Advice for errors that srun and the ranks print."""
_CONSTRAIN_DEVICES: Final = "the nodes do not hide other jobs' devices: ask the staff about ConstrainDevices"
_NOT_BOUND: Final = "srun does not bind them here: ask the staff about gres.conf and cgroups"
_SEE_OUTPUT: Final = "see the ranks' output"
_ASK_STAFF: Final = "show this to the cluster's staff"


def find_advice(text: str, table: Mapping[str, str], otherwise: str = "") -> str:
    """Return the advice for a message of SLURM or of a rank."""
    return next((remedy for pattern, remedy in table.items() if re.search(pattern, text, re.IGNORECASE)), otherwise)


def rejection_finding(error: str) -> Finding:
    """Return the finding for a job that SLURM rejected."""
    return Finding("test job", "fail", error, find_advice(error, _SLURM_ADVICE, _ASK_STAFF))


def no_outcome_finding(job: str, state: str, reason: str, script_output: str | None, folder: Path) -> Finding:
    """Return the finding for a job that wrote no outcome file.

    Args:
        job: the job's name.
        state: the job's state in SLURM; empty if unknown.
        reason: SLURM's reason why it is pending.
        script_output: the output of the job's batch script; None if there is no such file.
        folder: the folder of the job's files.
    """
    how = state.lower() or "it is gone"
    if state == "PENDING":
        message = f"job {job} has not started in time: {reason}; cancelled"
        remedy = find_advice(reason, _SLURM_ADVICE, "see squeue --start; wait longer with --wait MINUTES")
    elif state in {"RUNNING", "COMPLETING", "CONFIGURING", "SUSPENDED"}:
        message, remedy = f"job {job} did not end in time ({how}); cancelled", "wait longer with --wait MINUTES"
    elif script_output is None:
        message = f"job {job} ended and left nothing ({how}): does its node see {folder.parent}?"
        remedy = "work on a file system that all nodes share, and install Python there, too"
    else:
        message = f"job {job} ended before it had started its ranks ({how}): {last_line(script_output) or 'no output'}"
        remedy = find_advice(script_output, _RANK_ADVICE, "check resources.setup, and the rest of its batch script")
    return Finding("test job", "fail", message, remedy)


def rank_findings(output: str, code: int, mpi: str, resources: Resources) -> list[Finding]:
    """Return the findings from the output of the ranks.

    Args:
        output: all that the ranks and srun have printed.
        code: srun's exit code.
        mpi: srun's --mpi.
        resources: the job's resources.
    """
    reports = [task for task in parse_rank_reports(output) if "size" in task]
    last = last_line(output) or f"srun ended with code {code} and no output"
    how = f"under --mpi={mpi}" if mpi else "without MPI"
    if not reports:
        message = f"they do not come up {how}: {last}"
        return [Finding("ranks", "fail", message, find_advice(output, _RANK_ADVICE, _SEE_OUTPUT))]
    if all(task["size"] == 1 for task in reports):
        return [_isolated_ranks_finding(reports, mpi)]
    locations = ", ".join(f"rank {task['rank']} on {task['node']}" for task in reports)
    if len(reports) < resources.ranks or any(task["size"] != resources.ranks for task in reports):
        message = f"{resources.ranks} were started, but only this came up: {locations}; {last}"
        return [Finding("ranks", "fail", message, find_advice(output, _RANK_ADVICE, _SEE_OUTPUT))]
    if any(task.get("sum") != resources.ranks for task in reports):
        return [
            Finding("ranks", "fail", f"they find each other ({locations}), but no message comes through", _TCP_ADVICE)
        ]
    library, cores = reports[0]["library"], reports[0]["cores"]
    message = f"world size {resources.ranks} {how}: {locations}; {library}; {format_count(cores, 'core')} each"
    found = [Finding("ranks", "ok", message)]
    if reports[0].get("without_mpi"):
        message = "without MPI, gossip, async_mean and the servers do not train, and the network is not measured"
        remedy = "for those, give the ranks mpi4py, and set resources.mpi to the plugin of its library"
        found.append(Finding("exchange", "warn", message, remedy))
    if len({task["node"] for task in reports}) < resources.nodes:
        message = f"{resources.nodes} were asked for, and all ranks are on one"
        found.append(Finding("nodes", "warn", message, "see whether resources.sbatch has an option that changes that"))
    pair = [reports[0], reports[-1]]
    found += lock_check.lock_findings(pair) + network_benchmark.network_findings(pair, _TCP_ADVICE)
    found += _channel_findings(reports, last)
    broken = [str(task.get("problem", last)) for task in reports if "torch" not in task]
    if broken:
        message = f"it does not load on the nodes: {broken[0]}"
        return [*found, Finding("torch", "fail", message, find_advice(broken[0], _RANK_ADVICE, _SEE_OUTPUT))]
    found.append(Finding("torch", "ok", f"torch {reports[0]['torch']}"))
    return [*found, *_device_findings(reports, resources), *_transport_findings(reports[0])]


def _channel_findings(reports: Sequence[Mapping[str, Any]], last_output: str) -> list[Finding]:
    """Return the finding for the reports of all ranks; an empty list if they did not reach the check.

    Args:
        reports: what each rank printed. Its `channel` is None while the check is in progress.
        last_output: the last line of the job's output, which may explain a crash.
    """
    if any("channel" not in task for task in reports):
        return []
    results = [task["channel"] for task in reports]
    if all(result == "" for result in results):
        return [Finding("messages", "ok", "those of the asynchronous exchanges arrive")]
    problem = next(filter(None, results), f"a rank has crashed or hung ({last_output})")
    remedy = (
        "gossip, async_mean and the servers need an MPI library with MPI_Improbe and MPI_THREAD_SERIALIZED: load a "
        "newer one (Cray MPICH: at least 8.1.28), or use a synchronous exchange"
    )
    return [Finding("messages", "warn", f"those of the asynchronous exchanges fail: {problem}", remedy)]


def _transport_findings(report: Mapping[str, Any]) -> Iterator[Finding]:
    """Say which path the tensors of GPUs take, and whether MPI can use the network."""
    if report.get("slingshot"):
        yield Finding("network", "warn", report["slingshot"], SLINGSHOT_ADVICE)
    if "transport" in report:
        yield transport_finding(report["transport"], report.get("transport_problem", ""))


def _isolated_ranks_finding(reports: Sequence[Mapping[str, Any]], mpi: str) -> Finding:
    """Return the finding for ranks that each report world size 1: srun's plugin does not match the MPI library."""
    library, takes = str(reports[0]["library"]), mpi_plugin_for(str(reports[0]["library"]))
    message = f"{len(reports)} were started under --mpi={mpi}, and each finds itself alone (world size 1)"
    message += f": it does not match {library}"
    if mpi != takes:
        return Finding("ranks", "fail", message, f"set resources.mpi: {takes}")
    others = "pmix for an MPICH that was built for it, cray_shasta on a Cray; or install mpi4py for the site's MPI"
    return Finding("ranks", "fail", message, f"set resources.mpi to another one that srun --mpi=list shows: {others}")


def _device_findings(reports: Sequence[Mapping[str, Any]], resources: Resources) -> list[Finding]:
    """Check the CUDA devices that the ranks see. There is no finding if none were requested and none are present."""
    wanted = resources.gpus_per_rank
    if not count_job_gpus(resources) and not any(task["devices"] for task in reports):
        return []
    message = "; ".join(_describe_devices(task) for task in reports)
    if any(not task["devices"] for task in reports):
        remedy = "is torch built for these GPUs (see structlearn doctor on a node)? are they asked for in another way, "
        remedy += "through resources.sbatch: {gres: true} or {gpus-per-node: true}?"
        return [Finding("gpus", "fail", message, remedy)]
    failed = [
        finding
        for task in reports
        for finding in gpu_findings("gpus", task.get("failures", []), f"rank {task['rank']} on {task['node']}: ")
    ]
    if any("failures" not in task for task in reports):
        failed.append(Finding("gpus", "fail", f"{message}: a test kernel has crashed or hung", _SEE_OUTPUT))
    if any(finding.status == "fail" for finding in failed):
        return failed
    if conflict := _conflict_finding(reports, wanted, message):
        return [*failed, conflict]
    if resources.ranks_see_node_gpus:
        return [*failed, _sharing_finding(reports, resources, message)]
    return [*failed, _binding_finding(reports, wanted, message)]


def _conflict_finding(reports: Sequence[Mapping[str, Any]], wanted: int, message: str) -> Finding | None:
    """Check that no rank can take a GPU outside its job, and that no two ranks would take the same one."""
    for task in reports:
        held = task.get("job_gpus")
        if held and len(task["devices"]) > len(held.split(",")):
            problem = f"the job holds only the GPUs {held} of {task['node']}, so its ranks may take those of other jobs"
            remedy = "remove gpu-bind from resources.sbatch and srun, and let neither setup nor a container change "
            remedy += f"the visible devices; {_CONSTRAIN_DEVICES}"
            return Finding("gpus", "fail", f"{message}: {problem}", remedy)
    taken: dict[str, list[str]] = {}
    for task in reports:
        on_node = taken.setdefault(task["node"], [])
        _, identity = task["devices"][len(on_node) % len(task["devices"])]  # by its local rank, as in a run
        if wanted and identity and identity in on_node:
            return Finding("gpus", "fail", f"{message}: the ranks share a device", _NOT_BOUND)
        on_node.append(identity)
    return None


def _sharing_finding(reports: Sequence[Mapping[str, Any]], resources: Resources, message: str) -> Finding:
    """Check that each rank sees the devices of all ranks on its node, and no more than the job has asked for."""
    if any(len(task["devices"]) < resources.tasks_per_node for task in reports):
        remedy = "NCCL and MPI cannot copy directly between hidden GPUs: ask the staff what binds each task to one"
        return Finding("gpus", "warn", f"{message}: the ranks do not see each other's", remedy)
    per_node = count_job_gpus(resources) // resources.nodes
    if any(len(task["devices"]) > per_node for task in reports):
        return Finding(
            "gpus", "warn", f"{message}: more than the {per_node} that the job has there", _CONSTRAIN_DEVICES
        )
    return Finding("gpus", "ok", message)


def _binding_finding(reports: Sequence[Mapping[str, Any]], wanted: int, message: str) -> Finding:
    """Check that each rank sees only the devices that it requested."""
    if wanted and any(len(task["devices"]) > wanted for task in reports):
        return Finding("gpus", "warn", f"{message}: more than the {wanted} that each has asked for", _CONSTRAIN_DEVICES)
    seen = [(task["node"], device) for task in reports for _, device in task["devices"] if device]
    if wanted and len(set(seen)) < len(seen):
        return Finding("gpus", "fail", f"{message}: the ranks share a device", _NOT_BOUND)
    return Finding("gpus", "ok", message)


def _describe_devices(task: Mapping[str, Any]) -> str:
    names = ", ".join(str(name) for name, _ in task["devices"])
    visible = task["cuda"] if task["cuda"] is not None else "not set"
    count, chooser = len(task["devices"]), task.get("chooser", "CUDA_VISIBLE_DEVICES")
    return f"rank {task['rank']}: {format_count(count, 'device')}{f' ({names})' if names else ''}, {chooser} {visible}"


def parse_rank_reports(output: str) -> list[dict[str, Any]]:
    """Parse the JSON lines that the ranks printed into one dict per rank, in rank order."""
    found: dict[str, dict[str, Any]] = {}
    for line in output.splitlines():
        try:
            words = json.loads(line)
        except ValueError:
            continue
        if isinstance(words, dict) and "task" in words:
            found.setdefault(str(words["task"]), {}).update(words)
    return [found[task] for task in sorted(found)]
