"""``structlearn train``: validate first, then train in this process, launch ranks, or join those of a launcher."""

import json
import sys
import time
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, TextIO

from structlearn.hpc.config.changes import changes, told
from structlearn.hpc.config.check import check
from structlearn.hpc.config.folder import (
    RECORD,
    check_goes_on,
    configured,
    ended,
    freeze,
    frozen,
    locked,
    read_status,
    resumable,
    starting_ranks,
)
from structlearn.hpc.config.launcher import Promise, promise
from structlearn.hpc.config.read import schema, to_yaml, values_in
from structlearn.hpc.config.root import Config
from structlearn.hpc.config.rung import paused_at
from structlearn.hpc.errors import IF_OUT_OF_MEMORY, LOST, STOPPED, ConfigError, RunError
from structlearn.hpc.files.seal import sealed
from structlearn.hpc.output import say, stream
from structlearn.hpc.signals import StopRequest
from structlearn.jobs.ranks.launch import check_mpiexec, launch
from structlearn.jobs.ranks.watch import LocalRanks

ENDING_S: Final = 60.0
"""Minimum seconds that the other ranks get to exit after the first one: torch and MPI are slow on a busy machine."""


def start(
    path: Path | None,
    overrides: Sequence[str],
    *,
    ranks: int | None,
    progress: str,
    as_json: bool,
    print_config: bool,
    print_schema: bool,
) -> int:
    """Train one run; return its exit code. Raises ConfigError before any rank starts."""
    if print_schema:
        print(json.dumps(schema(), indent=2))  # noqa: T201 - the output
        return 0
    if print_config:
        _print_config(configured(values_in(path, overrides)), ranks)
        return 0
    with StopRequest(last=True) as stop:  # from here on, a signal stops the run at a checkpoint
        launcher = promise()
        try:
            return _start(path, overrides, launcher, ranks, stop, progress=progress, as_json=as_json)
        except Exception as error:
            if launcher is None or not launcher.binding or find_spec("numpy") is None:
                raise
            from structlearn.hpc.rank import (
                refuse,  # the launcher's other ranks may have found no error, and wait for this one
            )

            return refuse(error)


def _print_config(config: Config, ranks: int | None) -> None:
    """Print a configuration, then check it as ``submit`` does, without devices: it may be meant for another machine."""
    print(to_yaml(config), end="", flush=True)  # noqa: T201 - the output
    _check_ranks(ranks)
    check(config, None, ranks or 1)
    if not over(Path(config.run_dir)):
        check_goes_on(config)


def _check_ranks(ranks: int | None) -> None:
    if ranks is not None and ranks < 1:
        raise ConfigError(f"--ranks: got {ranks}; give 1 or more")


def _start(
    path: Path | None,
    overrides: Sequence[str],
    launcher: Promise | None,
    ranks: int | None,
    stop: StopRequest,
    *,
    progress: str,
    as_json: bool,
) -> int:
    config = configured(values_in(path, overrides))
    _check_ranks(ranks)
    launched = launcher is not None and launcher.binding
    found = launcher.ranks if launcher else 1
    if launched and ranks not in {None, found}:
        raise ConfigError(
            f"--ranks: got {ranks}, but a launcher has already started {found} ({launcher.variable}); "  # type: ignore[union-attr]
            f"leave --ranks out"
        )
    # Only the ranks of a launcher see which devices each of them has: they compare the devices' identities.
    check(config, 1 if launched else ranks or 1, ranks or found)
    if over(Path(config.run_dir)):
        _check_unchanged(config)
        if launcher is None or not launcher.rank:
            _say_over(Path(config.run_dir), as_json=as_json)
        return 0
    if launcher is None and sealed(config):  # ranks of a launcher might not all see the seal, and wait for each other
        _say_done(config, progress=progress, as_json=as_json)
        return 0
    check_goes_on(config)
    _check_installed(config, ranks or found)
    if progress != "none" and (launcher is None or not launcher.rank):
        _say_start(config, ranks or found, stream(as_json), defaults=path is None and not overrides)
    if ranks is not None and not launched and (ranks > 1 or found > 1):
        tolerant = config.compute.fault_tolerance == "shrink"
        patience_s = None if tolerant else max(ENDING_S, config.compute.deadline_s)
        check_mpiexec(ranks, tolerant=tolerant)  # raises errors before the run's folder is made
        run_dir = freeze(config)
        options = ["--progress", progress, *(["--json"] if as_json else [])]
        program = [sys.executable, "-m", "structlearn.hpc.rank", str(run_dir), *options]
        with starting_ranks(run_dir):
            return _launch(ranks, program, run_dir, stop, patience_s)
    from structlearn.hpc.rank import take_part  # joins a launcher's ranks, so only after the checks

    return take_part(config, stop, progress=progress, as_json=as_json)


def _say_start(config: Config, ranks: int, out: TextIO | None, *, defaults: bool) -> None:
    """Print a first line before torch and MPI are imported, which takes seconds."""
    if defaults:
        say(f"no configuration is given: {config.model.name} on {config.data.name}, with all defaults", out)
    say(f"{config.run_dir}: starting {f'{ranks} ranks' if ranks > 1 else 'one rank'} ...", out)


def over(run_dir: Path) -> bool:
    """Return whether the run is done and has no checkpoint left. Restarting it would overwrite its record."""
    return read_status(run_dir).get("state") == "done" and (run_dir / RECORD).exists() and not resumable(run_dir)


