"""What ``structlearn submit`` prints: the numbers of runs and hours, and for a dry run each run and job."""

import json
import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from structlearn.hpc.runtime.console import format_count, print_line
from structlearn.jobs.clusters.backends import BACKENDS, ClusterName, runs_per_job
from structlearn.jobs.clusters.gpu_request import count_job_gpus
from structlearn.jobs.clusters.launchers import describe_step
from structlearn.jobs.sweep.file.expansion import ExpandedSweep
from structlearn.jobs.sweep.file.resources import Resources, group_by_resources
from structlearn.jobs.sweep.planning.revision import Revision
from structlearn.jobs.sweep.state.run_states import SUBMITTABLE_STATES, count_states
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder


def site_presets(expanded: ExpandedSweep) -> list[str]:
    """Return the paths of the presets that the runs use."""
    return list(dict.fromkeys(run.resources.site for run in expanded.runs if run.resources.site))


def submission_summary(revision: Revision, cluster: ClusterName) -> dict[str, Any]:
    """Return a summary of a submission as plain values."""
    expanded, missing = revision.expanded, revision.missing
    billed = [*missing, *revision.runs_to_come()]
    return {
        "folder": str(expanded.folder),
        "cluster": cluster,
        "presets": site_presets(expanded),
        **revision.summarize(),
        "repeated": expanded.repeated,
        "submitted": len(missing),
        "before": count_states(revision.states),
        "ranks": sum(run.resources.ranks for run in missing),
        # Only SLURM ends a run when its time is over.
        "gpu_hours": _device_hours(billed, count_job_gpus) if cluster == "slurm" else None,
        "core_hours": _device_hours(billed, _count_job_cores) if cluster == "slurm" else None,
    }


def _count_job_cores(resources: Resources) -> int:
    return resources.side_by_side * resources.ranks * resources.cpus_per_rank


