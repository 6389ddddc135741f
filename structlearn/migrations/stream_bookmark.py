"""The state of a pass over a user's stream, which a checkpoint holds as a bookmark."""

from collections.abc import Mapping
from typing import Any


def upgrade_pass_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a state with torch's generators by the type of their device. It used to have that of the CPU alone."""
    of_torch = state["torch"]
    return {**state, "torch": of_torch if isinstance(of_torch, Mapping) else {"cpu": of_torch}}
