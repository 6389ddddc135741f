"""Read the CSV file that `sweep.published` names, check it against the sweep's runs, and store it with the sweep.

## Published values

`sweep.published` names a CSV file. Its cells may be separated by commas, semicolons or tabs, in UTF-8. Empty rows
and the lines above the header are skipped. A file has at most 1 MB, 2,000 rows and 100 columns, and a cell at most
1,000 characters.

`sweep/published.json` has a list under `rows`. `submit` writes it from the CSV file, and `collect` copies it.

| key of a row | content |
|---|---|
| `variant` | a variant of the sweep, or a method that it does not run |
| `point` | dotted keys with their values, as the runs' configurations hold them; an absent key matches every run |
| `scores` | numbers, with the names and units of the columns of `Records.runs`: `{"test_accuracy": 0.9856}` |
| `spreads` | the number after ± for the scores that have one, in the same units |
| `decimals` | for each score, the published decimals of its value and any spread, in the same units |
| `source` | where the values were published |

### Columns of the CSV file

| column | content |
|---|---|
| `variant` | a name from `sweep.variants`; any other method gets a row of its own, with a warning |
| keys, such as `data.name` | the runs that a row is for, in any accepted spelling; an empty cell means all of them |
| scores | `test_accuracy`, `test_loss`, `parameters`, `flops`, or `test_NAME` and `valid_NAME` for a metric |
| costs | `samples`, `tokens`, `train_seconds`, `network_bytes`; `tokens` is a key if the runs set that |
| `source` | where the values were published |

Headings may read as in a paper: `Dataset`, `Top-5 test accuracy`, `Params (M)`, `GFLOPs`. An error rate becomes an
accuracy, and a score that names no split is taken for a test score. A key whose value is a list of numbers is given
whole: `model.widths` with `"[64, 64]"`. For a swept script, use the names and the units that it logs.

A row that matches no run, and a column such as `notes`, are left out with a warning. Two different rows for the same
variant and keys are an error. To show both, rename one: `SGD (Roe)`.

### Numbers in the CSV file

| you write | it means |
|---|---|
| `0.9856`, `98.56 %`, `98,56 %` | 0.9856 |
| `98.56` as an accuracy | 0.9856, with a warning unless the heading ends in `(%)` |
| `98.5 ± 0.1`, `98.5 +- 0.1` | a value and its spread |
| `147K`, `1.2M`, `"1,200,000"` | a count |
| nothing, `-`, `n/a` | no value |

A number that leaves a doubt is refused, with its line. For example, an error rate of `0.8` needs `(%)` or `(fraction)`
in its heading.
"""

import difflib
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Final

from structlearn.arguments.spellings import ALIASES, ValueAlias, value_aliases
from structlearn.arguments.stored_json import to_json
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.loading import config_to_dict
from structlearn.hpc.config.sections.metrics import recorded_name
from structlearn.hpc.config.user_input import find_value_alias, fold_spelling, match_spelling, resolve_key_alias
from structlearn.hpc.config.yaml_io import parse_yaml
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import SWEEP_DIR
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.sweep.file.key_spelling import canonical_value
from structlearn.jobs.sweep.file.run_kind import Run
from structlearn.jobs.sweep.file.script_runs import ScriptRun
from structlearn.jobs.sweep.published_values.published_scores import (
    KNOWN_SCORES,
    ScoreColumn,
    find_score,
    read_scores,
    split_unit,
)
from structlearn.jobs.sweep.published_values.published_table import (
    MULTIPLIERS,
    VARIANT_HEADINGS,
    Line,
    decimal_marks,
    is_empty,
    read_lines,
    split_amounts,
)

PUBLISHED_FILE: Final = "published.json"
_MAX_WARNINGS: Final = 20
_DATA_KEY: Final = "data.name"
_IMPLIED_WORDS: Final = [word for alias in ALIASES if isinstance(alias, ValueAlias) for word in alias.implies]


@dataclass(frozen=True)
class PublishedRow:
    """A row of `sweep/published.json`."""

    variant: Annotated[str, "variant"]
    point: Annotated[dict[str, Any], "point"]
    scores: Annotated[dict[str, float], "scores"]
    spreads: Annotated[dict[str, float], "spreads"]
    source: Annotated[str, "source"]
    decimals: Annotated[dict[str, list[int]], "decimals"] = field(default_factory=dict, compare=False)


