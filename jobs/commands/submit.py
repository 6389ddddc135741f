"""``structlearn submit``: submit the missing runs of a sweep to a cluster."""

import contextlib
import itertools
import json
import shlex
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.folder import freeze, frozen, trained
from structlearn.hpc.config.suited import with_value
from structlearn.hpc.errors import RunError
from structlearn.hpc.output import say
from structlearn.jobs.clusters.asking import pinned
from structlearn.jobs.clusters.cluster import CLUSTERS, Name, states_of
from structlearn.jobs.clusters.sbatch import FullError, check_folder
from structlearn.jobs.sweep import expansion as sweep
from structlearn.jobs.sweep.attempts import revive
from structlearn.jobs.sweep.code import edited
from structlearn.jobs.sweep.expansion import Expanded, Run
from structlearn.jobs.sweep.folder import Planned, Submission, SweepFolder
from structlearn.jobs.sweep.halving import LOSSES_DIFFER, losses_differ
from structlearn.jobs.sweep.ladder import Ladder, plan
from structlearn.jobs.sweep.origin import origin
from structlearn.jobs.sweep.resources import Resources
from structlearn.jobs.sweep.states import State, counts

MISSING: Final = frozenset({"new", "stopped", "lost"})
"""States of the runs that are submitted; a run that failed waits for ``structlearn retry --failed``."""

_WRITERS: Final = 16
"""Number of threads that create run folders. They mostly wait for the disk or the file server."""


def submit(path: Path, overrides: Sequence[str], cluster: Name, *, dry_run: bool, as_json: bool) -> int:
    """Submit the runs that are new, stopped or lost. Failed runs wait for ``retry --failed``.

    Raises:
        ConfigError: the sweep file is invalid.
        RunError: the cluster rejects the jobs. Jobs that it accepted earlier are recorded.
    """
    expanded = sweep.read(path, overrides)
    folder = SweepFolder(expanded.folder)
    if cluster == "slurm":
        check_folder(folder.path)
        runs = tuple(replace(run, resources=pinned(run.resources)) for run in expanded.runs)
        expanded = replace(expanded, runs=runs)
    if not as_json:  # first: a preset may be the reason for an error that follows
        for preset in _presets(expanded):
            _say(f"site preset: {preset}")
    if expanded.earlier:
        say("structlearn: this sweep keeps the earlier defaults of its runs; a new run_dir has today's", sys.stderr)
    if expanded.halving and losses_differ([run.config for run in expanded.runs]):
        say(f"structlearn: {LOSSES_DIFFER}", sys.stderr)
    if dry_run:
        _, missing, states = _missing(folder, expanded)
        preview = list(_preview(folder, missing, cluster))  # also for --json: it finds what the cluster refuses
        _tell(_about(folder, expanded, missing, states, cluster), as_json=as_json)
        for text in () if as_json else preview:
            _say(text)
        return 0
    with folder.locked():
        folder.add(expanded.runs)
        ladder, missing, states = _missing(folder, expanded)
        _keep(folder, ladder, promote=expanded.halving is not None)
        if modules := edited(folder, expanded.runs, begun=any(state.epoch for state in states)):
            say(
                f"structlearn: the code of {', '.join(modules)} has changed since runs of this sweep were trained with "
                f"it; if it makes other networks or data now, restore it, or give the sweep a new run_dir",
                sys.stderr,
            )
        idle = [run for run, state in zip(expanded.runs, states, strict=True) if _idle(state)]
        with ThreadPoolExecutor(_WRITERS) as pool:
            for _ in pool.map(lambda run: _prepare(folder, run), idle):
                pass
        # With --cluster debug the runs print, too; --json promises one object.
        with contextlib.redirect_stdout(sys.stderr) if as_json else contextlib.nullcontext():
            jobs = hand_over(folder, [(run.id, run.resources) for run in missing], cluster)
    unfinished = missing and cluster == "debug" and not _finished(folder, missing)
    _tell(_about(folder, expanded, missing, states, cluster) | {"jobs": jobs}, as_json=as_json)
    return 1 if unfinished else 0


