"""Which keys may change when a run is resumed, and which have changed since its last checkpoint."""

import json
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.identity import NON_IDENTITY_KEYS
from structlearn.hpc.config.loading import config_to_dict
from structlearn.hpc.config.run_config import Config

CHANGEABLE_KEYS: Final = (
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


class ConfigChange(NamedTuple):
    """A key whose value has changed. Values are formatted as in YAML; an empty string means that the key is absent."""

    key: str
    before: str
    after: str


def is_changeable(key: str) -> bool:
    """Return whether a dotted key may change when a run is resumed."""
    return any(key == each or key.startswith(f"{each}.") for each in CHANGEABLE_KEYS)


def config_changes(before: Config, now: Config) -> list[ConfigChange]:
    """Return the changes among the changeable keys that are part of the run's identity."""
    old, new = flatten_keys(config_to_dict(before)), flatten_keys(config_to_dict(now))
    return [
        ConfigChange(key, _format_value(old, key), _format_value(new, key))
        for key in old | new
        if is_changeable(key) and key not in NON_IDENTITY_KEYS and old.get(key, ...) != new.get(key, ...)
    ]


def _format_value(values: dict[str, Any], key: str) -> str:
    value = values.get(key, "")
    return value if isinstance(value, str) else json.dumps(value)


def describe_changes(changed: Sequence[ConfigChange]) -> str:
    """Format changes as "epochs 20, before 10". If a section's name has changed, its new keys are left out."""
    renamed = {change.key.removesuffix("name") for change in changed if change.key.endswith(".name")}
    return "; ".join(
        f"{change.key} {change.after}" + (f", before {change.before}" if change.before else "")
        for change in changed
        if change.after and (change.before or not change.key.startswith(tuple(renamed)))
    )


def resume_objection(ended_by: str, epochs_done: int, before: Config, now: Config) -> str:
    """Return why a run cannot be resumed with the changed values, or an empty string if it can.

    Args:
        ended_by: why the run finished; empty if it has not.
        epochs_done: number of completed epochs.
        before: the configuration so far.
        now: the changed configuration.
    """
    if now.total_epochs > now.epochs != before.epochs:
        return (
            f"epochs: got {now.epochs}, but each level of the ticket in {now.run_dir} has {before.epochs}; give "
            f"{before.epochs}, or another run_dir"
        )
    if not ended_by:
        if now.total_epochs >= epochs_done:
            return ""
        return (
            f"epochs: got {now.epochs}, but {epochs_done} of {before.epochs} are done in {now.run_dir}; "
            f"give {epochs_done} or more"
        )
    changed = config_changes(before, now)
    fixed = {
        "early_stopping": any(change.key.startswith("early_stopping") for change in changed),
        "diverged": bool(changed),
    }
    if now.total_epochs > epochs_done and (now.epochs > before.epochs or fixed.get(ended_by, False)):
        return ""
    remedy = f"to continue, raise epochs: --epochs {max(epochs_done, before.epochs) + 1} or more"
    return (
        f"run_dir: {now.run_dir} is done ({ended_by}, after {epochs_done} epochs), and nothing is left to train with "
        f"{describe_changes(changed)}; {'give another run_dir' if now.total_epochs > now.epochs else remedy}"
    )
