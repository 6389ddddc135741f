"""Gives the content of a run's `status.json` today's form."""

from collections.abc import Mapping
from typing import Any

from structlearn.arguments.score_names import can_judge_chance


def upgrade_status(status: Mapping[str, Any]) -> dict[str, Any]:
    """Return a status with today's `failed`, and that of a script with `attempt_seconds` if it shows them."""
    upgraded = upgrade_failure(status)
    is_script = "resumes" in status
    # An error without a reason is not the supervisor's, so its heartbeat may have been written much later.
    shows_time = "started" in status and ("error" not in status or "reason" in status)
    if is_script and "attempt_seconds" not in status and shows_time:  # up to version 0.4
        upgraded["attempt_seconds"] = max(float(status.get("heartbeat", 0.0) - status["started"]), 0.0)
    return upgraded


def upgrade_failure(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a status, or a record's attributes, with today's verdict in `failed`.

    At first, only `ended_by` showed a divergence. Up to version 0.6, the verdict `chance` ignored the monitor.
    """
    upgraded = dict(values)
    if values.get("failed") == "chance" and not can_judge_chance(str(values.get("monitor") or "")):
        upgraded["failed"] = ""
    if values.get("ended_by") == "diverged" and not upgraded.get("failed"):
        upgraded["failed"] = "diverged"
    return upgraded
