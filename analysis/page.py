"""The content of the report's page, as plain data for the template: no drawing, no files."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pandas as pd

from structlearn.analysis import formats, tables
from structlearn.analysis.draw import TITLES
from structlearn.analysis.groups import grouped, outcomes
from structlearn.analysis.provenance import tools

if TYPE_CHECKING:
    from structlearn.analysis.load import Records

_LONG = 24  # tables with more rows are folded, unless they are the main content


@dataclass(frozen=True, slots=True)
class Cell:
    """A table's cell: its text, and the class that styles it."""

    text: str
    kind: str = ""

    @property
    def badge(self) -> str:
        """The class of a state: done, diverged, chance, failed, stopped, running."""
        return self.text.removeprefix("at ").split(" ")[0]


@dataclass(frozen=True)
class Table:
    """A table as the template prints it."""

    name: str
    heads: list[Cell]
    rows: list[list[Cell]]
    caption: str = ""

    @property
    def long(self) -> bool:
        """Whether the table is folded."""
        return len(self.rows) > _LONG


def table(frame: pd.DataFrame, name: str, caption: str = "", *, best: int | None = None) -> Table:
    """Return a frame as a table of texts: numbers to the right, and the row `best`, if there is one, marked."""
    shown = formats.formatted(frame)
    kinds = {formats.column(str(n)).heading: _kind(str(n)) for n in frame.columns}
    heads = [Cell(str(head), kinds[str(head)]) for head in shown.columns]
    rows = [
        [
            Cell(str(text), f"{head.kind} best" if row == best else head.kind)
            for head, text in zip(heads, cells, strict=True)
        ]
        for row, cells in enumerate(shown.to_numpy())
    ]
    return Table(name, heads, rows, caption)


def _kind(name: str) -> str:
    """Return the class that styles a column's cells."""
    if name in ("run", "state", "key", "value"):
        return name
    return "" if formats.column(name).write is None else "number"


def _brief(settings: pd.DataFrame) -> pd.DataFrame:
    """Return the columns of the settings' table that fit the page; the table's files have them all."""
    dropped = ["finished", "epochs", "epochs_std"]
    if settings["valid_accuracy"].notna().any():
        dropped += ["valid_loss", "valid_loss_std"]
    if (settings["left_out"] == "").all():
        dropped.append("left_out")
    return settings.drop(columns=dropped)


def context(records: Records) -> dict[str, Any]:
    """Return all that the template needs, apart from the figures."""
    runs = records.runs
    settings = tables.group_table(runs)
    repeated = len(settings) < len(runs)
    best = tables.best(settings) if len(settings) > 1 else None
    exchange = tables.exchange_table(records.exchange, runs)
    talked = exchange["run"].map(exchange.groupby("run")["sent"].sum()) > 0
    exchange = exchange[talked]
    return {
        "name": records.name,
        "summary": summary(records),
        "runs": table(_states(tables.run_table(runs)), "runs"),
        "settings": table(_brief(settings), "settings", best=best[0] if best else None) if repeated else None,
        "chosen_by": TITLES[best[1]].removesuffix(" (%)") if best else "",
        "failed": sorted(set(runs["failed"]) - {""}),
        "all_averaged": bool(runs.loc[runs["failed"] != "", "averaged"].all()),
        "exchange": table(exchange, "exchange"),
        "sums": table(tables.exchange_sums(exchange, runs), "exchange_sums"),
        "profile": table(tables.profile_table(records.profile, runs), "profile"),
        "shared": sections(tables.shared_table(runs)),
        "differing": table(tables.differing_table(runs), "config_differing"),
        "errors": [(str(run), str(error)) for run, error in zip(runs["run"], runs["error"], strict=True) if error],
        "problems": [(str(p.path), p.got, p.allowed, p.advice) for p in records.problems],
        "tools": ", ".join(f"{name} {version}" for name, version in tools().items()),
        "sources": [
            {"run": run, "run_id": run_id, "sha256": sha, "writers": writers(versions)}
            for run, run_id, sha, versions in records.sources[["run", "run_id", "sha256", "versions"]].itertuples(
                index=False
            )
        ],
    }