def result(run_dir: Path) -> dict[str, Any]:
    """Return the summary of a run from its status file, with the keys of ``structlearn train --json``."""
    status = read_status(run_dir)
    elsewhere = {"state", "epoch", "epochs", "step", "run_id", "host", "pid", "started", "heartbeat"}
    about = {key: value for key, value in status.items() if key not in elsewhere}
    made = {"epochs": status.get("epoch"), "steps": status.get("step")}
    return {"run_dir": str(run_dir), "state": status.get("state"), **made, **about}


def _check_unchanged(config: Config) -> None:
    """Raise ConfigError if the configuration has changed, but the run has no checkpoint to resume from."""
    before = frozen(Path(config.run_dir))
    if before is not None and (changed := changes(before, config)):
        raise ConfigError(
            f"run_dir: the run in {config.run_dir} is done and has no checkpoint any more, so it cannot go on with "
            f"{told(changed)}; give another run_dir"
        )


def _say_over(run_dir: Path, *, as_json: bool) -> None:
    """Print the result of a finished run that has no checkpoint left."""
    say(
        f"{run_dir}: the run is done, and has no checkpoint any more; its record stays as it is. To train it anew, "
        f"give another run_dir",
        stream(as_json),
    )
    if as_json:
        say(json.dumps(result(run_dir)), sys.stdout)


def _say_done(config: Config, *, progress: str, as_json: bool) -> None:
    """Print the result of a run that is marked as done, as its ranks did."""
    from structlearn.hpc.reporting.closing import conclude

    summary = result(Path(config.run_dir)) | {"run_dir": config.run_dir}
    if progress != "none":
        place = f"epoch {summary['epochs']}, step {summary['steps']}"
        say(f"{config.run_dir}: the run was done ({summary['ended_by']}) at {place}", stream(as_json))
    conclude(summary, config, progress=progress, as_json=as_json)


def _check_installed(config: Config, ranks: int) -> None:
    """Raise RunError if packages for training are missing: a login node can check configurations without them."""
    needed = {"torch": "torch", "scikit-learn": "sklearn" if config.data.name == "digits" else "sys"}
    needed |= {"scipy": "scipy" if config.data.name == "svhn" else "sys", "mpi4py": "mpi4py" if ranks > 1 else "sys"}
    if missing := [package for package, module in needed.items() if find_spec(module) is None]:
        raise RunError(
            f"training needs {' and '.join(missing)}, not installed here; pip install 'structlearn[mpich]' "
            f"(or [openmpi]; on a cluster [train] beside the site's own MPI)"
        )


def _say_again(run_dir: Path, status: dict[str, Any], said: str, first: str) -> None:
    """Print the ranks' last error if mpiexec dropped it, and name the lost rank if the others could not."""
    error, code = status["error"], status["exit_code"]
    if error.partition("\n")[0] not in said:  # MPICH's mpiexec drops what it has not read when a rank ends it
        say(f"structlearn: {error}", sys.stderr)
    if LOST in error and first.startswith("rank"):
        told = f"{first} was the first to end. {IF_OUT_OF_MEMORY}"
        say(f"structlearn: {told}", sys.stderr)
        ended(run_dir, status["state"], f"{error}\n{told}", code)


def _note_end(run_dir: Path, state: str, error: str, code: int, patience_s: float = 3.0) -> None:
    """Write the final status, unless another run holds the folder. Killed ranks take a moment to release it."""
    until = time.monotonic() + patience_s
    while locked(run_dir):
        if time.monotonic() > until:
            return
        time.sleep(0.1)
    ended(run_dir, state, error, code)


def _launch(ranks: int, program: Sequence[str], run_dir: Path, stop: StopRequest, patience_s: float | None) -> int:
    """Launch the ranks; return the documented exit code. If `patience_s` is None, they continue when one is lost.

    The exit code of mpiexec alone is not reliable. It may come from a rank that was killed because another failed, or
    from a signal (2 for Ctrl-C), or be 0 after mpiexec has cleaned up the ranks. The status file in the run's folder
    says what happened.
    """
    began = time.time()
    with LocalRanks(run_dir, ranks, patience_s) as first:
        code, asked, twice, said = launch(ranks, program, stop, tolerant=patience_s is None)
    status = read_status(run_dir)
    if status.get("heartbeat", 0) >= began:  # the ranks' own status takes precedence
        if "exit_code" in status:
            _say_again(run_dir, status, said, str(first))
            return int(status["exit_code"])
        if status["state"] in {"done", "stopped"}:
            return 0 if status["state"] == "done" or paused_at(status) else STOPPED
    if code in {1, 2, STOPPED} and not asked:
        if status.get("heartbeat", 0) >= began:  # rank 0 sent a heartbeat just after another rank's last message
            state = "stopped" if code == STOPPED else "failed"
            _note_end(run_dir, state, "a rank ended it and said why; see the output", code)
        return code
    goes_on = resumable(run_dir)
    remedy = f"run the same command again to {'go on from the last checkpoint' if goes_on else 'start over'}"
    if twice:
        say(f"structlearn: interrupted twice, ended without a checkpoint; {remedy}", sys.stderr)
        return 130
    message = f"{first} was ended by a signal (mpiexec returned {code}): killed, out of memory, or as said above"
    if asked:  # ranks that are still starting just exit
        message = "stopped while the ranks were starting"
    code = STOPPED if goes_on or asked else 1
    if status.get("state") != "done":  # a finished run stays done, whatever happens to a second launch
        _note_end(run_dir, "stopped" if code == STOPPED else "failed", message, code)
    say(f"structlearn: {message}; {remedy}{'' if asked else f'. {IF_OUT_OF_MEMORY}'}", sys.stderr)
    return code
