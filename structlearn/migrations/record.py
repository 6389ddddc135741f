"""Gives the attributes and groups of a `record.h5` today's form."""

import json
import math
from collections.abc import Mapping
from contextlib import suppress
from itertools import pairwise
from typing import Any, Final

import numpy as np

from structlearn.arguments.selected_epoch import Table
from structlearn.migrations.record_marks import read_marks
from structlearn.migrations.status import upgrade_failure

_USER_FILE_DATASETS: Final = ("images", "tabular", "text", "tokens")
"""The kinds of data whose `root` named the user's files before `has_user_root` said so. Add no new kind here."""


def upgrade_attributes(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a record's attributes with today's `failed`, and with `devices` if it names any hardware."""
    upgraded = upgrade_failure(attributes)
    if not upgraded.get("devices"):  # up to version 0.4, a record named only rank 0's device in the last attempt
        with suppress(LookupError, ValueError, TypeError):
            upgraded["devices"] = json.dumps([str(json.loads(attributes["versions"])["hardware"])])
    return upgraded


def upgrade_record(
    attributes: Mapping[str, Any], config: Mapping[str, Any], tables: Mapping[str, Table]
) -> tuple[dict[str, Any], dict[str, dict[str, np.ndarray]]]:
    """Return a record's attributes in today's form, and the groups that replace or complete its own.

    Args:
        attributes: as stored.
        config: the values in the attribute `config`.
        tables: the record's groups by name.
    """
    upgraded = upgrade_attributes(attributes)
    data = config.get("data")
    if isinstance(data, dict) and data.get("name") in _USER_FILE_DATASETS:
        upgraded["has_user_root"] = 1
    if attributes.get("logged"):  # a script
        return upgraded, {}

    if not attributes.get("axis"):  # up to version 0.5
        upgraded["axis"] = next((key for key in ("tokens", "steps") if config.get(key) is not None), "epochs")
    # Version 0.5.0 did not record this. A result that it has selected with `answer: best` stays what it is.
    beginning = json.loads(attributes.get("shared_beginning") or "{}")
    if beginning and "other_evaluations" not in beginning and config.get("answer") != "best":
        beginning["other_evaluations"] = _has_uneven_evaluations(tables["epochs"])
        upgraded["shared_beginning"] = json.dumps(beginning)
    marks = {name: np.asarray(column, np.int64) for name, column in read_marks(config, tables).items()}
    return upgraded, {"marks": marks}


def _has_uneven_evaluations(epochs: Table) -> bool:
    """Return whether the scored rows of /epochs lack the one interval of a run that has trained alone."""
    scored = [step for step, loss in zip(epochs["step"], epochs["valid_loss"], strict=True) if not math.isnan(loss)]
    intervals = [later - earlier for earlier, later in pairwise([0, *scored])]
    return any(interval != max(intervals) for interval in intervals[:-1])  # the last one may be shorter
