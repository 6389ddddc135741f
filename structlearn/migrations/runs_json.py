"""A sweep's ``runs.json``. Up to version 0.4, an entry had its values only in its label, and might lack `obsolete`."""

import re
from collections.abc import Mapping
from typing import Any, Final

_KEY: Final = re.compile(r"(?:^| )([\w.-]+)=")


def upgrade_run_entry(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return an entry with `obsolete`, and with `values` in each of its rows.

    Where the values are not known, they are None. The row then has what its label shows: `label_variant`, and
    `label_values`, which are texts by short keys.
    """
    is_replaced = (entry.get("variant") or {}).get("stage") == "replaced"
    shared_with = list(map(_upgrade_row, entry.get("shared_with", ())))
    return {"obsolete": is_replaced, **_upgrade_row(entry), "shared_with": shared_with}


def _upgrade_row(row: Mapping[str, Any]) -> dict[str, Any]:
    """Read a label such as `A data=mnist lr=0.1 seed=2`, if the row has no values."""
    if "values" in row:
        return dict(row)
    variant = (row.get("variant") or {}).get("name", "")
    start, *pairs = _KEY.split(row["label"].removeprefix(variant))
    shown = dict(zip(pairs[::2], pairs[1::2], strict=True))
    return {**row, "values": None, "label_variant": variant + start, "label_values": shown}
