"""``structlearn landscape``: measure the loss around a trained run, or between runs."""

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.launcher import promise
from structlearn.hpc.config.paths import expanded
from structlearn.hpc.config.read import understood
from structlearn.hpc.config.training import Compute
from structlearn.hpc.errors import STOPPED, ConfigError, RunError
from structlearn.hpc.landscape.request import Request
from structlearn.hpc.landscape.result import FILE, Result
from structlearn.hpc.output import say
from structlearn.hpc.signals import StopRequest
from structlearn.jobs.commands.export import check_trained
from structlearn.jobs.ranks.launch import launch

_AGAIN: Final = "run the same command again to go on"
_PARTS: Final = {"train": "training", "valid": "validation", "test": "test"}


def measure(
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
        from structlearn.hpc.landscape.rank import take_part  # joins a launcher's ranks, when it is called

        launcher = promise()
        launched, found = launcher is not None and launcher.binding, launcher.ranks if launcher else 1
        try:
            request = Request(tuple(str(expanded(run)) for run in runs), **options)
            chosen = understood({"compute": {key: each for key, each in compute.items() if each is not None}}).compute
            _check(request, ranks, found if launched else None)
            folder = request.folder()
            folder = folder if out is None else expanded(out)
        except RunError as error:
            if not launched:
                raise
            from structlearn.hpc.rank import refuse  # the other ranks may have found no error, and wait for this one

            return refuse(error), None
        if ranks is not None and not launched and (ranks > 1 or found > 1):
            code = _launch(ranks, request, folder, chosen, stop, as_json=as_json)
        else:
            code = take_part(request, folder, chosen, stop, as_json=as_json)
    if launched and launcher is not None and launcher.rank:
        return code, None
    if code == STOPPED:
        _say_stopped(folder, as_json=as_json)
    return code, None if code else folder


def _check(request: Request, ranks: int | None, launched: int | None) -> None:
    if ranks is not None and ranks < 1:
        raise ConfigError(f"--ranks: got {ranks}; give 1 or more")
    if launched and ranks not in {None, launched}:
        raise ConfigError(f"--ranks: got {ranks}, but a launcher has already started {launched}; leave --ranks out")
    for run in request.runs:
        check_trained(Path(run), "landscape", "train", "safetensors", *["mpi4py"] * ((ranks or 1) > 1))


def _launch(ranks: int, request: Request, folder: Path, compute: Compute, stop: StopRequest, *, as_json: bool) -> int:
    """Start the ranks; return the documented exit code. mpiexec itself may return 0 after cleaning up killed ranks."""
    from structlearn.hpc.landscape.rank import program

    ended = launch(ranks, program(request, folder, compute, as_json=as_json), stop)
    if ended.twice:
        return 130
    if ended.code in {1, 2} and not ended.asked:  # a rank has printed the reason
        return ended.code
    result = Result.read(folder) if ended.code == 0 and not ended.asked else None
    if result is not None and not result.missing() and result.options == request.options():
        return 0
    if ended.code != STOPPED and not ended.asked:
        say(f"structlearn: a rank was killed or ran out of memory (mpiexec returned {ended.code})", sys.stderr)
    return STOPPED


def _say_stopped(folder: Path, *, as_json: bool) -> None:
    result = Result.read(folder)
    done = len(result.scores) if result else 0
    say(f"structlearn: {folder}: stopped with {done:,} point(s) done; {_AGAIN}", sys.stderr)
    if as_json:
        say(json.dumps({"state": "stopped", "folder": str(folder), "done": done}), sys.stdout)


def show(folder: Path, figures: Sequence[Path], *, as_json: bool) -> None:
    """Print the main numbers of a complete result, and the paths of its files."""
    result = Result.read(folder)
    if result is None:
        raise RunError(f"{folder / FILE}: was removed meanwhile; run the same command again")
    found = result.summary()
    if as_json:
        files = {"folder": str(folder), "file": str(folder / FILE), "figures": [str(each) for each in figures]}
        say(json.dumps({"state": "done", **files, **found}), sys.stdout)
        return
    lines = [f"loss on {found['samples']:,} {_PARTS[found['part']]} samples"]
    for run in found["runs"]:
        accuracy = "" if run["accuracy"] is None else f", accuracy {run['accuracy']:.2%}"
        lines.append(f"  {run['run_dir']}: {_number(run['loss'])}{accuracy}")
    lost = f"; not finite at {found['not_finite']:,} point(s)" if found["not_finite"] else ""
    lines.append(f"  on the grid: {_number(found['lowest'])} to {_number(found['highest'])}{lost}")
    ways = {"barrier": "straight line", "bent_barrier": "bent path"}
    lines += [f"  barrier on the {way}: {_number(found[key])}" for key, way in ways.items() if key in found]
    drawn = ", ".join(map(str, figures)) or "none; pip install 'structlearn[analysis]', and run the command again"
    say("\n".join([*lines, f"result: {folder / FILE}", f"figure: {drawn}"]), sys.stdout)


def _number(value: float | None) -> str:
    return "not finite" if value is None else f"{value:.4g}"
