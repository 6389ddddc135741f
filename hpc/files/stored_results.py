"""Show a finished run with the scores that are stored beside its record, as tables do. It does not import torch."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.run_folder import RECORD_FILE, SCORES_FILE


def read_stored_results(run_dir: Path) -> dict[int, dict[str, float | None]]:
    """Return the stored scores of the record's models, by epoch and name; none if a file is missing or damaged."""
    found: dict[int, dict[str, float | None]] = {}
    try:
        entries = json.loads((run_dir / SCORES_FILE).read_bytes())["scores"]
        with open_unlocked(run_dir / RECORD_FILE) as file:
            models = set(zip(file["epochs/epoch"][()].tolist(), file["epochs/seconds"][()].tolist(), strict=True))
        for entry in entries:
            if (entry["epoch"], entry["seconds"]) in models:
                found.setdefault(entry["epoch"], {})[entry["name"]] = entry["value"]
    except OSError, ValueError, LookupError, TypeError, RuntimeError:
        return {}
    return found


def with_stored_results(run_dir: Path, summary: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's status or summary, in which stored scores replace those of the record once it is done.

    The scores of its named test sets are added.
    """
    stored = read_stored_results(run_dir) if summary.get("state") == "done" else {}
    if not stored:
        return dict(summary)
    endings = tuple(f"_on_{name}" for name in summary.get("named_sets", ()))

    def update(model: Mapping[str, Any]) -> dict[str, Any]:
        epoch = model.get("answer_epoch") or model.get("epoch") or model.get("epochs", 0)
        scores = stored.get(epoch, {}).items()
        return {**model, **{name: value for name, value in scores if name in model or name.endswith(endings)}}

    return update(summary) | ({"sizes": list(map(update, summary["sizes"]))} if "sizes" in summary else {})
