"""The state of a training in a user's loop: `Training.state_dict`, and the methods' part of an optimizer's."""

import math
from collections.abc import Mapping
from typing import Any


def upgrade_loop_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state with its progress and its options.

    A training that names no `units` has pruned channels, and one that names no `attention` has left it alone. One
    that names no `dropout_rate` had 0.5 by default.
    """
    options = {"units": ["channels"], "attention": [], "dropout_rate": 0.5}
    return {"best": -math.inf, "has_stepped": True, **options, **state}


def upgrade_exchange_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entry `exchange` with today's text of its options, which have gained `correction` at their end."""
    options = state.get("options", "")
    if options.startswith(("local_sgd(", "gossip(", "async_mean(")) and ", correction=" not in options:
        return {**state, "options": f"{options.removesuffix(')')}, correction=None)"}
    return dict(state)
