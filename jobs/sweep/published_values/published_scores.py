"""Give the score columns of published values the names and the units of `Records.runs`."""

import re
from collections.abc import Collection, Mapping
from decimal import Decimal
from typing import Final, NamedTuple, get_args

from structlearn.hpc.config.sections.metrics import STANDARD_SCORES, ClassMetricName, RegressionMetricName
from structlearn.hpc.config.user_input import fold_spelling, match_spelling
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.published_values.published_table import MULTIPLIERS, parse_amount, split_amounts

_PARTS: Final = ("test", "valid", "train")
_COUNTS: Final = ("parameters", "flops", "network_bytes")
_METRICS: Final = (*STANDARD_SCORES, *get_args(ClassMetricName), *get_args(RegressionMetricName))
_FRACTIONS: Final = {"top5_accuracy", *get_args(ClassMetricName)} - {"perplexity", "bits_per_token"}
KNOWN_SCORES: Final = frozenset(
    {*_COUNTS, "train_loss", "seconds", "train_seconds", "samples_per_second", "inference_ms", "inference_batch_ms"}
    | {f"{part}_{name}" for part in ("test", "valid") for name in _METRICS}
)
_SYNONYMS: Final = {
    "acc": "accuracy", "err": "error", "val": "valid", "validation": "valid", "training": "train",
    "params": "parameters", "ppl": "perplexity",
}  # fmt: skip
_UNIT: Final = re.compile(r"[ ,_]*(?:[(\[](?:in )?(%|percent|fraction|[kmgbt])[)\]]|(?:\bin )?(%))$", re.IGNORECASE)


class ScoreColumn(NamedTuple):
    """What a heading says about its column.

    Attributes:
        name: the column of `Records.runs`.
        unit: %, fraction, a letter such as m for millions, or nothing.
        is_error: whether the file has one minus the accuracy.
        is_assumed: whether the heading does not say that the score is that of the test split.
    """

    name: str
    unit: str = ""
    is_error: bool = False
    is_assumed: bool = False

    @property
    def is_fraction(self) -> bool:
        """Whether its values are at most 1."""
        return self.name in KNOWN_SCORES and self.name.partition("_")[2] in _FRACTIONS


def split_unit(heading: str) -> tuple[str, str]:
    """Return the name and the unit in a heading such as "Params (M)"."""
    if flops := re.fullmatch(r"([kmgt])flops?", heading.lower()):
        return "flops", flops[1]
    match = _UNIT.search(heading)
    if match is None:
        return heading, ""
    return heading[: match.start()], (match[1] or match[2]).lower().replace("percent", "%")


def find_score(heading: str, known: Collection[str]) -> ScoreColumn | None:
    """Return which of the known scores a heading such as "Top-1 test error (%)" means; None if none."""
    name, unit = split_unit(heading)
    if exact := match_spelling(name, known):
        return ScoreColumn(exact, unit)
    words = [_SYNONYMS.get(word, word) for word in re.findall(r"[^\W_]+", name.lower())]
    part = next((word for word in words if word in _PARTS), "")
    score = "".join(word for word in words if word != part)
    if not score:
        return None
    readings = [(score, False)]
    if match := re.fullmatch(r"(?:top1|(top5))?(accuracy|error|errorrate)?", score):
        readings.append((f"{match[1] or ''}accuracy", "error" in score))
    spellings = {fold_spelling(column): column for column in known}
    for reading, is_error in readings:
        if part + reading in spellings:
            return ScoreColumn(spellings[part + reading], unit, is_error)
        if not part and f"test{reading}" in spellings:
            return ScoreColumn(spellings[f"test{reading}"], unit, is_error, is_assumed=True)
    return None