def sections(shared: pd.DataFrame) -> list[tuple[str, list[tuple[str, str]]]]:
    """Group the shared settings by the first part of their key, so that they fill lines and not a page."""
    found: dict[str, list[tuple[str, str]]] = {}
    for key, value in shared[["key", "value"]].itertuples(index=False):
        first, _, rest = str(key).partition(".")
        found.setdefault(first if rest else "run", []).append((rest or first, str(value)))
    return list(found.items())


def writers(versions: str) -> str:
    """Return the versions that a run was written with, on one line."""
    return ", ".join(f"{name} {version}" for name, version in json.loads(versions).items())


def _states(frame: pd.DataFrame) -> pd.DataFrame:
    """Put the way in which a run ended into the same cell as its state."""
    ended = frame["ended_by"].replace({"epochs": "", "early_stopping": "stopped early"})
    state = frame["state"].where(ended == "", frame["state"] + " · " + ended)
    if "failed" in frame:
        state = state.where(frame["failed"] == "", outcomes(frame))
    return frame.assign(state=state).drop(columns=["ended_by", "failed"], errors="ignore")


def summary(records: Records) -> str:
    """Return the line below the title: the number of runs, model and data, how the runs ended, and the best result."""
    runs = records.runs
    settings = tables.group_table(runs)
    many = len(settings)
    states = outcomes(runs).value_counts()
    ended = ", ".join(
        f"{states[state]} {state}"
        for state in ("done", "running", "stopped", "failed", "diverged", "at chance")
        if state in states
    )
    text = f"{len(runs)} run{'s' * (len(runs) != 1)}"
    if many > 1 or len(runs) > 1:
        text += f" of {many} setting{'s' * (many != 1)}"
    text += f"{_subject(runs)}: {ended if len(runs) > 1 else states.index[0]}."
    if records.problems:
        text += f" {len(records.problems)} more could not be read."
    others = records.changes[records.changes["key"] != "epochs"]
    changed = others["run"].nunique()
    if changed:
        text += f" {changed} run{'s' * (changed != 1)} went on with other settings on the way; the last ones are shown."
    return text + _winner(runs, settings)


def _subject(runs: pd.DataFrame) -> str:
    """Return the model and the data, if all runs share them."""
    names = []
    for word, name in (("of", "config.model.name"), ("on", "config.data.name")):
        values = set(map(str, runs[name])) if name in runs else set()
        if len(values) == 1 and isinstance(runs[name].iloc[0], str):
            names.append(f"{word} {values.pop()}")
    return f" ({' '.join(names).removeprefix('of ')})" if names else ""


def _winner(runs: pd.DataFrame, settings: pd.DataFrame) -> str:
    """Return the best setting, by validation where there is any, and what it reaches on the test."""
    if (best := tables.best(settings)) is None:
        return ""
    place, chosen_by = best
    tested = next((name for name in ("test_accuracy", "test_loss") if pd.notna(settings[name].iloc[place])), chosen_by)
    measures = {name: TITLES[name].removesuffix(" (%)") for name in (tested, chosen_by)}
    values = {name: _value(settings, name, place) for name in measures}
    if len(settings) == 1:
        return f" {measures[tested].capitalize()}: {values[tested]}."
    group = list(dict.fromkeys(grouped(runs)["group"]))[place]
    text = f" Best {measures[chosen_by]}: {values[chosen_by]} ({group})"
    if tested != chosen_by:
        return f"{text}, with a {measures[tested]} of {values[tested]}."
    return (
        f"{text}; chosen by the test, as there is no validation score." if chosen_by.startswith("test") else f"{text}."
    )


def _value(settings: pd.DataFrame, name: str, place: int) -> str:
    """Return a measure of a setting as text, with its unit."""
    value = formats.formatted(settings)[formats.column(name).heading].iloc[place]
    return f"{value} %" if name in tables.HIGH else str(value)
