"""Take the secrets out of loaded records, before anything is written from them."""

import json
import re
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

import pandas as pd
import yaml

from structlearn.analysis.load import Records
from structlearn.analysis.records.reader import parse_yaml
from structlearn.analysis.records.record_schema import CUSTOM_METHODS, NOTES, WARNINGS
from structlearn.analysis.records.sweep_files import Study, TunedCell
from structlearn.arguments.secrets import HIDDEN, hide_in_text, hide_in_values, hide_known_secrets, stand_in


def hide_secrets(records: Records) -> Records:
    """Return the records with `hidden` in place of each secret. Different ones get numbers, so settings stay apart."""
    hider = _Hider()
    hidden = hider.records(records)
    if hider.names or hidden.runs is not records.runs:  # again, now that all secrets are known by their values
        hidden = hider.records(records)
        sources = hidden.sources.assign(config=hidden.sources["config"].map(hider.config))
        hidden = replace(hidden, sources=sources)
    return hidden


def describe_hidden_keys(given: Records, hidden: Records) -> list[str]:
    """Return a sentence that names the keys in which `hide_secrets` has hidden something; none if there is no such."""
    keys = [key.removeprefix("config.") for key in _settings(given) if not given.runs[key].equals(hidden.runs[key])]
    return [f"Secrets were hidden in these keys: {', '.join(keys)}."] if keys else []


def _settings(records: Records) -> list[str]:
    return [str(column) for column in records.runs.columns if str(column).startswith("config.")]


class _Hider:
    """Replaces secrets, and remembers them.

    Attributes:
        names: The text that stands in for each secret.
    """

    def __init__(self) -> None:
        self.names: dict[str, str] = {}

    def _name(self, secret: str) -> str:
        """A record has a stand-in where the sweep's files have the secret itself. Both get the same name."""
        if re.fullmatch(rf"{HIDDEN}(-\d{{1,4}})?", secret):
            return secret
        count = len(set(self.names.values()))
        name = self.names.setdefault(stand_in(secret), f"{HIDDEN}-{count + 1}" if count else HIDDEN)
        return self.names.setdefault(secret, name)

    def _without_known(self, value: Any) -> Any:
        if isinstance(value, dict):
            return {key: self._without_known(inner) for key, inner in value.items()}
        if isinstance(value, list):
            return list(map(self._without_known, value))
        return hide_known_secrets(value, self.names) if isinstance(value, str) else value

    def value(self, value: Any, key: str = "") -> Any:
        """Return a setting or nested ones."""
        return self._without_known(hide_in_values(value, self._name, key))

    def text(self, text: str) -> str:
        """Return a label or a message."""
        return hide_known_secrets(hide_in_text(text, self._name), self.names)

    def cell(self, value: Any, key: str = "") -> Any:
        """Return a frame's cell, in which a list or a mapping is JSON."""
        if not isinstance(value, str) or not value.startswith(("[", "{")):
            return self.value(value, key)
        try:
            given = json.loads(value)
        except ValueError:
            return self.value(value, key)
        hidden = self.value(given, key)
        return value if hidden == given else json.dumps(hidden)

    def config(self, text: str) -> str:
        """Return a record's configuration; as it is if it has no secret."""
        given = parse_yaml(text)
        hidden = self.value(given)
        return text if hidden == given else yaml.safe_dump(hidden, sort_keys=False)

    def records(self, records: Records) -> Records:
        """Return the records, with the text of their configurations as it is."""
        runs = _edit_columns(records.runs, [*_settings(records), CUSTOM_METHODS], self.cell)
        changes = records.changes.copy()
        for column in ("before", "after"):
            changes[column] = pd.Series(
                map(self.cell, changes[column], changes["key"], strict=True), changes.index, object
            )
        return replace(
            records,
            runs=_edit_columns(runs, [NOTES, WARNINGS, "error"], self.cell),
            changes=changes,
            missing=_edit_columns(records.missing, ["label"], self.cell),
            study=self._study(records.study),
        )

    def _study(self, study: Study) -> Study:
        published = [replace(row, point=self.value(row.point)) for row in study.published]
        missing = {
            run: [replace(row, label=self.text(row.label), setting=self.value(row.setting)) for row in rows]
            for run, rows in study.missing_rows.items()
        }
        cells = list(map(self._tuned_cell, study.cells))
        return replace(study, cells=cells, published=published, missing_rows=missing)

    def _tuned_cell(self, cell: TunedCell) -> TunedCell:
        trials = [replace(trial, setting=self.value(trial.setting)) for trial in cell.trials]
        winner = next((new for new, old in zip(trials, cell.trials, strict=True) if old is cell.winner), cell.winner)
        return replace(
            cell,
            label=self.text(cell.label),
            point=self.value(cell.point),
            space=self.value(cell.space),
            proxy=self.value(cell.proxy),
            inherited=self.value(cell.inherited),
            edge_facts=[
                replace(edge, text=self.text(edge.describe()), error=self.text(edge.error)) for edge in cell.edge_facts
            ],
            flat_ranges=[self.text(sentence) for sentence in cell.flat_ranges],
            trials=trials,
            winner=winner,
        )


def _edit_columns(frame: pd.DataFrame, columns: Iterable[str], edit: Callable[[Any, str], Any]) -> pd.DataFrame:
    """Return a frame with edited cells. Each distinct text or integer of a column is edited once."""
    changed = {}
    for column in filter(frame.columns.__contains__, columns):
        values = frame[column].tolist()
        distinct = dict.fromkeys(value for value in values if type(value) in {str, int})
        edited = {value: edit(value, column) for value in distinct}
        if any(new != old for old, new in edited.items()):
            cells = [edited[value] if type(value) in {str, int} else value for value in values]
            changed[column] = pd.Series(cells, frame.index, object)
    return frame.assign(**changed) if changed else frame
