"""What a sweep says beside its runs' records: how its variants were tuned, and which values others have published."""

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from structlearn.arguments.code_versions import HARMLESS_FILE, HarmlessEdits
from structlearn.arguments.ladder_file import LADDER_FILE, Ladder
from structlearn.arguments.stored_json import from_json
from structlearn.arguments.tuning_file import TUNING_FILE, StoredCell
from structlearn.arguments.tuning_messages import Edge
from structlearn.tuning_loader import parse_tuning_file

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
    """Values that were tried, with a run for each tuning seed.

    The validation `score` is NaN unless it is done. The `round` of a climb's trial is from 1, and that of others 0.
    """

    setting: dict[str, Any]
    runs: list[str]
    state: str
    score: float
    round: int = 0


@dataclass(frozen=True)
class TunedCell:
    """A variant that has `tune` or builds on another variant's results, at one point of the sweep's grids.

    Attributes:
        variant: The variant's name.
        label: The cell's name in `status`.
        point: The values that tell the variant's cells apart, by dotted key.
        space: The list, the distribution or the options of the climb, for each tuned key. It may be empty.
        objective: The validation score that chooses.
        high: Whether higher scores are better.
        trials: The trials that the sweep's file lists, or that its climb has chosen. Cells with a proxy may share them.
        winner: The chosen trial. While the cell is not `decided`, it is an earlier choice, if any.
        decided: Whether no trial is open or has failed.
        final: The runs of the winner's fresh seeds.
        edge_facts: The winner's values that lie at the edge of their range, and how a climb has ended.
        proxy: What its trials set beyond their values.
        extends: The variant from whose winner it takes values; empty if there is none.
        inherited: Those values, without the ones that it tunes again.
        starts_from: The variant from whose models its runs start; empty if there is none.
        sources: For each of its runs, the run whose model it starts from.
        prefix: What the names of its sweep's runs begin with.
        flat_ranges: A sentence for each key whose climb has found a range without effect.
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
    edge_facts: list[Edge]
    proxy: dict[str, Any] = field(default_factory=dict)
    extends: str = ""
    inherited: dict[str, Any] = field(default_factory=dict)
    starts_from: str = ""
    sources: dict[str, str] = field(default_factory=dict)
    prefix: str = ""
    flat_ranges: list[str] = field(default_factory=list)

    @property
    def trial_runs(self) -> list[str]:
        """The runs of all trials."""
        return list(dict.fromkeys(run for trial in self.trials for run in trial.runs))

    @property
    def ended_trials(self) -> list[Trial]:
        """The trials that are done or have diverged."""
        return [trial for trial in self.trials if trial.state in {"done", "diverged"}]

    @property
    def climbed_keys(self) -> list[str]:
        """The tuned keys that have no range."""
        if not any(trial.round for trial in self.trials):
            return []
        return [key for key, space in self.space.items() if isinstance(space, dict) and "climb" in space]

    @property
    def builds_on(self) -> list[str]:
        """The variants from which it takes values or models."""
        return list(dict.fromkeys(filter(None, (self.extends, self.starts_from))))

    @property
    def is_waiting(self) -> bool:
        """Whether it has no runs, because it lacks those values or models."""
        return bool(self.builds_on) and not (self.decided or self.trials or self.final)

    @property
    def edges(self) -> list[str]:
        """A sentence for each of the `edge_facts`."""
        return [edge.describe() for edge in self.edge_facts]

    @property
    def value_edges(self) -> list[str]:
        """Those of the `edges` that are about a value of the winner."""
        return [edge.describe() for edge in self.edge_facts if edge.name]

    @property
    def ended_at_limit(self) -> bool:
        """Whether its climb has used all the trials that it may have."""
        return any(edge.kind == "limit" for edge in self.edge_facts)

    @property
    def is_at_chance(self) -> bool:
        """Whether no trial of its climb did better than chance."""
        return any(edge.kind == "chance" for edge in self.edge_facts)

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
class ListedRow:
    """A run in one row of its sweep.

    Attributes:
        label: Its name in `status`.
        variant: The name of the row's variant; empty if it has none.
        stage: Empty in a sweep without `tune`.
        setting: Its values of the keys that vary, by dotted key.
        is_exact: False if only the label tells the `setting`, whose keys are then short and whose values are texts.
        position: That of its variant.
    """

    label: str
    variant: str
    stage: str
    setting: dict[str, Any]
    is_exact: bool = True
    position: int = 0


@dataclass(frozen=True)
class Study:
    """The tuned cells and published values of the loaded sweeps, the replaced runs, and the unreadable files.

    `missing_rows` has the rows of each run of `Records.missing` that a sweep lists. `trial_seconds` has the
    training time of the trials' runs as their sweeps remember it, also if their records are gone. `ladders` has
    the sizes and lengths of each sweep that has recorded them, by what the names of its runs begin with.
    `harmless` has the edits that ``submit --harmless`` has declared.
    """

    cells: list[TunedCell] = field(default_factory=list)
    published: list[PublishedRow] = field(default_factory=list)
    replaced: list[str] = field(default_factory=list)
    unreadable: list[str] = field(default_factory=list)
    missing_rows: dict[str, list[ListedRow]] = field(default_factory=dict)
    trial_seconds: dict[str, float] = field(default_factory=dict)
    ladders: dict[str, Ladder] = field(default_factory=dict)
    harmless: HarmlessEdits = field(default_factory=HarmlessEdits)

    def extended_cells(self, cell: TunedCell) -> list[TunedCell]:
        """Return the cells of the variant that a cell extends, and of those that this one extends in turn."""
        found: dict[str, list[TunedCell]] = {}
        variant = cell.extends
        while variant and variant not in found:
            found[variant] = [other for other in self.cells if (other.prefix, other.variant) == (cell.prefix, variant)]
            variant = found[variant][0].extends if found[variant] else ""
        return [other for cells in found.values() for other in cells]

    def first_trainings(self) -> dict[str, list[str]]:
        """Return for each run that starts from a model the run that trained it, the one before that, and so on."""
        sources = {run: source for cell in self.cells for run, source in cell.sources.items()}
        chains = {}
        for run, source in sources.items():
            chain = [source]
            while chain[-1] in sources and sources[chain[-1]] not in chain:
                chain.append(sources[chain[-1]])
            chains[run] = chain
        return chains


def parse_study(
    sweeps: dict[str, dict[str, bytes]], replaced: list[str], copies: Mapping[tuple[str, str], str]
) -> Study:
    """Parse the files of sweeps.

    Args:
        sweeps: Their contents, by the prefix of the names of their runs, and then by file name.
        replaced: The runs that have left the tables.
        copies: The name that a shared run has in a further variant, by (run, variant).
    """
    study = Study(replaced=replaced)
    for prefix, files in sweeps.items():
        for name, content in files.items():
            try:
                if name == TUNING_FILE:
                    tuning = parse_tuning_file(content)
                    study.cells.extend([_show_cell(cell, prefix, copies) for cell in tuning.cells])
                    for score in tuning.scores:
                        if score.seconds is not None:
                            study.trial_seconds[prefix + score.run] = float(score.seconds)
                elif name == HARMLESS_FILE:
                    study.harmless.read(content)
                elif name == LADDER_FILE:
                    stored = from_json(Ladder, json.loads(content))
                    study.ladders[prefix] = Ladder(*(list(map(one_line, keys)) for keys in stored))
                else:
                    study.published.extend([_parse_published(row, prefix) for row in json.loads(content)["rows"]])
            except ValueError, LookupError, TypeError, AttributeError, RecursionError:  # the records may be whole
                study.unreadable.append(f"{prefix}sweep/{name}")
    return study


def one_line(text: object) -> str:
    """Return a text from a file without line breaks and control characters."""
    return "".join(filter(str.isprintable, " ".join(str(text).split())))


def _show_cell(cell: StoredCell, prefix: str, copies: Mapping[tuple[str, str], str]) -> TunedCell:
    """Return a cell with printable texts, and with the names that its runs have in the frames."""

    def name(run: str) -> str:
        return copies.get((prefix + run, one_line(cell.variant)), prefix + run)

    trials = [
        Trial(
            setting={key: trial.values[key] for key in cell.space},
            runs=list(map(name, trial.runs)),
            state=one_line(trial.state),
            score=math.nan if trial.score is None else float(trial.score),
            round=int(trial.round),
        )
        for trial in cell.trials
    ]
    return TunedCell(
        variant=one_line(cell.variant),
        label=one_line(cell.label),
        point=dict(cell.point),
        space=dict(cell.space),
        objective=one_line(cell.objective),
        high=cell.mode != "min",
        trials=trials,
        winner=None if cell.winner is None else trials[cell.winner],
        decided=bool(cell.decided),
        final=list(map(name, cell.final)),
        edge_facts=[
            replace(edge, name=one_line(edge.name), text=one_line(edge.describe()), error=one_line(edge.error))
            for edge in cell.edge_facts
        ],
        proxy=dict(cell.proxy),
        extends=one_line(cell.extends),
        inherited={key: value for key, value in cell.inherited.items() if key not in cell.space},
        starts_from=one_line(cell.starts_from),
        sources={name(run): prefix + source for run, source in cell.sources.items()},
        prefix=prefix,
        flat_ranges=[one_line(flat.describe()) for flat in cell.flat_ranges],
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