def _keep(folder: SweepFolder, ladder: Ladder | None, *, promote: bool) -> None:
    """Save the halving state, or remove it if there is none. `promote` re-enables promotions after a cancellation."""
    if ladder:
        ladder.save()
    else:
        folder.halving.unlink(missing_ok=True)
    if promote and ladder and (aside := sum(trial.aside for trial in ladder.trials.values())):
        say(f"structlearn: {aside:,} earlier run(s) are not in this file: they do not compete any more", sys.stderr)
    if promote or not ladder:
        folder.halted.unlink(missing_ok=True)


def _finished(folder: SweepFolder, runs: Sequence[Planned]) -> bool:
    """Return whether all of these runs are done, or paused at a rung."""
    return {run.id for run in runs} <= {state.id for state in states_of(folder) if state.kind in {"done", "paused"}}


def _presets(expanded: Expanded) -> list[str]:
    return list(dict.fromkeys(run.resources.site for run in expanded.runs if run.resources.site))


def _prepare(folder: SweepFolder, run: Run) -> None:
    """Create a run's folder with everything that its job needs."""
    config, run_dir = run.config, folder.run_dir(run.id)
    if trained(run_dir) and (begun := frozen(run_dir)) and getattr(begun.data, "legacy_reader", False):
        config = with_value(config, "data.legacy_reader", value=True)
    freeze(config)
    revive(folder.run_dir(run.id))


def hand_over(folder: SweepFolder, runs: Sequence[tuple[str, Resources]], cluster: Name) -> list[str]:
    """Submit runs, one array per set of resources; return the job names. The caller must hold the sweep's lock."""
    made, left = [], dict(runs)
    for resources, group in groups(runs):
        packs = [group[start : start + resources.pack] for start in range(0, len(group), resources.pack)]
        run_dirs = [[folder.run_dir(run).absolute() for run in pack] for pack in packs]
        waiting, name = iter(packs), folder.path.absolute().name or "structlearn"
        try:
            for names in CLUSTERS[cluster].submit(run_dirs, resources, folder.logs.absolute(), name):
                jobs = dict(zip(names, itertools.islice(waiting, len(names)), strict=True))
                folder.note(Submission(time.time(), cluster, jobs, origin()))
                made += names
                for run in itertools.chain(*jobs.values()):
                    del left[run]
        except FullError as error:
            raise RunError(f"{error}: {len(made)} job(s) were taken; {_without_room(folder, left)}") from None
        except RunError as error:
            before = f"; {len(made)} job(s) were taken before, and go on: submit again for the rest" if made else ""
            raise RunError(f"{error}{before}") from None
    return made