def read_published(path: Path, runs: Sequence[Run]) -> tuple[list[PublishedRow], list[str]]:
    """Return (the rows of a CSV file of published values, warnings about what was assumed or left out).

    Raises:
        ConfigError: the file cannot be read, or leaves a doubt. The message names the line.
    """
    prefix = f"sweep.published: {path}: "
    try:
        header, lines = read_lines(path)
        sweep = _SweepValues(runs, header.cells)
        columns, header_warnings = _assign_columns(header, lines, sweep)
        rows, row_warnings = _read_rows(lines, columns, sweep)
    except ConfigError as error:
        raise ConfigError([prefix + problem for problem in error.problems]) from None
    warnings = header_warnings + row_warnings
    if len(warnings) > _MAX_WARNINGS + 1:
        warnings[_MAX_WARNINGS:] = [f"there are {len(warnings) - _MAX_WARNINGS:,} more warnings"]
    return rows, [prefix + warning for warning in warnings]


def save_published(folder: Path, rows: Sequence[PublishedRow]) -> None:
    """Replace the published values in a sweep's folder; without rows, remove them. Raises RunError."""
    file = folder / SWEEP_DIR / PUBLISHED_FILE
    try:
        if rows:
            file.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(file, json.dumps({"rows": [to_json(row) for row in rows]}) + "\n")
        else:
            file.unlink(missing_ok=True)
    except OSError as error:
        raise RunError(f"{file} cannot be written ({error.strerror}); free some space, or make it writable") from None


class _SweepValues:
    """The variants and scores of a sweep's runs, and their values of the keys that the headings may name."""

    def __init__(self, runs: Sequence[Run], headings: Sequence[str]) -> None:
        self.is_script = any(isinstance(run, ScriptRun) for run in runs)
        self.scores: set[str] = set()
        """The runs' metrics, or the monitors of scripts."""
        self.points: dict[str, dict[str, dict[str, Any]]] = {}
        """For each variant, the distinct values of its runs, by their `repr`."""
        self.values: dict[str, dict[str, Any]] = {}
        """For each key, its distinct values, by their `repr`."""
        wanted = {fold_spelling(self._released(word)) for word in (*headings, _DATA_KEY, *_IMPLIED_WORDS)}
        self.keys: dict[str, set[str]] = {}
        """Each key of the runs, with the folded headings that may mean it."""
        for run in runs:
            if isinstance(run, ScriptRun):
                config = dict(run.values)
                self.scores.add(run.launch.monitor)
            else:
                config = config_to_dict(run.config)
                for name in map(recorded_name, run.config.metrics):
                    self.scores |= {f"valid_{name}", f"test_{name}"}
            flat = flatten_keys(config, into_lists=True) | {"resources.ranks": run.resources.ranks}
            self.keys |= {key: _headings_for(key) & wanted for key in flat if key not in self.keys}
            point = {key: value for key, value in flat.items() if self.keys[key]}
            self.points.setdefault(run.variant.name if run.variant else "", {})[repr(point)] = point
            for key, value in point.items():
                self.values.setdefault(key, {})[repr(value)] = value

    def _released(self, heading: str) -> str:
        section, dot, word = heading.partition(".")
        return heading if self.is_script else section + dot + resolve_key_alias(section.lower(), word)

    def find_keys(self, heading: str) -> list[str]:
        """Return the keys that a heading may mean. Of several, those that vary are preferred."""
        if exact := match_spelling(heading, self.values) or match_spelling(f"{heading}.name", self.values):
            return [exact]
        keys = [key for key in self.values if fold_spelling(self._released(heading)) in self.keys[key]]
        return [key for key in keys if len(self.values[key]) > 1] or keys

    def find_value(self, key: str, cell: str) -> dict[str, Any]:
        """Return the key with the runs' spelling of a cell, and any keys that it implies; nothing if no run has it."""
        known = list(self.values[key].values())
        alias = None if self.is_script else find_value_alias(key, cell)
        readings: list[Any] = [alias.released if alias else cell]
        for text in (cell, cell.replace(",", "."), f"[{cell}]"):
            with suppress(ConfigError):
                readings.append(parse_yaml(text, key))
        if key == "tokens" and (count := re.fullmatch(r"(\d+(?:\.\d+)?) ?([kmgbt])", cell.lower())):
            readings.append(round(float(count[1]) * MULTIPLIERS[count[2]]))
        matches = [value for value in known if value == cell]
        for reading in map(canonical_value, readings):
            matches = matches or [value for value in known if canonical_value(value) == reading]
        if len(matches) != 1:
            return {}
        point = {key: matches[0]}
        for other in value_aliases(key).values():  # adam and adamw differ in optimizer.decoupled
            for word, implied in other.implies.items():
                sibling = f"{key.rpartition('.')[0]}.{word}"
                if other is alias:
                    point[sibling] = implied
                elif (
                    isinstance(implied, bool) and other.released == matches[0] and len(self.values.get(sibling, ())) > 1
                ):
                    point[sibling] = not implied
        return point

    def has_run(self, variant: str, point: Mapping[str, Any]) -> bool:
        """Return whether a run of the variant has these values; for another method, whether any run has."""
        groups = [self.points[variant]] if variant in self.points else self.points.values()
        return any(point.items() <= values.items() for group in groups for values in group.values())


