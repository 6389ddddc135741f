"""Build the content of the report's page as plain data for the template. Nothing here draws or writes files."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import pandas as pd

from structlearn.analysis import formats, tables
from structlearn.analysis.compare.tasks import tasks
from structlearn.analysis.draw import words
from structlearn.analysis.groups import OUTCOMES, finished, grouped, loss_identities, outcomes, paused
from structlearn.analysis.names import Names
from structlearn.analysis.provenance import tools

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from structlearn.analysis.compare.tasks import Task
    from structlearn.analysis.load import Records

_LONG = 24  # tables with more rows are folded
_TOP = 10  # rows of a folded table that are shown above it


@dataclass(frozen=True, slots=True)
class Cell:
    """A table cell: its text and its CSS class."""

    text: str
    kind: str = ""

    @property
    def badge(self) -> str:
        """The CSS class of a state: done, diverged, chance, failed, paused, stopped or running."""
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
        """Whether the table is collapsed on the page."""
        return len(self.rows) > _LONG

    @property
    def top(self) -> Table:
        """The first rows."""
        return replace(self, rows=self.rows[:_TOP])


def table(
    frame: pd.DataFrame,
    name: str,
    caption: str = "",
    *,
    best: int | Collection[int] | None = None,
    names: Names | None = None,
) -> Table:
    """Format a frame as a table of text, with numbers right-aligned and the `best` row or rows marked."""
    shown = formats.formatted(frame, names)
    marked = [best] if isinstance(best, int) else best or ()
    kinds = {formats.column(str(n), names).heading: _kind(str(n), names) for n in frame.columns}
    heads = [Cell(str(head), kinds[str(head)]) for head in shown.columns]
    rows = [
        [
            Cell(str(text), f"{head.kind} best" if row in marked else head.kind)
            for head, text in zip(heads, cells, strict=True)
        ]
        for row, cells in enumerate(shown.to_numpy())
    ]
    return Table(name, heads, rows, caption)


def _kind(name: str, names: Names | None) -> str:
    """Return the CSS class of a column's cells."""
    if name in ("run", "state", "key", "value"):
        return name
    return "" if formats.column(name, names).write is None else "number"


def _brief(settings: pd.DataFrame) -> pd.DataFrame:
    """Drop columns of the settings table until it fits the page; the table's files keep all columns."""
    dropped = ["runs", "finished", "epochs", "epochs_std"]
    if settings["valid_accuracy"].notna().any():
        dropped += ["valid_loss", "valid_loss_std"]
    if (settings["left_out"] == "").all():
        dropped.append("left_out")
    return settings.drop(columns=dropped)


def marks(runs: pd.DataFrame, found: Sequence[Task]) -> tuple[list[int], str]:
    """Return the rows of the settings table that are best on their dataset, and the table's note."""
    groups = list(grouped(runs)["group"].unique())
    contested = [task for task in found if len(task.ranked) and len(task.settings) > 1]
    counts = pd.concat([task.settings["seeds"] for task in found])
    note = f"{formats.spread(counts).capitalize()}; finished runs only."
    if contested:
        measures = " or ".join(dict.fromkeys(words(task.chosen_by) for task in contested))
        note += f" Bold: the best setting by {measures}{' on each data set' * (len(found) > 1)}."
    return [groups.index(task.ranked.index[0]) for task in contested], note


