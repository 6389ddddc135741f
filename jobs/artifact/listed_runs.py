"""List runs one by one, from their configurations: those that a search has chosen, or that have no stored file."""

from collections.abc import Mapping, Sequence
from typing import Any

from structlearn.jobs.artifact.private_facts import PUBLIC_RESOURCES
from structlearn.jobs.artifact.stored_runs import StoredRun


def list_runs(variants: Mapping[str, Sequence[StoredRun]]) -> dict[str, Any]:
    """Return a sweep file with what all runs share, and for each variant a `zip` with the rest."""
    rows = {name: list(map(_values_of, runs)) for name, runs in variants.items()}
    everything = [row for group in rows.values() for row in group]
    common = _shared(everything)
    for key in [key for key in everything[0] if key not in common]:
        sections: list[Any] = [row.get(key) for row in everything]
        if _have_one_shape(sections):
            common[key] = shared = _shared(sections)
            for row in everything:
                row |= {f"{key}.{name}": value for name, value in row.pop(key).items() if name not in shared}
    zips = {}
    for name, group in rows.items():
        keys = dict.fromkeys(key for row in group for key in row if key not in common)
        zips[name] = {"zip": {key: [row.get(key) for row in group] for key in keys}} if keys else {}
    resources = {key: common.pop(f"resources.{key}") for key in PUBLIC_RESOURCES if f"resources.{key}" in common}
    return common | {"resources": resources, "sweep": zips.get("", {"variants": zips})}


def _values_of(run: StoredRun) -> dict[str, Any]:
    values = {key: value for key, value in run.config.items() if key not in {"run_dir", "original_paths"}}
    if launch := run.launch:
        monitor = {"name": launch.monitor, "mode": launch.mode, "answer": launch.answer}
        values |= {"launcher": launch.launcher, "max_requeues": launch.max_requeues}
        values["monitor"] = {key: value for key, value in monitor.items() if value} if launch.monitor else None
    return values | {f"resources.{key}": getattr(run.planned.resources, key) for key in PUBLIC_RESOURCES}


def _have_one_shape(sections: Sequence[Any]) -> bool:
    """Return whether values are sections of one name that a `zip` can list key by key. There, null sets nothing."""
    if not all(isinstance(section, dict) and all(str(key).isidentifier() for key in section) for section in sections):
        return False
    shapes = {(repr(each.get("name")), *(key for key in each if each[key] is not None)) for each in sections}
    return len(shapes) == 1


def _shared(rows: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the items that all rows have. For a script, 1 is neither 1.0 nor true."""
    return {
        key: value
        for key, value in rows[0].items()
        if all(key in row and repr(row[key]) == repr(value) for row in rows)
    }
