"""Keep the runs from before and after a correction of structlearn in different settings, so that no mean has both."""

from collections.abc import Sequence
from typing import Final

import numpy as np
import pandas as pd

from structlearn.analysis.grouping import row_identities, setting_columns
from structlearn.analysis.records.reader import RunRecord
from structlearn.analysis.records.record_schema import LAST_CORRECTION

RELEASE_COLUMN: Final = "config.structlearn"


def separate_releases(runs: pd.DataFrame, records: Sequence[RunRecord]) -> pd.DataFrame:
    """Return the runs with `RELEASE_COLUMN` for the settings that need it, given the record of each."""
    corrections = [record.attributes[LAST_CORRECTION] for record in records]
    if not any(corrections):
        return runs
    settings: dict[object, list[int]] = {}
    for row, setting in enumerate(row_identities(runs, setting_columns(runs))):
        settings.setdefault(setting, []).append(row)
    releases = np.full(len(runs), np.nan, object)
    for rows in settings.values():
        correction = max(corrections[row] for row in rows)
        if not correction:  # all are old, or of a script, whose keys may mean anything
            continue
        names = [_name_release(records[row], correction) for row in rows]
        if len(set(names)) > 1:
            releases[rows] = names
    if pd.isna(releases).all():
        return runs
    return runs.assign(**{RELEASE_COLUMN: pd.Series(releases, runs.index, object)})


def _name_release(record: RunRecord, correction: int) -> str:
    """Return whether a run has trained without the correction that came with a set of defaults, with it, or both."""
    if record.config.get("defaults_version", 1) >= correction:
        return "current"
    if not record.attributes[LAST_CORRECTION]:
        return "earlier"
    return "both" if "structlearn" in record.groups.get("changes", {}).get("key", ()) else "current"
