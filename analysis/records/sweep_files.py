"""What a sweep says beside its runs' records: how its variants were tuned, and which values others have published."""

from __future__ import annotations

import json
import math
from dataclasses import dataclass, field
from typing import Any, Final

TUNING_FILE: Final = "tuning.json"
PUBLISHED_FILE: Final = "published.json"
STAGE: Final = "stage"
TUNED_KEYS: Final = "tuned_keys"
"""These two are columns of `Records.runs`, if a sweep has `tune`."""
TUNING: Final = "tuning"
FINAL: Final = "final"
REPLACED: Final = "replaced"
"""The stages of runs: a trial; a fresh seed of a winner, or an untuned run; a fresh seed of an earlier winner."""
TRIAL_STATES: Final = ("done", "diverged", "failed", "cancelled", "open")


@dataclass(frozen=True)
class Trial:
    """Values that were tried, with a run for each tuning seed. The validation `score` is NaN unless it is done."""

    setting: dict[str, Any]
    runs: list[str]
    state: str
    score: float


@dataclass(frozen=True)
class TunedCell:
    """A variant with `tune`, at one point of the sweep's grids.

    Attributes:
        variant: The variant's name.
        label: The cell's name in `status`.
        point: The values that tell the variant's cells apart, by dotted key.
        space: The list or distribution of each tuned key.
        objective: The validation score that chooses.
        high: Whether higher scores are better.
        trials: The trials that the sweep's file lists.
        winner: The chosen trial. While the cell is not `decided`, it is an earlier choice, if any.
        decided: Whether no trial is open or has failed.
        final: The runs of the winner's fresh seeds.
        edges: A sentence for each of the winner's values that lies at the edge of its range.
    """

    variant: str
    label: str
    point: dict[str, Any]
    space: dict[str, Any]
    objective: str
    high: bool
    trials: list[Trial]
    winner: Trial | None
    decided: bool
    final: list[str]
    edges: list[str]

    @property
    def trial_runs(self) -> list[str]:
        """The runs of all trials."""
        return list(dict.fromkeys(run for trial in self.trials for run in trial.runs))

    def count(self, state: str) -> int:
        """Return the number of trials in one of `TRIAL_STATES`."""
        return sum(trial.state == state for trial in self.trials)


@dataclass(frozen=True)
class PublishedRow:
    """Scores from a publication, for the runs of a variant at a `point` whose names begin with `prefix`."""

    variant: str
    point: dict[str, Any]
    scores: dict[str, float]
    spreads: dict[str, float]
    decimals: dict[str, list[int]]
    source: str
    prefix: str


@dataclass(frozen=True)
class Study:
    """The tuned cells and published values of the loaded sweeps, the replaced runs, and the unreadable files."""

    cells: list[TunedCell] = field(default_factory=list)
    published: list[PublishedRow] = field(default_factory=list)
    replaced: list[str] = field(default_factory=list)
    unreadable: list[str] = field(default_factory=list)


def parse_study(sweeps: dict[str, dict[str, bytes]], replaced: list[str]) -> Study:
    """Parse the files of sweeps, which are given by the prefix of their runs' names, and then by file name."""
    study = Study(replaced=replaced)
    for prefix, files in sweeps.items():
        for name, content in files.items():
            try:
                if name == TUNING_FILE:
                    study.cells.extend([_parse_cell(cell, prefix) for cell in json.loads(content)["cells"]])
                else:
                    study.published.extend([_parse_published(row, prefix) for row in json.loads(content)["rows"]])
            except (ValueError, LookupError, TypeError, AttributeError, RecursionError):  # the records may be whole
                study.unreadable.append(f"{prefix}sweep/{name}")
    return study


def one_line(text: object) -> str:
    """Return a text from a file without line breaks and control characters."""
    return "".join(filter(str.isprintable, " ".join(str(text).split())))


def _parse_cell(cell: dict[str, Any], prefix: str) -> TunedCell:
    trials = [
        Trial(
            setting={key: trial["values"][key] for key in cell["space"]},
            runs=[prefix + run for run in trial["runs"]],
            state=one_line(trial["state"]),
            score=math.nan if trial["score"] is None else float(trial["score"]),
        )
        for trial in cell["trials"]
    ]
    return TunedCell(
        variant=one_line(cell["variant"]),
        label=one_line(cell["label"]),
        point=dict(cell["point"]),
        space=dict(cell["space"]),
        objective=one_line(cell["objective"]),
        high=cell["mode"] != "min",
        trials=trials,
        winner=None if cell["winner"] is None else trials[cell["winner"]],
        decided=bool(cell["decided"]),
        final=[prefix + run for run in cell["final"]],
        edges=[one_line(edge) for edge in cell["edges"]],
    )


def _parse_published(row: dict[str, Any], prefix: str) -> PublishedRow:
    return PublishedRow(
        variant=one_line(row["variant"]),
        point=dict(row["point"]),
        scores={name: float(value) for name, value in row["scores"].items()},
        spreads={name: float(value) for name, value in row.get("spreads", {}).items()},
        decimals={name: list(map(int, counts)) for name, counts in row.get("decimals", {}).items()},
        source=one_line(row["source"]),
        prefix=prefix,
    )
