"""Which keys may change when a run is resumed, and which have changed since its last checkpoint."""

import json
from collections.abc import Sequence
from typing import Any, Final, Literal, NamedTuple

from structlearn.arguments.exchange_labels import respell_exchanges
from structlearn.arguments.secrets import without_secrets
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.identity import NON_IDENTITY_KEYS
from structlearn.hpc.config.input_paths import with_original_paths
from structlearn.hpc.config.loading import config_to_dict
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.pruning import has_phases
from structlearn.hpc.config.sections.tokens import TokensPerParameter

CHANGEABLE_KEYS: Final = (
    "epochs",
    "steps",
    "tokens",
    "data.batch_size",
    "accumulate",
    "exchange",
    "schedule",
    "early_stopping",
    "metrics",
    "monitor",
    "evaluation.every_epochs",
    "evaluation.every_steps",
    "evaluation.batch_size",
    "callbacks",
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
    old, new = (flatten_keys(config_to_dict(with_original_paths(config))) for config in (before, now))
    if before.steps and now.steps:  # `epochs` follows from the steps
        del old["epochs"], new["epochs"]
    shown_old, shown_new = without_secrets(old), without_secrets(new)
    return [
        ConfigChange(key, _format_value(shown_old, key), _format_value(shown_new, key))
        for key in old | new
        if is_changeable(key)
        and key not in NON_IDENTITY_KEYS
        and old.get(key, ...) not in (new.get(key, ...), shown_new.get(key, ...))  # it may be from a record
    ]


def _format_value(values: dict[str, Any], key: str) -> str:
    value = values.get(key, "")
    if key == "exchange.name":
        return respell_exchanges(value)
    return value if isinstance(value, str) else json.dumps(value)


def describe_changes(changed: Sequence[ConfigChange]) -> str:
    """Format changes as "epochs 20, before 10". If a section's name has changed, its new keys are left out."""
    renamed = {change.key.removesuffix("name") for change in changed if change.key.endswith(".name")}
    return "; ".join(
        f"{change.key} {change.after}" + (f", before {change.before}" if change.before else "")
        for change in changed
        if change.after and (change.before or not change.key.startswith(tuple(renamed)))
    )


def resume_objection(ended_by: str, epochs_done: int, before: Config, now: Config, steps_done: int) -> str:
    """Return why a run cannot be resumed with the changed values, or an empty string if it can.

    Args:
        ended_by: why the run finished; empty if it has not.
        epochs_done: number of completed epochs.
        before: the configuration so far.
        now: the changed configuration.
        steps_done: number of steps taken.
    """
    if before.monitor != now.monitor and has_phases(now.pruning):
        return (
            f"monitor: it cannot change in {now.run_dir}, because the phases of pruning.name: {now.pruning.name} "
            f"depend on its past values; give the earlier one, or another run_dir"
        )
    if now.compute.shard > 1 and not before.exchange.can_shard:
        return (
            f"compute.shard: the run in {now.run_dir} has exchange.name: {before.exchange.name}, whose state cannot "
            f"be sharded; resume it once with sync or local_sgd first"
        )
    if before.length_key != now.length_key:
        kept = before.length_key
        return (
            f"{now.length_key}: the run in {now.run_dir} began with {kept}: {_format_length(before)}; give {kept}, or "
            f"another run_dir"
        )
    if now.tokens is not None:
        return _tokens_objection(ended_by, before, now)
    if now.steps is not None:
        return _steps_objection(ended_by, steps_done, before, now)
    return _epochs_objection(ended_by, epochs_done, before, now)


def _epochs_objection(ended_by: str, epochs_done: int, before: Config, now: Config) -> str:
    """Return :func:`resume_objection` for a budget in epochs."""
    if now.total_epochs > now.epochs != before.epochs:
        return (
            f"epochs: got {now.epochs}, but {_each_level(now)} in {now.run_dir} has {before.epochs}; give "
            f"{before.epochs}, or another run_dir"
        )
    if not ended_by:
        if now.total_epochs >= epochs_done:
            return ""
        return (
            f"epochs: got {now.epochs}, but {epochs_done} of {before.epochs} are done in {now.run_dir}; "
            f"give {epochs_done} or more"
        )
    return _finished_objection(ended_by, "epochs", epochs_done, before, now)


def _steps_objection(ended_by: str, steps_done: int, before: Config, now: Config) -> str:
    """Return :func:`resume_objection` for a budget in steps."""
    assert now.steps is not None
    has_levels, every = now.levels > 1, before.evaluation.every_steps
    if has_levels and (now.steps, now.evaluation.every_steps) != (before.steps, every):
        return (
            f"steps: {_each_level(now)} in {now.run_dir} has {before.steps} steps, with evaluation.every_steps: "
            f"{every}; give these, or another run_dir"
        )
    steps_left = now.steps * now.levels > steps_done
    if not ended_by:
        if steps_left or now.steps == before.steps:
            return ""
        return (
            f"steps: got {now.steps}, but {steps_done} of {before.steps} are done in {now.run_dir}; "
            f"give {steps_done + 1} or more"
        )
    return _finished_objection(ended_by, "steps", steps_done, before, now)


def _tokens_objection(ended_by: str, before: Config, now: Config) -> str:
    """Return :func:`resume_objection` for a budget in tokens. Only the ranks can tell whether a step is left."""
    old, new, changed = before.tokens, now.tokens, config_changes(before, now)
    may_be_longer = True  # a number cannot be compared with a multiple of the parameters
    if isinstance(old, int) and isinstance(new, int):
        may_be_longer = new > old
    elif isinstance(old, TokensPerParameter) and isinstance(new, TokensPerParameter):
        may_be_longer = new.per_parameter > old.per_parameter
    if not ended_by or may_be_longer or _removes_reason(ended_by, changed):
        return ""
    return (
        f"run_dir: {now.run_dir} is done ({ended_by}), and nothing is left to train with {describe_changes(changed)}; "
        f"to continue, raise tokens above {_format_length(before)}"
    )


def _format_length(config: Config) -> str:
    if isinstance(config.tokens, TokensPerParameter):
        return f"{{per_parameter: {config.tokens.per_parameter:g}}}"
    return str(getattr(config, config.length_key))


def _finished_objection(ended_by: str, unit: Literal["epochs", "steps"], done: int, before: Config, now: Config) -> str:
    """Return :func:`resume_objection` for a run that has finished after ``done`` epochs or steps."""
    old_length, new_length = getattr(before, unit), getattr(now, unit)
    changed = config_changes(before, now)
    if new_length * now.levels > done and (new_length > old_length or _removes_reason(ended_by, changed)):
        return ""
    remedy = f"to continue, raise {unit}: --{unit} {max(done, old_length) + 1} or more"
    return (
        f"run_dir: {now.run_dir} is done ({ended_by}, after {done} {unit}), and nothing is left to train with "
        f"{describe_changes(changed)}; {'give another run_dir' if now.levels > 1 else remedy}"
    )


def _each_level(config: Config) -> str:
    return "each level of the ticket" if config.sparsity else "each size of the run"


def _removes_reason(ended_by: str, changed: Sequence[ConfigChange]) -> bool:
    """Return whether the changes concern the reason why a run has ended early."""
    sections = {"early_stopping": ("early_stopping", "monitor"), "callback": ("callbacks",), "diverged": ("",)}
    return any(change.key.startswith(sections.get(ended_by, ())) for change in changed)