def _device_hours(runs: Sequence[PlannedRun], count_devices: Callable[[Resources], int]) -> float:
    """Return the device hours if every job uses its full time limit once. A job that is not full counts in full."""
    minutes = 0
    for resources, group in group_by_resources([(run.id, run.resources) for run in runs]):
        jobs = -(-len(group) // runs_per_job(resources, "slurm"))
        minutes += jobs * count_devices(resources) * resources.timeout_min
    return float(round(minutes / 60, 2))


def _print_line(text: str) -> None:
    print_line(text, sys.stdout)


def _print_stages(stages: dict[str, int]) -> None:
    if not stages["cells"]:
        if stages["final_to_come"]:
            _print_line(f"{format_count(stages['final_to_come'], 'run')} will follow, from the models of other runs")
        return
    which = "which" if stages["final_to_come"] == stages["final"] else f"of which {stages['final_to_come']:,}"
    later = f", {which} will follow the trials" if stages["final_to_come"] else ""
    _print_line(
        f"tuning: {format_count(stages['tuning'], 'run')} to choose {format_count(stages['cells'], 'winner')}; "
        f"final: {format_count(stages['final'], 'run')}{later}"
    )
    if stages.get("tuning_to_come"):
        _print_line(
            f"further trials follow in rounds: at most {format_count(stages['tuning_to_come'], 'more run')}, "
            f"with a limit of {format_count(stages['trial_limit'], 'trial')} in a search"
        )


def describe_foreground(folder: str, runs: int) -> str:
    """Return the line that precedes those of the runs under ``--cluster debug``."""
    order = ", one after the other" if runs > 1 else ""
    logs = f"structlearn logs {shlex.quote(folder)} ID   shows a run's output"
    return f"training {format_count(runs, 'run')} here{order}; {logs}"


def print_summary(about: dict[str, Any], *, as_json: bool, trains_here: bool = False) -> None:
    """Print the result of :func:`submission_summary`. With `trains_here`, it is the plan of runs that follow."""
    if as_json:
        _print_line(json.dumps(about))
        return
    before = about["before"]
    kept = ", ".join(f"{count} {kind}" for kind, count in before.items() if kind not in SUBMITTABLE_STATES)
    _print_line(f"{about['folder']}: {format_count(about['runs'], 'run')}" + (f" ({kept})" if kept else ""))
    if about["repeated"]:
        _print_line(f"left out as duplicates of other runs: {format_count(about['repeated'], 'combination')}")
    if "rungs" in about:
        rungs = ", ".join(map(str, about["rungs"])) + ("" if about["epochs"] else ", ...")
        _print_line(f"halving: runs pause after these epochs, and the best are promoted: {rungs}")
    if (search := about.get("search")) and search["remaining"]:
        _print_line(
            f"tpe by {search['objective']}: {format_count(search['remaining'], 'more setting')} will be drawn as runs "
            f"end, by {format_count(search['workers'], 'job')}"
        )
    if stages := about.get("stages"):
        _print_stages(stages)
    if not about["submitted"]:
        _print_line(
            "nothing to submit"
            + ("; structlearn retry --failed restarts the failed runs" if "failed" in before else "")
        )
        return
    if trains_here:
        _print_line(describe_foreground(about["folder"], about["submitted"]))
    else:
        _print_jobs(about)


def _print_jobs(about: dict[str, Any]) -> None:
    needs = format_count(about["ranks"], "rank")
    if about.get("jobs") == []:
        _print_line(f"submitted {format_count(about['submitted'], 'run')}, {needs}: the sweep's present jobs take them")
    elif "jobs" in about:
        first, last = about["jobs"][0], about["jobs"][-1]
        names = first if first == last else f"{first} to {last}"
        runs, jobs = format_count(about["submitted"], "run"), format_count(len(about["jobs"]), "job")
        _print_line(f"submitted {runs}, {needs}: {jobs} of {about['cluster']}, {names}")
    else:
        _print_line(f"to be submitted: {format_count(about['submitted'], 'run')}, {needs}")
    if about["core_hours"]:
        _print_line(_describe_hours(about))


def _describe_hours(about: dict[str, Any]) -> str:
    """Return the hours of a submission, with the runs that they count and what they assume."""
    amounts = {"core": about["core_hours"], "GPU": about["gpu_hours"]}
    hours = [f"{count:g} {kind} {'hour' if count == 1 else 'hours'}" for kind, count in amounts.items() if count]
    has_later_runs = about.get("stages", {}).get("final_to_come") or about.get("search", {}).get("remaining")
    later = ", including the runs that follow" if has_later_runs else ""
    later += " up to the trials' limit" if about.get("stages", {}).get("tuning_to_come") else ""
    return (
        f"the time limits add up to {' and '.join(hours)}{later}; that is not the cost, since runs end sooner or "
        f"resume (--rehearse estimates it, except for scripts)"
    )


def preview_lines(
    folder: SweepFolder, expanded: ExpandedSweep, missing: Sequence[PlannedRun], cluster: ClusterName
) -> Iterator[str]:
    """Yield the runs that a dry run would submit, and then their jobs."""
    details = {run.id: run.describe() for run in expanded.runs}
    launchers = {run.id: run.launcher for run in expanded.runs}
    for run in missing:
        yield f"  {run.id}  {run.label}  ({folder.run_dir(run.id)})"
        if detail := details.get(run.id):
            yield f"      {detail}"
    for resources, group in group_by_resources([(run.id, run.resources) for run in missing]):
        size = runs_per_job(resources, cluster)
        count = -(-len(group) // size)
        packed = format_count(min(size, len(group)), "run")
        if size > resources.pack:
            packed += f", {resources.side_by_side} side by side"
        yield f"\n--- {format_count(count, 'job')} of {packed}, {format_count(resources.ranks, 'rank')} each"
        yield BACKENDS[cluster].preview(resources, folder.logs.absolute(), folder.path.name, count)
        if cluster == "slurm":
            for launcher in dict.fromkeys(launchers[run] for run in group if run in launchers):
                yield describe_step(launcher, resources)
