"""Assemble the attribute from the keys' declarations, the built run, and what earlier attempts have recorded."""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any

from structlearn.arguments.used_values import OFF, IfNull, UsedValue
from structlearn.hpc.config.derived_defaults import derive_defaults
from structlearn.hpc.config.dotted_keys import FoundSection, iter_sections
from structlearn.hpc.config.identity import is_overridden
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.evaluation import EVERY_STEPS_KEY
from structlearn.hpc.config.sections.exchange import AutoExchange
from structlearn.hpc.files.record import Record
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.methods.resolved_options import plain_value

Entries = dict[str, UsedValue]


class UsedValues:
    """The attribute `used_values` of one attempt.

    Args:
        given: the run as its file gives it.
        config: the same, with the exchange that `auto` has chosen and the steps of `tokens`.
        fixed: the choices that were made when the run was built.
        current: returns the choices that a checkpoint or the training may still change.
    """

    def __init__(self, given: Config, config: Config, fixed: Entries, current: Callable[[Record], Entries]) -> None:
        self._current = current
        self._settings = {key: value for key, value, _, _ in _iter_keys(config)}
        self._fixed = _declared_entries(config) | self._applicable(fixed)
        if isinstance(given.exchange, AutoExchange):
            chosen = {key: value for key, value in self._settings.items() if key.startswith("exchange.")}
            self._fixed |= {key: {"value": value} for key, value in chosen.items() if key not in self._fixed}
        if given.tokens is not None:
            self._fixed["steps"] = {"value": config.steps}
            if given.evaluation.every_steps is None:
                self._fixed[EVERY_STEPS_KEY] = {"value": config.evaluation.every_steps}
        self._stored: Entries = {}
        self._keeps_stored = False

    def resume(self, record_file: Path, *, trains: bool) -> None:
        """Take over what earlier attempts have recorded. A run that has ended keeps that, wherever it starts again."""
        with suppress(OSError, LookupError, ValueError), open_unlocked(record_file) as file:
            self._stored = json.loads(file.attrs["used_values"])
        self._keeps_stored = not trains

    def attributes(self, record: Record) -> dict[str, str]:
        """Return the attribute by its name; nothing if the run has ended under a release that did not record it."""
        entries = self._stored if self._keeps_stored else self._entries(record)
        return {"used_values": json.dumps(entries, sort_keys=True, separators=(",", ":"))} if entries else {}

    def _entries(self, record: Record) -> Entries:
        entries = self._fixed | self._applicable(self._current(record))
        for key, stored in self._stored.items():
            entry = entries.get(key, {})
            if "value" in stored and "value" in entry:
                before = [*stored.get("earlier", ()), stored["value"]]
                earlier = [value for value in before if json.dumps(value) != json.dumps(entry["value"])]
                if earlier:
                    entries[key] = {**entry, "earlier": earlier}
        return entries

    def _applicable(self, entries: Mapping[str, UsedValue]) -> Entries:
        """Return the reasons, and the choices for those keys that the file has left open."""
        kept: Entries = {}
        for key, entry in entries.items():
            if key in self._settings and ("reason" in entry or self._settings[key] in (None, "auto")):
                kept[key] = {**entry, "value": plain_value(entry["value"])} if "value" in entry else entry
        return kept


def _iter_keys(config: Config) -> Iterator[tuple[str, Any, FoundSection, str]]:
    """Yield each dotted key with its value, its section, and its name there."""
    for found in iter_sections(config):
        for field in fields(found.section):
            yield found.prefix + field.name, getattr(found.section, field.name), found, field.name


def _declared_entries(config: Config) -> Entries:
    """Return what the sections declare of their nulls, and which keys are overridden or are off as by default."""
    derived = derive_defaults(config, [key for key, *_ in _iter_keys(config)])
    entries: Entries = {}
    for key, value, found, name in _iter_keys(config):
        field = type(found.section).__pydantic_fields__[name]
        meaning = next((item for item in field.metadata if isinstance(item, IfNull)), None)
        if value is None and meaning is not None:
            entries[key] = meaning.entry()
        elif is_overridden(found, name):
            entries[key] = {"reason": "another key of its section overrides it"}
        elif _is_off(key, value) and value == field.default and not derived.get(key):
            entries[key] = OFF.entry()
    return entries


def _is_off(key: str, value: Any) -> bool:
    if value is None or is_dataclass(value) or key in {"seed", "exchange.name"}:
        return False
    if key.startswith("optimizer.") and isinstance(value, float):  # a weight decay of 0 is a hyperparameter
        return False
    return value in ("none", (), 0)
