"""Gives the entries of a run's `scores.json` today's form."""

from collections.abc import Iterable, Mapping
from typing import Any


def upgrade_scores(entries: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the entries with every key. Version 0.4.0 did not store on which samples and by which code it scored."""
    return [{"samples": 0, "samples_checksum": "", "code": None, **entry} for entry in entries]
