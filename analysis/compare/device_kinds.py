"""Find out whether the seconds of some runs were measured on one kind of device."""

import json
from typing import TYPE_CHECKING, Final

from structlearn.analysis.records.record_schema import DEVICES

if TYPE_CHECKING:
    import pandas as pd

    from structlearn.analysis.load import Records

UNKNOWN_DEVICE: Final = "not recorded"


def devices_by_run(sources: "pd.DataFrame") -> list[list[str]]:
    """Return the kinds of device of each row of `Records.sources`."""
    return [json.loads(listed or "[]") or [UNKNOWN_DEVICE] for listed in sources[DEVICES]]


def device_kinds(records: "Records", runs: "pd.DataFrame") -> list[str]:
    """Return the distinct kinds of device on which some runs have trained."""
    sources = records.sources[records.sources["run"].isin(runs["run"])]
    sources = sources.drop_duplicates([DEVICES, "versions"])
    models = [kind for kinds in devices_by_run(sources) for kind in kinds]
    # A record may name no model, and that of a script names its whole node. These two can still tell them apart.
    asked = [device for device in runs.get("config.compute.device", ()) if device != "auto"]
    machines = [json.loads(text).get("machine") for text in sources["versions"]]
    for values in (models, asked, machines):
        kinds = list(dict.fromkeys(value for value in values if isinstance(value, str)))
        if len(kinds) > 1:
            return kinds
    return models[:1]