def read_scores(
    column: ScoreColumn, cells: Mapping[int, str], marks: set[str], *, is_script: bool
) -> tuple[dict[int, list[Decimal]], list[str]]:
    """Return (the value and any spread by line, warnings) for the cells of a column. Raises ConfigError.

    `marks` are the decimal marks of the file.
    """
    parsed = {line: _parse_cell(column, line, cell, marks) for line, cell in cells.items()}
    factors = {unit: Decimal(factor) for unit, factor in MULTIPLIERS.items()} | {"%": Decimal("0.01")}
    warnings = []
    in_percent = [line for line, parts in parsed.items() if parts[0][1] == "%"]
    bare = {line: parts[0][0] for line, parts in parsed.items() if not parts[0][1]}
    if column.is_fraction and bare and _are_percentages(column, bare):
        factors[""] = factors["%"]
        warnings.append(
            f"line {min(bare)}: {column.name} is read in percent, since it exceeds 1; add (%) to its heading to confirm"
        )
    elif in_percent and is_script and not column.is_fraction:
        del factors["%"]
        warnings.append(
            f"line {in_percent[0]}: the script is assumed to log {column.name} in percent; leave out the % sign, and "
            f"write the numbers as it logs them"
        )
    elif in_percent and column.is_fraction and not column.is_error:
        warnings += [
            f"line {line}: {column.name} is read as {parsed[line][0][0]} %; if it is a fraction, multiply it by 100"
            for line in in_percent
            if 0 < parsed[line][0][0] <= 1 and not re.match(r"[\d.,]+ ?%", cells[line])
        ]
    scores = {}
    for line, parts in parsed.items():
        numbers = [number * factors.get(unit, 1) for number, unit in parts]
        if problem := _range_problem(column, numbers):
            raise ConfigError(f"line {line}: {column.name}: got {cells[line]!r}, but {problem}")
        if column.is_error:
            numbers[0] = 1 - numbers[0]
        scores[line] = numbers
    return scores, warnings


def _parse_cell(column: ScoreColumn, line: int, cell: str, marks: set[str]) -> list[tuple[Decimal, str]]:
    """Return the number and the unit of a cell's value, and of any spread."""
    where = f"line {line}: {column.name}: got {cell[:60]!r}"
    parts = []
    for amount in split_amounts(cell):
        unit = amount.unit or column.unit
        has_thousands = None
        if column.name in _COUNTS and unit == "%":
            raise ConfigError(f"{where} in percent, but it is a count; write it as in 147000 or 147K")
        if column.is_fraction or unit == "%":
            has_thousands = False
        elif column.name in _COUNTS and not unit:
            has_thousands = True
        try:
            parts.append((parse_amount(amount, has_thousands, marks), unit))
        except ValueError as error:
            raise ConfigError(f"{where}, but {error}") from None
    if not parts:
        raise ConfigError(f"{where}; write a number such as 0.98, 98.5 %, 98.5 +- 0.1 or 147K +- 2K, or nothing")
    return parts


def _are_percentages(column: ScoreColumn, bare: Mapping[int, Decimal]) -> bool:
    """Return whether numbers without a unit are percentages. Raises ConfigError if that is in doubt."""
    large = [line for line, number in bare.items() if number > 1]
    small = [line for line, number in bare.items() if 0 < number <= 1]
    if column.is_error and small and not large:  # errors below 1 % are common, but such accuracies are not
        raise ConfigError(
            f"line {small[0]}: the error {bare[small[0]]} may be a fraction or a percentage; add (%) or (fraction) to "
            f"its heading"
        )
    if large and small and not column.is_error:
        raise ConfigError(
            f"line {small[0]}: {column.name} is {bare[small[0]]}, but {bare[large[0]]} in line {large[0]}; use one "
            f"unit, or write % after each percentage"
        )
    return bool(large)


def _range_problem(column: ScoreColumn, numbers: list[Decimal]) -> str | None:
    value, *spread = numbers
    lowest = -1 if column.name.endswith(("mcc", "cohen_kappa")) else 0
    if spread and spread[0] < 0:
        return "a spread cannot be negative; remove its sign"
    if column.is_fraction and not lowest <= value <= 1:
        return f"it must lie between {100 * lowest} and 100 %; correct the number or its unit"
    if column.name in _COUNTS and (value < 0 or (value < MULTIPLIERS["k"] and value % 1)):
        return "it is a count; write it out, or add its unit, as in 1.2M"
    return None