def _settings(runs: pd.DataFrame, found: Sequence[Task], names: Names) -> dict[str, Table | None]:
    """Return the settings table and, if it is collapsed, a table of the best settings on each dataset."""
    settings = tables.group_table(runs).set_axis(list(runs["group"].unique()))
    bold, note = marks(runs, found)
    whole = table(_brief(settings), "settings", note, best=bold, names=names)
    best = [group for task in found for group in task.ranked.index[: max(1, _TOP // len(found))]]
    places = [best.index(settings.index[place]) for place in bold]
    top = table(_brief(settings.loc[best]), "settings", best=places, names=names)
    return {"settings": whole if len(runs) > 1 else None, "top": top if whole.long and best else None}


def _differing(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the config keys that differ; a long list of values is cut to its first and last."""
    frame = tables.differing_table(runs)
    values = [text.split("), ") for text in frame["value"]]
    return frame.assign(
        value=[
            f"{len(each)} values: {each[0]}) … {each[-1]}" if len(each) > _TOP else "), ".join(each) for each in values
        ]
    )


def context(records: Records, names: Names | None = None) -> dict[str, Any]:
    """Return everything that the template needs, except the sections with figures."""
    runs, names = grouped(records.runs), names or Names()
    found = tasks(runs, names)
    exchange = tables.exchange_table(records.exchange, runs)
    talked = exchange["run"].map(exchange.groupby("run")["sent"].sum()) > 0
    exchange = exchange[talked]
    return {
        "name": records.name,
        "summary": summary(records, names),
        "runs": table(_states(tables.run_table(runs)), "runs", names=names),
        **_settings(runs, found, names),
        "failed": sorted(set(runs["failed"]) - {""}),
        "all_averaged": bool(runs.loc[runs["failed"] != "", "averaged"].all()),
        "exchange": table(exchange, "exchange"),
        "sums": table(tables.exchange_sums(exchange, runs), "exchange_sums"),
        "profile": table(tables.profile_table(records.profile, runs), "profile"),
        "shared": sections(tables.shared_table(runs)),
        "differing": table(_differing(runs), "config_differing"),
        "errors": runs.loc[runs["error"] != "", ["run", "error"]].to_numpy().tolist(),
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
    """Merge how each run ended into the cell of its state."""
    ended = frame["ended_by"].replace({"epochs": "", "early_stopping": "stopped early"})
    state = frame["state"].where(ended == "", frame["state"] + " · " + ended).mask(paused(frame), "paused")
    if "failed" in frame:
        state = state.where(frame["failed"] == "", outcomes(frame))
    return frame.assign(state=state).drop(columns=["ended_by", "failed"], errors="ignore")


def summary(records: Records, names: Names | None = None) -> str:
    """Return the line below the title: the number of runs, model and data, how the runs ended, and the best result."""
    runs, names = grouped(records.runs), names or Names()
    many = runs["group"].nunique()
    states = outcomes(runs).value_counts()
    ended = ", ".join(f"{states[state]} {state}" for state in OUTCOMES if state in states)
    text = f"{len(runs)} run{'s' * (len(runs) != 1)}"
    if many > 1 or len(runs) > 1:
        text += f" of {many} setting{'s' * (many != 1)}"
    text += f"{_subject(runs, names)}: {ended if len(runs) > 1 else states.index[0]}."
    if records.problems:
        text += f" {len(records.problems)} more could not be read."
    others = records.changes[records.changes["key"] != "epochs"]
    changed = others["run"].nunique()
    if changed:
        text += f" {changed} run{'s' * (changed != 1)} went on with other settings on the way; the last ones are shown."
    found = tasks(runs, names)
    scored = [task for task in found if len(task.ranked)]
    if len(set(loss_identities(runs))) > 1 and not all(task.high for task in scored):
        text += " The runs minimize different losses, whose values cannot be compared."
    return text + "".join(f" On {task.name}:" * (len(found) > 1) + _winner(task) for task in scored[:_TOP])


def _subject(runs: pd.DataFrame, names: Names) -> str:
    """Return the model and the data, if all runs share them."""
    parts = []
    for word, name in (("of", "config.model.name"), ("on", "config.data.name")):
        values = set(map(str, runs[name])) if name in runs else set()
        if len(values) == 1 and isinstance(runs[name].iloc[0], str):
            parts.append(f"{word} {names.value(name, values.pop())}")
    return f" ({' '.join(parts).removeprefix('of ')})" if parts else ""


def _winner(task: Task) -> str:
    """Describe the best setting, chosen by validation if available, and its test score."""
    best, chosen_by = task.ranked.iloc[:1], task.chosen_by
    tested = task.tested if best[task.tested].notna().all() else chosen_by
    cells = formats.formatted(best).iloc[0]
    values = {name: cells[formats.column(name).heading] + " %" * task.high for name in (tested, chosen_by)}
    if len(task.settings) == 1:
        return f" {words(tested).capitalize()}: {values[tested]}."
    text = f" Best {words(chosen_by)}: {values[chosen_by]} ({best.index[0]}; {formats.seeds(best['seeds'])})"
    if tested != chosen_by:
        text += f", with a {words(tested)} of {values[tested]}"
    elif chosen_by.startswith("test"):
        text += "; chosen by the test, as there is no validation score"
    own = task.runs.loc[finished(task.runs) & (task.runs["group"] == best.index[0]), "run"].tolist()
    return f"{text}. Run{'s' * (len(own) > 1)}: {', '.join(own[:3])}{' and others' * (len(own) > 3)}."
