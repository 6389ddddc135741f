"""What the scripts' runs that began before 0.5.0 have not recorded of their attempts."""

from collections.abc import Mapping
from typing import Any


def earlier_attempt_seconds(status: Mapping[str, Any]) -> float:
    """Return how long the last attempt took, from a status without `attempt_seconds`; 0 if it does not show that."""
    if "error" in status and "reason" not in status:  # not the supervisor's: it may have been written much later
        return 0.0
    return max(float(status.get("heartbeat", 0.0) - status["started"]), 0.0) if "started" in status else 0.0
