"""The one function that selects a run's result, from the rows of its record and a rule.

Every evaluation scores the test set too, so a record holds the result of each rule. The engine, the writer of a
script's record, searches and analysis all call :func:`select_rows`.
"""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Final, NamedTuple

from structlearn.arguments.score_names import mode_by_name

Table = Mapping[str, Any]
"""Columns of equal length by their names, as lists or arrays."""
_Key = tuple[float, float, float]
_NO_RESULT: Final[_Key] = (1, -math.inf, -math.inf)
"""A row must exceed this key: it needs a score in tier 1, and tier 0 never does."""
VALIDATION_NAME: Final = re.compile(r"(?<![a-z])(e?val(id(ation)?)?|dev)(?![a-z])", re.IGNORECASE)


@dataclass(frozen=True)
class Rule:
    """How a run's result is chosen among its epochs.

    Attributes:
        answer: `best` or `last`.
        monitor: the column that is compared; empty: the validation accuracy, or else the validation loss.
        mode: `max` if higher values of the monitor are better.
    """

    answer: Annotated[str, "answer"]
    monitor: Annotated[str, "monitor"] = ""
    mode: Annotated[str, "mode"] = ""


class Selection(NamedTuple):
    """The position of a selected row, and whether it has won by its score, and not by being the last."""

    row: int
    is_best: bool


def training_rule(answer: str, monitor: str, modes: Mapping[str, str | None]) -> Rule:
    """Return the rule of a configured run. `modes` has the direction of its metrics, without `valid_`."""
    score = monitor.removeprefix("valid_")
    return Rule(answer, monitor, modes.get(score) or mode_by_name(score) or "")


def script_rule(answer: str, monitor: str, mode: str, last: float | None) -> Rule:
    """Return the rule of a script. If the `last` value of its monitor is not finite, no earlier one counts."""
    if last is None or not math.isfinite(last):
        return Rule("last")
    return Rule(answer or implied_answer(monitor), monitor, mode or mode_by_name(monitor) or "max")


def implied_answer(name: str) -> str:
    """Return which value of a logged name is a run's result: `best` for a validation score, or else `last`.

    The best training loss is the luck of a batch, and a test score must not choose an epoch.
    """
    return "best" if VALIDATION_NAME.search(name) else "last"


def select_rows(rule: Rule, table: Table, marks: Table | None = None) -> list[Selection]:
    """Return the selected row of each level. That of the last level is the run's result.

    The best row has the highest tier, then the best monitor, then the lowest validation loss; of equal rows it is the
    first. A level in which no row counts gets its last one.

    Args:
        rule: the rule.
        table: the rows of /epochs, or those of a script's /steps. A missing column is NaN.
        marks: the same rows of /marks. A script has none: it has one level, and its rows count if their monitor is
            finite, also under the answer `last`.
    """
    count = len(next(iter(table.values())))
    losses = _read_column(table, "valid_loss", count)
    if rule.monitor or marks is None:
        sign = 1 if rule.mode == "max" else -1
        merits = [sign * value for value in _read_column(table, rule.monitor, count)]
    else:
        pairs = zip(_read_column(table, "valid_accuracy", count), losses, strict=True)
        merits = [-loss if math.isnan(accuracy) else accuracy for accuracy, loss in pairs]

    selected: dict[int, Selection] = {}
    best: dict[int, _Key] = {}
    for row, (merit, loss) in enumerate(zip(merits, losses, strict=True)):
        if marks is None:
            level, key = 0, _logged_key(rule, row, merit, loss)
        elif rule.answer == "last":
            level, key = marks["level"][row], _NO_RESULT
        else:
            level = marks["level"][row]
            key = _evaluation_key(marks["tier"][row], merit, loss, loss_counts=marks["loss_counts"][row])
        if key > best.get(level, _NO_RESULT):
            best[level], selected[level] = key, Selection(row, is_best=rule.answer == "best")
        elif level not in best:
            selected[level] = Selection(row, is_best=False)
    return list(selected.values())


def _read_column(table: Table, name: str, count: int) -> list[float]:
    return list(map(float, table[name])) if name in table else [math.nan] * count


def _evaluation_key(tier: int, merit: float, loss: float, *, loss_counts: bool) -> _Key:
    if math.isnan(merit):
        merit = -math.inf
    if not loss_counts:
        return tier, merit, -math.inf
    return (tier, -math.inf, -math.inf) if math.isnan(loss) else (tier, merit, -loss)


def _logged_key(rule: Rule, row: int, merit: float, loss: float) -> _Key:
    if not math.isfinite(merit):
        return _NO_RESULT
    if rule.answer == "last":
        return 1, row, 0
    return 1, merit, -math.inf if math.isnan(loss) else -loss