def _without_room(folder: SweepFolder, left: Collection[str]) -> str:
    """Return advice about the runs that did not fit into SLURM's queue."""
    name, states, planned = shlex.quote(str(folder.path)), states_of(folder), folder.runs()
    failed = any(state.kind == "failed" for state in states if state.id in left)
    again = f"structlearn retry {name} --cluster slurm{' --failed' if failed else ''}"
    later = f"{len(left)} run(s) are left. When jobs have ended, {again} submits more"
    jobs = {state.id: state.job for state in states if state.kind in {"pending", "running"}}
    sizes = [len(group) for _, group in groups([(run, planned[run].resources) for run in {*jobs, *left}])]
    room = len(set(jobs.values()))
    if failed or room < len(sizes):
        return f"{later}. With a larger resources.pack they need fewer jobs"
    pack = next(pack for pack in itertools.count(1) if sum(-(-size // pack) for size in sizes) <= room)
    return f"{later}. To queue all at once: structlearn cancel {name}, then submit with --resources.pack {pack}"


def groups(runs: Sequence[tuple[str, Resources]]) -> list[tuple[Resources, list[str]]]:
    """Group runs by their resources, in the order in which these first appear."""
    found: list[tuple[Resources, list[str]]] = []
    for run, resources in runs:
        known = next((group for needs, group in found if needs == resources), None)
        if known is None:
            found.append((resources, known := []))
        known.append(run)
    return found


def _idle(state: State) -> bool:
    """Return whether a run has no job, and is neither done nor failed."""
    return state.kind in {*MISSING, "paused"} or (state.kind == "pending" and not state.job)


def _missing(folder: SweepFolder, expanded: Expanded) -> tuple[Ladder | None, list[Planned], list[State]]:
    """Return (the halving state after the submission, the runs to submit, the states of the sweep file's runs)."""
    runs, states = expanded.runs, {state.id: state for state in states_of(folder)}
    mine = [states.get(run.id) or State(run.id, run.label, "new") for run in runs]
    idle = [state.id for state in mine if _idle(state)]
    ladder, missing = plan(folder, expanded.halving, runs, list(states.values()), idle)
    known = (folder.runs() if ladder else {}) | {run.id: Planned(run.id, run.label, run.resources) for run in runs}
    return ladder, [known[run] for run in missing], mine


def _about(
    folder: SweepFolder, expanded: Expanded, missing: Sequence[Planned], states: Sequence[State], cluster: Name
) -> dict[str, Any]:
    """Return a summary of a submission as plain values."""
    rule, epochs = expanded.halving, max(run.config.epochs for run in expanded.runs)
    return {
        "folder": str(folder.path),
        "cluster": cluster,
        "presets": _presets(expanded),
        "runs": len(expanded.runs),
        "repeated": expanded.repeated,
        **({"rungs": rule.rungs(epochs)} if rule else {}),
        "submitted": len(missing),
        "before": counts(states),
        "ranks": sum(run.resources.ranks for run in missing),
        # Only SLURM ends a run when its time is over.
        "gpu_hours": _hours(missing, "gpus_per_rank") if cluster == "slurm" else None,
        "core_hours": _hours(missing, "cpus_per_rank") if cluster == "slurm" else None,
    }


def _hours(runs: Sequence[Planned], each: str) -> float:
    """Return the device hours if every job uses its full time limit once. `each` names the per-rank device count."""
    needs = [run.resources for run in runs]
    minutes = sum(every.ranks * getattr(every, each) * every.timeout_min / every.pack for every in needs)
    return float(round(minutes / 60, 2))


def _say(text: str) -> None:
    say(text, sys.stdout)


def _tell(about: dict[str, Any], *, as_json: bool) -> None:
    if as_json:
        _say(json.dumps(about))
        return
    before = about["before"]
    kept = ", ".join(f"{count} {kind}" for kind, count in before.items() if kind not in MISSING)
    _say(f"{about['folder']}: {about['runs']} run(s)" + (f" ({kept})" if kept else ""))
    if about["repeated"]:
        _say(f"{about['repeated']} combination(s) of the sweep are runs that it has already")
    if "rungs" in about:
        _say(f"halving: runs pause after {', '.join(map(str, about['rungs']))} epoch(s), and the best go on")
    if not about["submitted"]:
        _say(
            "nothing is to be submitted"
            + ("; structlearn retry --failed starts what failed" if "failed" in before else "")
        )
        return
    needs = f"{about['ranks']} rank(s)"
    needs += f", at most {about['core_hours']:g} core hours" if about["core_hours"] else ""
    needs += f" and {about['gpu_hours']:g} GPU hours" if about["gpu_hours"] else ""
    if "jobs" in about:
        first, last = about["jobs"][0], about["jobs"][-1]
        names = first if first == last else f"{first} to {last}"
        count = len(about["jobs"])
        _say(f"submitted {about['submitted']} run(s), {needs}: {count} job(s) of {about['cluster']}, {names}")
        _say(f"structlearn status {about['folder']}   says how they are doing")
    else:
        _say(f"to be submitted: {about['submitted']} run(s), {needs}")


def _preview(folder: SweepFolder, missing: Sequence[Planned], cluster: Name) -> Iterator[str]:
    for run in missing:
        yield f"  {run.id}  {run.label}  ({folder.run_dir(run.id)})"
    for resources, group in groups([(run.id, run.resources) for run in missing]):
        count = -(-len(group) // resources.pack)
        yield f"\n--- {count} job(s) of {min(resources.pack, len(group))} run(s), {resources.ranks} rank(s) each"
        yield CLUSTERS[cluster].preview(resources, folder.logs.absolute(), folder.path.name, count)
