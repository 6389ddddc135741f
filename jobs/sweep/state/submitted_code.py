"""Which version of the user's code each run of a sweep gets.

`submit` and `retry` take a snapshot, and give it to the runs that they start. Nothing else changes a run's snapshot, so
it holds while the run is queued, requeued, restarted by its job, or paused at a rung.

- A run that a job creates gets the snapshot of the last `submit` or `retry`, unless that `submit` has left runs
  outdated.
- ``submit --outdated`` also gives its snapshot to the runs that still wait for their first start.
- A run that is repeated because its record or its model was lost keeps its snapshot.
- If a purge has taken the copy of a file that was edited since, the run fails before it trains.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Final

from structlearn.arguments.code_versions import list_files
from structlearn.hpc.code_copy.current_code import CurrentCode
from structlearn.hpc.code_copy.names import names_in_values
from structlearn.hpc.code_copy.overlay import overlaid
from structlearn.hpc.code_copy.project_files import top_entry
from structlearn.hpc.code_copy.snapshot import LATEST, CodeStore
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import MODEL_LOST, MODEL_REPLACED, RECORD_LOST
from structlearn.hpc.runtime.console import format_bytes, format_count, print_notice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.scripts.launch_file import ScriptLaunch, is_script_run
from structlearn.jobs.scripts.script_code import script_names
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

_MAX_SHOWN_FILES: Final = 100


def store_code(code: CurrentCode, folder: SweepFolder, runs: Iterable[str]) -> None:
    """Store the code, and let runs use it from their next start on. The caller must hold the sweep's lock."""
    store = CodeStore(folder.path)
    store.assign(store.save(code.snapshot, code.contents), runs)


def describe_copy(code: CurrentCode) -> str:
    """Return how much a submission copies, and from where; empty if it copies nothing."""
    if not code.contents:
        return ""
    size = format_bytes(sum(map(len, code.contents.values())))
    return f"{format_count(len(code.contents), 'file')}, {size}: {code.source}"


def list_copy(code: CurrentCode) -> Iterator[str]:
    """Yield the lines of a dry run on the copy. Of many files, only their folders are shown."""
    if not code.contents:
        return
    yield f"\n--- to be copied: {describe_copy(code)}"
    if len(code.contents) <= _MAX_SHOWN_FILES:
        yield from (f"  {name}" for name in sorted(code.contents))
        return
    for entry, count in sorted(Counter(map(top_entry, code.contents)).items()):
        yield f"  {entry}" if entry in code.contents else f"  {entry}/ ({format_count(count, 'file')})"
    yield "with --json, `copied_files` lists them all"


def takes_current_code(state: RunStatus) -> bool:
    """Return whether a command gives a run the code as it is now. One that repeats its result keeps its own."""
    is_repeated = state.error in {RECORD_LOST, MODEL_LOST, MODEL_REPLACED}
    return state.kind in {"new", "stopped", "lost", "failed"} and not is_repeated


def renew_code(folder: SweepFolder, states: Sequence[RunStatus]) -> None:
    """For ``retry``: give the code as it is now to runs, and to those that their submission has yet to create."""
    store = CodeStore(folder.path)
    index, groups = store.index(), dict[str, list[str]]()
    for state in filter(takes_current_code, states):
        groups.setdefault(index.get(state.id, ""), []).append(state.id)
    if LATEST in index:
        groups.setdefault(index[LATEST], []).append(LATEST)
    changed: set[str] = set()
    for identifier, runs in groups.items():
        before = store.load(identifier)
        if before is None:
            names = {name for run in runs for name in _stored_names(folder.run_dir(run))}
            code = CurrentCode(names, Path.cwd(), copy=True, may_refuse=False)
        else:
            code = CurrentCode(
                before.names,
                before.directory,
                copy=before.is_copied,
                include=before.include,
                exclude=before.exclude,
                may_refuse=False,
            )
            edited = {file for file, _ in before.checksums.items() - code.snapshot.checksums.items()}
            changed |= edited - store.outputs(before.directory)
        store_code(code, folder, runs)
    if changed:
        print_notice(
            f"the code of {list_files(changed)} has changed since submit; the retried runs get it as it is now"
        )


def _stored_names(run_dir: Path) -> Sequence[str]:
    with suppress(ConfigError, OSError, ValueError):  # the run's start reports a damaged folder
        if is_script_run(run_dir):
            return script_names(ScriptLaunch.read(run_dir), run_dir.name)
        return names_in_values(load_frozen_config(run_dir))
    return ()


def _newest_code_of(store: CodeStore, run_dir: Path) -> str:
    """Return the id of the newest snapshot that has a run's code. Other sweep files may share the folder."""
    index = store.index()
    own = store.load(index.get(run_dir.name, ""))
    needed = own.names.keys() & _stored_names(run_dir) if own else set()
    for identifier in dict.fromkeys([index.get(LATEST, ""), *reversed(index.values())]):
        snapshot = store.load(identifier)
        if snapshot and needed <= snapshot.names.keys() and (own is None or own.root == snapshot.root):
            return identifier
    return ""


@contextmanager
def creating_runs(folder: SweepFolder, like: str = "") -> Iterator[Callable[[Iterable[str]], None]]:
    """Let a job build runs from the code of the last `submit` or `retry`, or the last with that of the run `like`.

    It yields a function that takes the ids of the new runs, and gives them that code. Call it before a job can take
    them. The caller must hold the sweep's lock, and submit no job inside, which would inherit the overlay.
    """
    store = CodeStore(folder.path)
    identifier = _newest_code_of(store, folder.run_dir(like)) if like else store.index().get(LATEST, "")
    snapshot = store.load(identifier)
    with overlaid(str(store.snapshot_file(identifier))) if snapshot and snapshot.copies else nullcontext():
        yield partial(store.assign, identifier)


def follow_moved_code(folder: SweepFolder, new_directory: Callable[[str], str]) -> None:
    """Let the snapshots stand for the project at its new place. The caller must hold the sweep's lock."""
    store = CodeStore(folder.path)
    for identifier in set(store.index().values()):
        snapshot = store.load(identifier)
        if snapshot and new_directory(snapshot.root) != snapshot.root:
            moved = replace(snapshot, root=new_directory(snapshot.root))
            write_atomically(store.snapshot_file(identifier), json.dumps(asdict(moved), indent=1) + "\n")
