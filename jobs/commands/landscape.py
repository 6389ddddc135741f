"""``structlearn landscape``: measure the loss around a trained run, or between runs."""

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from structlearn.arguments.user_paths import expand_user_path
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.machine.launcher import detect_launch
from structlearn.hpc.runtime.console import format_count, print_line, print_notice
from structlearn.hpc.runtime.errors import EXIT_STOPPED, ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.landscape.request import LandscapeRequest
from structlearn.hpc.trained.landscape.result_file import LANDSCAPE_FILE, LandscapeResult
from structlearn.jobs.commands.trained_run import SPLIT_NAMES, check_run_and_packages
from structlearn.jobs.ranks.mpi_launch import check_rank_count, launch_ranks

_RESUME_HINT: Final = "run the same command again to resume"


def run_landscape(
    runs: Sequence[Path],
    options: Mapping[str, Any],
    compute: Mapping[str, Any],
    out: Path | None,
    ranks: int | None,
    *,
    as_json: bool,
) -> tuple[int, Path | None]:
    """Measure the loss landscape in this process, in new ranks, or as one of the ranks that a launcher started.

    Args:
        runs: the folders of one to three runs.
        options: the remaining fields of the landscape request.
        compute: keys of the `compute` section; None selects the default.
        out: the output folder; None: a folder inside the first run's.
        ranks: the number of ranks to start.
        as_json: keep standard output free for one JSON object.

    Returns:
        The exit code, and the output folder if the result is complete and this process should print it.

    Raises:
        ConfigError: an option is invalid, or the runs are incompatible.
        RunError: a run has not finished, or the folder is unusable.
    """
    with StopRequest(last=True) as stop:
        from structlearn.hpc.trained.landscape.landscape_rank import (
            run_landscape_rank,  # joins a launcher's ranks, when it is called
        )

        launcher = detect_launch()
        launched, found = launcher is not None and launcher.has_peers, launcher.ranks if launcher else 1
        try:
            request = LandscapeRequest(tuple(str(expand_user_path(run)) for run in runs), **options)
            chosen = resolve_config(
                {"compute": {key: each for key, each in compute.items() if each is not None}}
            ).compute
            _check_request(request, ranks, found if launched else None)
            folder = request.folder()
            folder = folder if out is None else expand_user_path(out)
        except RunError as error:
            if not launched:
                raise
            from structlearn.hpc.rank import (
                abort_before_joining,  # the other ranks may have found no error, and wait for this one
            )

            return abort_before_joining(error), None
        if ranks is not None and not launched and (ranks > 1 or found > 1):
            code = _launch_landscape_ranks(ranks, request, folder, chosen, stop, as_json=as_json)
        else:
            code = run_landscape_rank(request, folder, chosen, stop, as_json=as_json)
    if launched and launcher is not None and launcher.rank:
        return code, None
    if code == EXIT_STOPPED:
        _report_stopped(folder, as_json=as_json)
    return code, None if code else folder


def _check_request(request: LandscapeRequest, ranks: int | None, launched: int | None) -> None:
    check_rank_count(ranks)
    if launched and ranks not in {None, launched}:
        raise ConfigError(f"--ranks: got {ranks}, but a launcher has already started {launched}; leave --ranks out")
    for run in request.runs:
        check_run_and_packages(Path(run), "landscape", "train", "safetensors", *["mpi4py"] * ((ranks or 1) > 1))


def _launch_landscape_ranks(
    ranks: int, request: LandscapeRequest, folder: Path, compute: Compute, stop: StopRequest, *, as_json: bool
) -> int:
    """Start the ranks; return the documented exit code. mpiexec itself may return 0 after cleaning up killed ranks."""
    from structlearn.hpc.trained.landscape.landscape_rank import rank_command

    ended = launch_ranks(ranks, rank_command(request, folder, compute, as_json=as_json), stop)
    if ended.interrupted_twice:
        return 130
    if ended.code in {1, 2} and not ended.stop_requested:  # a rank has printed the reason
        return ended.code
    result = LandscapeResult.read(folder) if ended.code == 0 and not ended.stop_requested else None
    if result is not None and not result.missing() and result.options == request.options():
        return 0
    if ended.code != EXIT_STOPPED and not ended.stop_requested:
        print_notice(f"a rank was killed or ran out of memory (mpiexec returned {ended.code})")
    return EXIT_STOPPED


def _report_stopped(folder: Path, *, as_json: bool) -> None:
    result = LandscapeResult.read(folder)
    done = len(result.scores) if result else 0
    print_notice(f"{folder}: stopped with {format_count(done, 'point')} done; {_RESUME_HINT}")
    if as_json:
        print_line(json.dumps({"state": "stopped", "folder": str(folder), "done": done}), sys.stdout)


def print_landscape(folder: Path, figures: Sequence[Path], *, as_json: bool) -> None:
    """Print the main numbers of a complete result, and the paths of its files."""
    result = LandscapeResult.read(folder)
    if result is None:
        raise RunError(f"{folder / LANDSCAPE_FILE}: was removed meanwhile; run the same command again")
    found = result.summary()
    if as_json:
        files = {
            "folder": str(folder),
            "file": str(folder / LANDSCAPE_FILE),
            "figures": [str(each) for each in figures],
        }
        print_line(json.dumps({"state": "done", **files, **found}), sys.stdout)
        return
    lines = [f"loss on {found['samples']:,} {SPLIT_NAMES[found['part']]} samples"]
    for run in found["runs"]:
        accuracy = "" if run["accuracy"] is None else f", accuracy {run['accuracy']:.2%}"
        lines.append(f"  {run['run_dir']}: {_format_loss(run['loss'])}{accuracy}")
    lost = f"; not finite at {format_count(found['not_finite'], 'point')}" if found["not_finite"] else ""
    lines.append(f"  on the grid: {_format_loss(found['lowest'])} to {_format_loss(found['highest'])}{lost}")
    ways = {"barrier": "straight line", "bent_barrier": "bent path"}
    lines += [f"  barrier on the {way}: {_format_loss(found[key])}" for key, way in ways.items() if key in found]
    drawn = ", ".join(map(str, figures)) or "none; pip install 'structlearn[analysis]', and run the command again"
    print_line("\n".join([*lines, f"result: {folder / LANDSCAPE_FILE}", f"figure: {drawn}"]), sys.stdout)


def _format_loss(value: float | None) -> str:
    return "not finite" if value is None else f"{value:.4g}"
