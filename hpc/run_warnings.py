"""Keep the warnings and notes that bear on a run's result in its folder, for ``status`` and the report.

They are not in the checkpoints: a resumed run may warn of other things, and must still end bit-identical.
"""

import json
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal, get_args

from structlearn.arguments.secrets import hide_environment_secrets
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import WARNINGS_FILE

Scope = Literal["attempt", "run", "notes"]
"""How long a warning holds: until the run trains on, perhaps with other settings, or for good.

`notes` hold for good, and need not be faults: what the run has found, left out or assumed in its data and its model.
"""
MAX_WARNINGS: Final = 20
"""The limit for each scope. The run's log has all warnings."""


def read_warnings_and_notes(run_dir: Path) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return a run's warnings, and those of its notes that are not warnings, too."""
    stored = _load(run_dir)
    warnings = (*stored["attempt"], *stored["run"])
    return warnings, tuple(note for note in stored["notes"] if note not in warnings)


def show_and_save(run_dir: Path, rank: int, notify: Callable[[str], None], scope: Scope, text: str) -> None:
    """Pass a message to `notify`, and keep it on rank 0."""
    notify(text)
    if rank == 0:
        save_warnings(run_dir, [text], scope)


def save_warnings(run_dir: Path, texts: Iterable[str], scope: Scope) -> None:
    """Add the warnings that are new. Only rank 0 calls this."""
    stored = _load(run_dir)
    merged = list(dict.fromkeys([*stored[scope], *map(hide_environment_secrets, texts)]))[:MAX_WARNINGS]
    if merged != stored[scope]:
        _store(run_dir, stored | {scope: merged})


def replace_warning(run_dir: Path, start: str, text: str) -> None:
    """Replace the warning about the whole run that begins with `start`. An empty text only removes it."""
    stored = _load(run_dir)
    warnings = [warning for warning in stored["run"] if not warning.startswith(start)]
    if text:
        warnings.append(hide_environment_secrets(text))
    if warnings != stored["run"]:
        _store(run_dir, stored | {"run": warnings})


def clear_warnings(run_dir: Path, scope: Scope) -> None:
    """Forget the warnings of a scope. Only rank 0 calls this."""
    stored = _load(run_dir)
    if stored[scope]:
        _store(run_dir, stored | {scope: []})


def remove_warnings(run_dir: Path, texts: Collection[str]) -> None:
    """Forget some warnings and notes, whatever their scope. Only rank 0 calls this."""
    stored = _load(run_dir)
    removed = set(map(hide_environment_secrets, texts))
    kept = {scope: [text for text in listed if text not in removed] for scope, listed in stored.items()}
    if kept != stored:
        _store(run_dir, kept)


def _load(run_dir: Path) -> dict[Scope, list[str]]:
    try:
        stored = json.loads((run_dir / WARNINGS_FILE).read_bytes())
        return {scope: list(map(str, stored.get(scope, ()))) for scope in get_args(Scope)}
    except OSError, ValueError, AttributeError, TypeError:
        return {scope: [] for scope in get_args(Scope)}


def _store(run_dir: Path, warnings: dict[Scope, list[str]]) -> None:
    with suppress(OSError):  # a full disk is reported by the next checkpoint
        write_atomically(run_dir / WARNINGS_FILE, json.dumps(warnings, indent=1) + "\n", durable=False)
