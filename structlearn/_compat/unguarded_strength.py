"""`strength: auto` of version 0.1.2, which had no guard. Its trainings continue without one."""

from collections.abc import Mapping
from typing import Any

from structlearn.training.strength_guard import StrengthGuard


class NoGuard(StrengthGuard):
    """Limits nothing, and stores nothing."""

    def safe_gap(self, _knob: object, gap: float, _samples: int | None, _rise: float, /) -> float:
        """Return the whole gap."""
        return gap

    def state_dict(self) -> dict[str, float | None]:
        """Return an empty state, which loads as this class again."""
        return {}


def load_strength_guard(state: Mapping[str, Any]) -> StrengthGuard:
    """Return the guard in a state of `AutoStrength`."""
    return StrengthGuard(**state["guard"]) if state.get("guard") else NoGuard()
