"""Say which runs lack the scores of `structlearn evaluate`, or have doubtful ones."""

from __future__ import annotations

from typing import TYPE_CHECKING

from structlearn.analysis.records.record_schema import LOGGED, SELECTED_EPOCH
from structlearn.analysis.what_ran import list_names

if TYPE_CHECKING:
    import pandas as pd

    from structlearn.analysis.load import Records


def describe_evaluated_scores(records: Records, runs: pd.DataFrame) -> list[str]:
    """Return sentences on the finished runs from `group_runs` whose evaluated scores are missing or doubtful."""
    return [text for text, _ in find_evaluation_doubts(records, runs)]


def find_evaluation_doubts(records: Records, runs: pd.DataFrame) -> list[tuple[str, str]]:
    """Return each sentence of `describe_evaluated_scores` with its brief form."""
    if records.evaluations.empty:
        return []
    runs = runs[(runs["state"] == "done") & runs["averaged"]]
    selected = dict(zip(runs["run"], runs[SELECTED_EPOCH], strict=True))
    found: dict[tuple[str, str], list[str]] = {}
    for score, rows in records.evaluations.groupby("score", sort=False):
        current = rows[rows["epoch"] == rows["run"].map(selected)]
        is_current, was_evaluated = runs["run"].isin(current["run"]), runs["run"].isin(rows["run"])
        lacks = runs[str(score)].isna() & ~is_current
        remedy = f"; repeat structlearn evaluate FOLDER{_answer_flag(runs[lacks])} with those metrics or data"
        is_mixed = len(set(current["definition"])) > 1
        is_trained_on = runs["run"].isin(current.loc[current["trained_on"] > 0, "run"])
        for brief, advice, mask in (
            ("Runs that were not evaluated for {}", remedy, lacks & ~was_evaluated),
            ("Runs that have {} only of another model than they show", remedy, lacks & was_evaluated),
            ("Runs that were evaluated for {} with different options or data", "", is_current & is_mixed),
            ("Runs that were evaluated for {} partly on their training samples", "", is_trained_on),
        ):
            if mask.any():
                details = f"{mask.sum()} ({list_names(runs.loc[mask, 'group'].tolist())}){advice}"
                found.setdefault((brief, details), []).append(str(score))
    briefs = [(brief.format(list_names(names)), details) for (brief, details), names in found.items()]
    return [(f"{brief}: {details}.", brief) for brief, details in briefs]


def advise_on_absent_score(records: Records, runs: pd.DataFrame, score: str) -> str:
    """Return how `evaluate` supplies a score that none of the runs has, to follow an error; nothing if it cannot."""
    if not score.startswith(("valid_", "test_")) or (LOGGED in runs and (runs[LOGGED] != "").all()):
        return ""
    command = f"structlearn evaluate FOLDER{_answer_flag(runs)}"
    if (records.evaluations["score"] == score).any():
        return f"\n{score} was evaluated for other models than these; repeat {command} with that metric or data"
    return f"\n{command} adds scores to finished runs, with --metrics NAME or --data PATH"


def _answer_flag(runs: pd.DataFrame) -> str:
    return " --answer last" if set(runs.get("config.answer", ())) == {"last"} else ""