def _headings_for(key: str) -> set[str]:
    """Return the folded names of a key: as it is stored, as it is typed, and as labels shorten it."""
    typed = key.replace(".options.", ".")
    names = {key, typed, typed.removesuffix(".name").rpartition(".")[2]}
    if key == _DATA_KEY:
        names.add("dataset")
    return set(map(fold_spelling, names))


@dataclass(frozen=True)
class _Columns:
    """The meaning of the file's columns, by their positions."""

    variant: int
    source: int
    keys: dict[int, str] = field(default_factory=dict)
    scores: dict[int, ScoreColumn] = field(default_factory=dict)


def _assign_columns(header: Line, lines: Sequence[Line], sweep: _SweepValues) -> tuple[_Columns, list[str]]:
    """Return (what each column means, warnings). Raises ConfigError."""
    where, warnings = f"line {header.number}", []
    columns = _Columns(_position(header, VARIANT_HEADINGS), _position(header, ("source", "reference")))
    for index, heading in enumerate(header.cells):
        cells = [line.cells[index] for line in lines if not is_empty(line.cells[index])]
        if index in {columns.variant, columns.source} or not cells:
            continue
        meaning, warning = _read_heading(heading, any(map(split_amounts, cells)), sweep, where)
        if isinstance(meaning, ScoreColumn):
            columns.scores[index] = meaning
        elif meaning:
            columns.keys[index] = meaning
        if warning:
            warnings.append(f"{where}: column {index + 1} ({heading or 'no heading'}) {warning}")
    names = [*columns.keys.values(), *(score.name for score in columns.scores.values())]
    for name in names:
        if names.count(name) > 1:
            raise ConfigError(f"{where}: two columns give {name}; keep one")
    if not columns.scores:
        raise ConfigError(
            f"{where}: none of the columns {', '.join(header.cells)[:200]} has scores; add one such as test_accuracy, "
            f"test_loss or parameters, with a row for each published result"
        )
    if _DATA_KEY not in names and len(sweep.values.get(_DATA_KEY, ())) > 1:
        warnings.append(f"{where}: each row is taken to hold for all data sets; add a column {_DATA_KEY}")
    return columns, warnings


def _position(header: Line, names: Sequence[str]) -> int:
    headings = [heading.lower() for heading in header.cells]
    for name in names:
        if headings.count(name) == 1:
            return headings.index(name)
    raise ConfigError(f"line {header.number}: it has {headings.count(names[0])} columns named {names[0]}; give it one")


def _read_heading(
    heading: str, has_numbers: bool, sweep: _SweepValues, where: str
) -> tuple[ScoreColumn | str | None, str]:
    """Return (the score or key that a heading names, a warning or nothing). Raises ConfigError."""
    name, unit = split_unit(heading)
    known, keys = KNOWN_SCORES | sweep.scores, sweep.find_keys(heading)
    if not sweep.is_script and all(value is None for key in keys for value in sweep.values[key].values()):
        known |= {"samples", "tokens"}  # these costs give way to a key of their name that the runs set
    score = find_score(heading, known) if name else None
    if keys and (sweep.is_script or score is None or not has_numbers):  # `loss` is both a key and a score
        if len(keys) > 1:
            raise ConfigError(f"{where}: the column {heading} may mean {' or '.join(keys)}; name it by its whole key")
        return keys[0], ""
    if sweep.is_script and name and has_numbers:
        if monitor := match_spelling(name, sweep.scores):
            return ScoreColumn(monitor, unit), ""
        if score is None or (" " not in name and name.lower() != score.name):
            hint = _suggestion(name, [*sweep.keys, *sweep.scores], cutoff=0.8)
            return ScoreColumn(name, unit), f"is taken for a name that the script logs, in the same unit{hint}"
    if score:
        return score, f"is taken for a test score; name it 'test {heading}' to confirm" if score.is_assumed else ""
    return _read_unknown_heading(heading, [*known, *sweep.keys], where)


