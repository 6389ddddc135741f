"""What a run's checkpoint holds of a custom optimizer, beside torch's state dict."""

from collections.abc import Mapping
from typing import Any


def upgrade_run_optimizer_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of all parts with the number of steps, and with `rates`, which is None if none were saved."""
    return {"steps": 0, "rates": None, **state}


def upgrade_part_entry(entry: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the entry "structlearn" of one part, with what is known of its copies of the weights."""
    entry = entry or {}
    return {**entry, "copies": {"relative": [], "nested": False, **entry.get("copies", {})}}
