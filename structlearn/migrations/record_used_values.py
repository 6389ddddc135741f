"""Stands in for the attribute `used_values`, which records before 0.5.0 lack.

It can only say which keys were off or had no effect. What a run chose for a `null` is unknown. The tables describe the
keys of those releases, and are closed.
"""

from collections.abc import Mapping
from typing import Any, Final

from structlearn.arguments.used_values import OFF, UsedValue

_BOOKKEEPING: Final = ("checkpoint.", "record.", "compute.device", "compute.fault_tolerance")
_ON_BY_DEFAULT: Final = (
    "data.normalize",
    "data.validation",
    "optimizer.rescue",
    "pruning.attention",
    "pruning.batch_norm",
    "pruning.distill",
    "pruning.fine_tuning",
    "sparsity.attention",
    "sparsity.remove_units",
)


def estimate_used_values(values: Mapping[str, Any], world_size: int) -> dict[str, UsedValue]:
    """Return the entries for a run with these settings, as `analysis` flattens them by dotted key."""
    entries: dict[str, UsedValue] = {}
    for key, value in values.items():
        if value is None:
            entries[key] = {"reason": "not recorded"}
        elif not _applies(key, values, world_size):
            entries[key] = {"reason": "no effect"}
        elif value in ("none", "[]", "", 0) and not _matters_when_off(key, values):
            entries[key] = OFF.entry()
    return entries


def _applies(key: str, values: Mapping[str, Any], world_size: int) -> bool:
    if key.startswith(_BOOKKEEPING):
        return False
    if key == "model.initialisation":
        return values.get("model.weights") is None
    if key == "exchange.rank" and values.get("exchange.name") == "sync":
        return world_size > 1 and values.get("exchange.compress") == "powersgd"
    if key == "compute.shard" or key.startswith("exchange."):
        return world_size > 1
    if key in {"epochs", "evaluation.every_epochs"}:
        return values.get(key.replace("epochs", "steps")) is None
    return True


def _matters_when_off(key: str, values: Mapping[str, Any]) -> bool:
    if key == "data.augment.flip":
        return values.get("data.name") in {"images", "imagenet"}
    is_custom = ".options." in key or key.startswith("pruning.criterion_options.")
    return is_custom or key in _ON_BY_DEFAULT or key.endswith((".weight_decay", ".momentum", ".flatten"))
