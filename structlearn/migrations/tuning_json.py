"""A study's ``tuning.json``.

- Version 0.3 had no backlog, and listed the winners' runs under `created`, also those of replaced winners.
- Up to version 0.4, a cell had only a sentence for each edge, no rule, and only the mean score of each trial.
- Up to version 0.6, climbs chose other trials than today. Replaying one that has ended would open it again.
"""

import re
from collections.abc import Mapping
from typing import Any, Final, Protocol

from structlearn.arguments.tuning_file import RunScore, StoredCell, Trial, TuningFile

_CLIMB_KEY: Final = "climb_version"
_TODAYS_CLIMB: Final = 3
FORMAT_MARK: Final = {_CLIMB_KEY: _TODAYS_CLIMB}
"""Tells today's files from earlier and later ones. Jobs of an earlier release that are still running read it too."""
_CLIMB_CHANGES: Final = {
    1: "it tries more values in a round, moves several keys at once, and does not follow gains that may be noise",
    2: "if nothing says whether its trials have learned, it looks far below the best one before it ends",
}
_CLIMB_ENDS: Final = {"the search ended at its limit": "limit", "no trial did better than chance": "chance"}
_WINNING_LOSS: Final = -1e300
"""Stands for the unknown loss of a winner, which has won its ties."""


class UnknownFormatError(ValueError):
    """A later release has written the file."""


class RunReader(Protocol):
    """Reads what a study's folder says of a run."""

    def read_rule(self, run: str) -> dict[str, str]:
        """Return the rule that selects its result; empty if that is not known."""

    def read_score(self, cell: StoredCell, run: str) -> RunScore | None:
        """Return its result as a trial of this cell; None if it has none."""

    def read_code_checksum(self, run: str) -> str:
        """Return the checksum of the code that has trained it; empty if that is not known."""


def upgrade_tuning(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the file's object in today's layout.

    Raises:
        UnknownFormatError: a later release has written it.
    """
    climb = values.get(_CLIMB_KEY, 1)
    if climb != _TODAYS_CLIMB and climb not in _CLIMB_CHANGES:
        raise UnknownFormatError(
            f"has the {_CLIMB_KEY} {climb!r}, but this release knows only up to {_TODAYS_CLIMB}; use the release that "
            f"has written it, or a later one"
        )
    cells = list(map(_with_edge_facts, values["cells"]))
    finals = {run for cell in cells for run in cell.get("final", ())}
    created = {run: since for run, since in values.get("created", {}).items() if run in finals}
    upgraded = {**values, "cells": cells, "created": created}
    if climb != _TODAYS_CLIMB:
        upgraded |= _sort_climbs(cells, _CLIMB_CHANGES[climb])
    return upgraded


def _with_edge_facts(cell: dict[str, Any]) -> dict[str, Any]:
    if "edge_facts" in cell:
        return cell
    return cell | {"edge_facts": list(map(_read_edge, cell["edges"]))}


def _read_edge(sentence: str) -> dict[str, str]:
    for start, kind in _CLIMB_ENDS.items():
        if sentence.startswith(start):
            return {"kind": kind, "text": sentence}
    return {"kind": "value", "name": re.split("[= ]", sentence)[0], "text": sentence}


def _sort_climbs(cells: list[dict[str, Any]], change: str) -> dict[str, Any]:
    """Return the climbs that have ended, and a sentence for the others."""
    ended, unfinished = [], []
    for cell in cells:
        climbed = [key for key, space in cell["space"].items() if isinstance(space, dict) and "climb" in space]
        if not climbed:
            continue
        if not cell.get("decided"):
            unfinished.append(cell["label"])
            continue
        climb = {
            "space": cell["space"],
            "starts": cell.get("starts", {}),
            "trials": [trial | {"combination": 0} for trial in cell.get("trials", ())],
            "winner": cell.get("winner"),
            "edge_facts": [edge for edge in cell["edge_facts"] if edge.get("name", "") in {"", *climbed}],
            "flat_ranges": cell.get("flat_ranges", []),
        }
        if climb["trials"] and climb not in ended:  # cells with a proxy may share it
            ended.append(climb)
    sentence = (
        f"{', '.join(unfinished)}: the climb has changed since this search began: {change}. The search continues from "
        f"its start, and reuses each finished trial that it reaches"
    )
    return {"ended_climbs": ended, "unannounced": [sentence] if unfinished else []}


def complete_cells(tuning: TuningFile, runs: RunReader) -> None:
    """Give the cells without a rule that of their runs, the scores of these runs, and the code of their sources."""
    scores = {score.run: score for score in tuning.scores}
    for cell in tuning.cells:
        if cell.rule:
            continue
        trial_runs = [run for trial in cell.trials for run in trial.runs]
        cell.rule = next(filter(None, map(runs.read_rule, [*trial_runs, *cell.final])), {})
        for run in scores.keys() & trial_runs:
            scores[run].rule = scores[run].rule or cell.rule
        for index, trial in enumerate(cell.trials):
            if trial.is_finished:
                _remember_trial(cell, trial, scores, runs, is_winner=index == cell.winner)
        for source in cell.sources.values():
            cell.models.setdefault(source, runs.read_code_checksum(source))
    tuning.scores = list(scores.values())


def _remember_trial(
    cell: StoredCell, trial: Trial, scores: dict[str, RunScore], runs: RunReader, *, is_winner: bool
) -> None:
    """Add a trial's runs to `scores`. Those whose records are gone get the score that gives the stored mean."""
    for run in trial.runs:
        if run not in scores and (found := runs.read_score(cell, run)):
            scores[run] = found
    lost = [run for run in trial.runs if run not in scores]
    known = sum(scores[run].score or 0.0 for run in trial.runs if run not in lost)
    for run in lost:
        score = None if trial.score is None else (trial.score * len(trial.runs) - known) / len(lost)
        scores[run] = RunScore(run, cell.rule, cell.objective, cell.mode, score, _WINNING_LOSS if is_winner else None)
    trial.sum_up([scores[run] for run in trial.runs])
