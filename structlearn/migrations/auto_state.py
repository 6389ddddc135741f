"""The state of `auto`: that of its step hook, and of each stack of matrices in it."""

from collections.abc import Mapping
from typing import Any


def upgrade_hook_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the hook's state with the entry of the step control. A state without a rule's number has 2 or less."""
    return {"rule": 2, "control": None, **state}


def upgrade_stack_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of a stack. The mean squares of version 0.1.3 lack the floors."""
    return {"has_added_floors": False, **state}
