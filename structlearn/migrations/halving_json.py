"""A sweep's ``halving.json``. Up to version 0.4, two flags stood for a trial's `state`."""

from collections.abc import Mapping
from typing import Any


def upgrade_halving(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the file's object with `growing`, and with a `state` for each trial."""
    is_script = "mode" in values["rule"] and bool(values["rule"]["mode"])
    trials = [_upgrade_trial(trial, is_script=is_script) for trial in values["trials"]]
    return {"growing": False, **values, "trials": trials}


def _upgrade_trial(trial: dict[str, Any], *, is_script: bool) -> dict[str, Any]:
    if "state" in trial:
        return trial
    if not trial["done"]:
        return trial | {"state": "failed" if trial["out"] else "open"}
    if is_script and not trial.get("answer"):
        # It has its last value, whatever `monitor.answer` says. So it is read again.
        return trial | {"state": "done", "unread": True}
    return trial | {"state": "done"}
