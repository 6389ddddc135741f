"""Keep the warnings that bear on a run's result in its folder, for ``status`` and the report.

They are not in the checkpoints: a resumed run may warn of other things, and must still end bit-identical.
"""

import json
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import WARNINGS_FILE

Scope = Literal["attempt", "run"]
"""How long a warning holds: until the run trains on, perhaps with other settings, or for good."""
MAX_WARNINGS: Final = 20
"""The limit for each scope. The run's log has all warnings."""


def read_warnings(run_dir: Path) -> tuple[str, ...]:
    """Return a run's warnings."""
    stored = _load(run_dir)
    return (*stored["attempt"], *stored["run"])


def save_warnings(run_dir: Path, texts: Iterable[str], scope: Scope) -> None:
    """Add the warnings that are new. Only rank 0 calls this."""
    stored = _load(run_dir)
    merged = list(dict.fromkeys([*stored[scope], *texts]))[:MAX_WARNINGS]
    if merged != stored[scope]:
        _store(run_dir, stored | {scope: merged})


def clear_warnings(run_dir: Path, scope: Scope) -> None:
    """Forget the warnings of a scope. Only rank 0 calls this."""
    stored = _load(run_dir)
    if stored[scope]:
        _store(run_dir, stored | {scope: []})


def _load(run_dir: Path) -> dict[Scope, list[str]]:
    try:
        stored = json.loads((run_dir / WARNINGS_FILE).read_bytes())
        return {"attempt": list(map(str, stored["attempt"])), "run": list(map(str, stored["run"]))}
    except (OSError, ValueError, LookupError, TypeError):
        return {"attempt": [], "run": []}


def _store(run_dir: Path, warnings: dict[Scope, list[str]]) -> None:
    with suppress(OSError):  # a full disk is reported by the next checkpoint
        write_atomically(run_dir / WARNINGS_FILE, json.dumps(warnings, indent=1) + "\n", durable=False)
