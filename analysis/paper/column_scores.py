"""Give each data set its own scores, as `--score` and `--curve` do with `DATA=NAME`."""

from collections.abc import Sequence
from pathlib import PurePath
from typing import Final

from structlearn.analysis.compare.comparable_runs import SCRIPT_TASK_COLUMNS, has_user_root
from structlearn.analysis.grouping import differs
from structlearn.analysis.paper.comparison import COLUMN, Comparison
from structlearn.analysis.report_options import OptionError, unknown_value_error

_DATA_COLUMNS: Final = ("config.data.name", *SCRIPT_TASK_COLUMNS)


def assign_scores(comparison: Comparison, words: Sequence[str], flag: str) -> dict[str, list[str]]:
    """Return the scores of each column: those that name it, or else those that name none. Raises OptionError."""
    names = {column: _names_of(comparison, column) for column in comparison.tasks}
    own: dict[str, list[str]] = {}
    shared = []
    for word in words:
        data, _, score = (part.strip() for part in word.rpartition("="))
        if not data or word in comparison.runs:  # a script may log a name such as `recall@k=5`
            shared.append(word)
            continue
        columns = [column for column in names if data.casefold() in map(str.casefold, names[column])]
        if not columns:
            known = list(dict.fromkeys(name for column in names for name in names[column]))
            error = unknown_value_error(f"{flag}: no such data set or column", data, known)
            raise OptionError(f"{error}; if a key of a script names its task, give --columns with that key")
        for column in columns:
            own.setdefault(column, []).append(score)
    return {column: own.get(column, shared) for column in names}


def _names_of(comparison: Comparison, column: str) -> list[str]:
    """Return a column's label and the names of its data: as shown, as in the sweep's file, and by the user's file."""
    runs = comparison.runs[comparison.runs[COLUMN] == column]
    run = runs.iloc[0]
    shared = [run[key] for key in _DATA_COLUMNS if key in runs and not differs(runs[key])]
    names = [column, comparison.tasks[column].data, *shared]
    if has_user_root(runs).iloc[0]:
        file = PurePath(str(run.get("config.data.root") or ""))
        names += [file.name, file.stem]
    return [name for name in names if isinstance(name, str) and name]