def _read_unknown_heading(heading: str, known: Sequence[str], where: str) -> tuple[ScoreColumn | None, str]:
    """Return (a custom score or None, a warning). Raises ConfigError for what looks like a misspelled name."""
    name, unit = split_unit(heading)
    if re.search(r"(?<![a-z])(std|sd|stdev)$|±", name.lower()):
        return None, "is left out; write a spread beside its score, as in 98.5 +- 0.1"
    hint = _suggestion(name, known, cutoff=0.85)
    if re.fullmatch(r"(test|valid)_\w+", name):  # a custom task or metric names its scores only when it runs
        return ScoreColumn(name, unit), f"is taken for a score of a custom task or metric{hint}"
    if hint or re.fullmatch(r"\w+(\.\w+)+", name):
        advice = hint or "; name a key as config.yaml does, or remove the column"
        raise ConfigError(f"{where}: the column {heading} is neither a score nor a key of the runs{advice}")
    return None, "is left out: it is neither a score, such as test_accuracy, nor a key, such as data.name"


def _suggestion(word: str, known: Iterable[str], cutoff: float = 0.6) -> str:
    spellings = {name.lower(): name for name in known}
    near = difflib.get_close_matches(word.lower(), spellings, n=1, cutoff=cutoff)
    return f"; did you mean {spellings[near[0]]}?" if near else ""


def _read_rows(lines: Sequence[Line], columns: _Columns, sweep: _SweepValues) -> tuple[list[PublishedRow], list[str]]:
    """Return (the rows that have scores and match a run, warnings). Raises ConfigError."""
    marks = decimal_marks(line.cells[index] for line in lines for index in columns.scores)
    by_score, warnings = {}, []
    for index, column in columns.scores.items():
        filled = {number: cells[index] for number, cells in lines if not is_empty(cells[index])}
        by_score[column.name], doubts = read_scores(column, filled, marks, is_script=sweep.is_script)
        warnings += doubts
    rows: dict[str, tuple[int, PublishedRow]] = {}
    named = set()
    for number, cells in lines:
        numbers = {name: by_line[number] for name, by_line in by_score.items() if number in by_line}
        typed = cells[columns.variant]
        if numbers and not typed:
            raise ConfigError(f"line {number}: it has no variant; name the method in every row")
        variant = match_spelling(typed, sweep.points) or typed
        point, mismatch = _read_point(variant, cells, columns, sweep)
        if mismatch or not numbers:
            warnings.append(f"line {number}: it is left out, because {mismatch if numbers else 'it has no score'}")
            continue
        if variant not in sweep.points and variant not in named:
            hint = _suggestion(typed, sweep.points)
            warnings.append(f"line {number}: the sweep has no variant {typed}, so it gets a row of its own{hint}")
        named.add(variant)
        scores = {name: float(pair[0]) for name, pair in numbers.items()}
        spreads = {name: float(pair[1]) for name, pair in numbers.items() if len(pair) > 1}
        decimals = {name: [-int(part.as_tuple().exponent) for part in pair] for name, pair in numbers.items()}
        row = PublishedRow(variant, point, scores, spreads, cells[columns.source], decimals)
        first, earlier = rows.setdefault(repr((variant, point)), (number, row))
        if earlier != row:
            raise ConfigError(
                f"line {number}: line {first} already gives {variant} for the same runs; remove or rename one, or add "
                f"a column with the key that tells them apart"
            )
        if first != number:
            warnings.append(f"line {number}: it is left out, because it repeats line {first}")
        elif not row.source:
            warnings.append(f"line {number}: it has no source; say where its values were published")
    return [row for _, row in rows.values()], warnings


def _read_point(variant: str, cells: list[str], columns: _Columns, sweep: _SweepValues) -> tuple[dict[str, Any], str]:
    """Return (the values of a row's keys, why no run has them or nothing)."""
    given = {key: cells[index] for index, key in columns.keys.items() if not is_empty(cells[index])}
    point: dict[str, Any] = {}
    for key, cell in given.items():
        found = sweep.find_value(key, cell)
        if not found:
            return {}, f"no run has {key}={cell}; the sweep has {', '.join(map(str, sweep.values[key].values()))[:200]}"
        point = found | point | {key: found[key]}  # a column comes before what another implies
    if sweep.has_run(variant, point):
        return point, ""
    whose = f" of {variant}" if variant in sweep.points else ""
    return {}, f"no run{whose} has {' and '.join(f'{key}={cell}' for key, cell in given.items())}"
