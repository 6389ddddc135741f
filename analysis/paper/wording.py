"""Names and counts as a caption has them, which is prose without keys."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

import pandas as pd

from structlearn.analysis.formatting import describe_seeds
from structlearn.analysis.paper.notes import Note
from structlearn.analysis.plots.drawing import metric_name
from structlearn.analysis.records.column_table import COLUMNS
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.what_ran import describe_loss, has_simple_loss

_MAX_NAMES: Final = 3
_MAX_NAME_WORDS: Final = 12  # of all these
_NUMBERS: Final = ("No", "One", "Two", "Three", "Four", "Five", "Six", "Seven", "Eight", "Nine")
_WORDS: Final = {
    "val": "validation", "valid": "validation", "eval": "evaluation", "train": "training", "acc": "accuracy",
    "acc.": "accuracy", "ppl": "perplexity", "f1": "F1", "top5": "top-5", "logged": "",
}  # fmt: skip
_REASONS: Final = {
    "at chance": "did no better than chance",
    "failed": "crashed",
    "running": "had not finished",
    "stopped": "had not finished",
    "paused": "fell behind in successive halving",
}


def spell_out(name: str) -> str:
    """Return a heading, or a name that a script has logged, in words: "validation accuracy" for `val/acc`."""
    words = (_WORDS.get(word.lower(), word) for word in re.split(r"[_/ ]|\.(?=[^\W\d])", name))
    return " ".join(filter(None, words))


def name_scores(scores: Iterable[str], conjunction: str = "and") -> str:
    """Name columns of the runs in words. They may be costs or sizes."""
    names = []
    for score in scores:
        column = COLUMNS.get(score)
        name = column.axis.removesuffix(" (s)") or column.heading if column and not column.is_score else ""
        names.append("number of parameters" if score == "parameters" else spell_out(name or metric_name(score)))
    return _join(list(dict.fromkeys(names)), conjunction)


def join_names(names: Iterable[str], conjunction: str = "and", too_many: str = "") -> str:
    """Name a few rows or columns in a sentence, where "SHADE, strength 0.1" is "SHADE (strength 0.1)"."""
    distinct = [re.sub(r"^([^,(\[]+), (.*)", r"\1 (\2)", name) for name in dict.fromkeys(names)]
    text = _join(distinct, conjunction)
    return text if len(distinct) <= _MAX_NAMES and len(text.split()) <= _MAX_NAME_WORDS else too_many


def _join(names: Sequence[str], conjunction: str) -> str:
    return f"{', '.join(names[:-1])} {conjunction} {names[-1]}" if len(names) > 1 else "".join(names)


def count_runs(count: int, *, kind: str = "", of: Iterable[str] = ()) -> str:
    """Begin a sentence on some runs of some rows: "Two runs of Muon are"."""
    number, rows = _NUMBERS[count] if count < len(_NUMBERS) else f"In all, {count:,}", join_names(of)
    words = [number, kind, "run" if count == 1 else "runs", rows and f"of {rows}", "is" if count == 1 else "are"]
    return " ".join(filter(None, words))


def count_seeds(seeds: "pd.Series[int]") -> str:
    """Return the seeds of some cells: "3 seeds", "2 or 3 seeds", "2 to 5 seeds"."""
    return describe_seeds(seeds).replace(" to ", " or " if seeds.max() == seeds.min() + 1 else " to ")


def note_left_out(rows: Sequence[str], reasons: Iterable[str]) -> Note:
    """Return the caption's sentence on the runs that are in no number, given each one's row and its outcome."""
    why = _join(list(dict.fromkeys(_REASONS.get(reason, reason) for reason in reasons)), "or")
    return Note.legend(f"{count_runs(len(rows), of=rows)} left out because {'they' if rows[1:] else 'it'} {why}.")


def list_left_out(settings: Sequence[str], outcomes: Iterable[str]) -> str:
    """Return a sentence for each outcome of some runs that are in no number, with their count in each setting."""
    reasons = _REASONS | {"running": "were still running", "stopped": "were stopped before their end"}
    counts: dict[str, Counter[str]] = {}
    for setting, outcome in zip(settings, outcomes, strict=True):
        counts.setdefault(reasons.get(outcome, outcome), Counter())[setting] += 1
    sentences = []
    for reason, of_setting in counts.items():
        listed = "; ".join(f"{count} of {setting}" for setting, count in of_setting.items())
        sentences.append(f"Runs left out because they {reason}: {listed}.")
    return " ".join(sentences)


def size_heading(names: SettingLabels) -> str:
    """Return the heading above the labels of a comparison's columns, apart from their lengths."""
    return "Size" if names.size_keys or names.column_key.startswith("config.model.") else "Task"


def note_means(seeds: "pd.Series[int]", item: str, spread: str = "") -> Note:
    """Say what a cell, a line or a point is, given the seeds of each. `spread` says what a figure draws around it."""
    if not (seeds > 1).any():
        return Note.legend(f"Each {item} shows a single run.")
    over = count_seeds(seeds[seeds > 0])
    if not spread:
        return Note.legend(f"{item.capitalize()}s show the mean ± standard deviation over {over}.")
    return Note.legend(f"{item.capitalize()}s show the mean over {over}, and {spread}.")


def note_loss(runs: pd.DataFrame) -> Note:
    """Say what the loss of some runs with a `group` is. Only the appendix names the user's code."""
    text = describe_loss(runs)
    return Note.legend(text) if has_simple_loss(runs) else Note.detail(text)
