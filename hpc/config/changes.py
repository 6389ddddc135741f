"""Which keys may change when a run is resumed, and which have changed since its last checkpoint."""

import json
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from structlearn.hpc.config.read import NOT_IDENTITY, flatten, to_values
from structlearn.hpc.config.root import Config

MAY_CHANGE: Final = (
    "epochs",
    "data.batch_size",
    "accumulate",
    "exchange",
    "schedule",
    "early_stopping",
    "evaluation.every_epochs",
    "evaluation.batch_size",
    "record",
    "compute",
)
"""Keys, and whole sections, that may change on resume. Changing any other key of the run's identity (data set, model,
seed, methods, optimizer) makes it a different experiment.

These are safe because the schedule, the sample order and all random draws are functions of the epoch: they do not
depend on the run's history.
"""


class Change(NamedTuple):
    """A key whose value has changed. Values are formatted as in YAML; an empty string means that the key is absent."""

    key: str
    before: str
    after: str


def may_change(key: str) -> bool:
    """Return whether a dotted key may change when a run is resumed."""
    return any(key == each or key.startswith(f"{each}.") for each in MAY_CHANGE)


def changes(before: Config, now: Config) -> list[Change]:
    """Return the changes among the changeable keys that are part of the run's identity."""
    old, new = flatten(to_values(before)), flatten(to_values(now))
    return [
        Change(key, _text(old, key), _text(new, key))
        for key in old | new
        if may_change(key) and key not in NOT_IDENTITY and old.get(key, ...) != new.get(key, ...)
    ]


def _text(values: dict[str, Any], key: str) -> str:
    value = values.get(key, "")
    return value if isinstance(value, str) else json.dumps(value)


def told(changed: Sequence[Change]) -> str:
    """Format changes as "epochs 20, before 10". If a section's name has changed, its new keys are left out."""
    renamed = {change.key.removesuffix("name") for change in changed if change.key.endswith(".name")}
    return "; ".join(
        f"{change.key} {change.after}" + (f", before {change.before}" if change.before else "")
        for change in changed
        if change.after and (change.before or not change.key.startswith(tuple(renamed)))
    )


def objection(ended_by: str, made: int, before: Config, now: Config) -> str:
    """Return why a run cannot be resumed with the changed values, or an empty string if it can.

    Args:
        ended_by: why the run finished; empty if it has not.
        epochs_done: number of completed epochs.
        before: the configuration so far.
        now: the changed configuration.
    """
    if now.all_epochs > now.epochs != before.epochs:
        return (
            f"epochs: got {now.epochs}, but each level of the ticket in {now.run_dir} has {before.epochs}; give "
            f"{before.epochs}, or another run_dir"
        )
    if not ended_by:
        if now.all_epochs >= made:
            return ""
        return f"epochs: got {now.epochs}, but {made} of {before.epochs} are done in {now.run_dir}; give {made} or more"
    changed = changes(before, now)
    mended = {
        "early_stopping": any(change.key.startswith("early_stopping") for change in changed),
        "diverged": bool(changed),
    }
    if now.all_epochs > made and (now.epochs > before.epochs or mended.get(ended_by, False)):
        return ""
    remedy = f"to go on, raise epochs: --epochs {max(made, before.epochs) + 1} or more"
    return (
        f"run_dir: {now.run_dir} is done ({ended_by}, after {made} epochs), and nothing is left to train with "
        f"{told(changed)}; {'give another run_dir' if now.all_epochs > now.epochs else remedy}"
    )
