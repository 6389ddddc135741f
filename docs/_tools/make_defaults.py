"""The reference page of changed defaults, made from the table that restores them."""

import inspect
import json
from collections.abc import Iterator

from structlearn.hpc.config.default_sets import DEFAULT_SETS, Changed, Derived, Required, latest_defaults_version
from structlearn.hpc.config.derived_defaults import RULES

INTRODUCTION = f"""\
# Changed defaults

Defaults come in numbered sets, and a new run takes the latest, {latest_defaults_version()}. A run or sweep that has
begun keeps its set after an upgrade. To get the values of an earlier set, give
`defaults_version`. Corrections of wrong results apply to every set.
[Upgrading](../upgrading.md#your-version) lists the set of each version. To undo a single change, give its key.

The [configuration reference](configuration.md) has the current defaults. `structlearn train FILE --print-config`
prints the values that a run gets.
"""


def describe(entry: Changed | Derived | Required) -> str:
    """Return one change as a sentence."""
    if isinstance(entry, Required):
        return f"`{entry.key}` must be given [where no default suits](configuration.md#defaults)."
    if isinstance(entry, Derived):
        return f"New in this set: {inspect.cleandoc(RULES[entry.rule].__doc__ or entry.rule)}"
    choices = f" of {', '.join(f'`{name}`' for name in entry.names)}" if entry.names else ""
    return f"`{entry.key}`{choices} was `{json.dumps(entry.before)}`."


def sections() -> Iterator[str]:
    """Yield what each set changed, the latest first."""
    for number, entries in sorted(DEFAULT_SETS.items(), reverse=True):
        if entries:
            yield f"## Set {number}\n\n" + "".join(f"- {describe(entry)}\n" for entry in entries)


def pages() -> dict[str, list[str]]:
    """Return the parts of the page, by its path below ``docs/``."""
    return {"reference/defaults.md": [INTRODUCTION, *sections()]}
