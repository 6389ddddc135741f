"""Say which runs lack the scores of `structlearn evaluate`, or have doubtful ones."""

import pandas as pd

from structlearn.analysis.load import Records
from structlearn.analysis.records.record_schema import LOGGED, SELECTED_EPOCH
from structlearn.analysis.what_ran import list_names


def describe_evaluated_scores(records: Records, runs: pd.DataFrame) -> list[str]:
    """Return sentences on the finished runs from `group_runs` whose evaluated scores are missing or doubtful."""
    return [text for text, _ in find_evaluation_doubts(records, runs)]


def find_evaluation_doubts(records: Records, runs: pd.DataFrame) -> list[tuple[str, str]]:
    """Return each sentence of `describe_evaluated_scores` with a clause for a caption."""
    if records.evaluations.empty:
        return []
    runs = runs[(runs["state"] == "done") & runs["averaged"]]
    selected = dict(zip(runs["run"], runs[SELECTED_EPOCH], strict=True))
    found: dict[tuple[str, str, str], list[str]] = {}
    for score, rows in records.evaluations.groupby("score", sort=False):
        current = rows[rows["epoch"] == rows["run"].map(selected)]
        is_current, was_evaluated = runs["run"].isin(current["run"]), runs["run"].isin(rows["run"])
        lacks = runs[str(score)].isna() & ~is_current
        remedy = f"; repeat structlearn evaluate FOLDER{_answer_flag(runs[lacks])} with those metrics or data"
        is_mixed = len(set(current["definition"])) > 1
        is_trained_on = runs["run"].isin(current.loc[current["trained_on"] > 0, "run"])
        for text, clause, advice, mask in (
            ("were not evaluated for {}", "lack a score", remedy, lacks & ~was_evaluated),
            ("have {} only of another model than they show", "lack a score", remedy, lacks & was_evaluated),
            ("were evaluated for {} with different options or data", "were scored in different ways", "",
             is_current & is_mixed),
            ("were evaluated for {} partly on their training samples", "were scored partly on their training samples",
             "", is_trained_on),
        ):  # fmt: skip
            if mask.any():
                details = f"{mask.sum()} ({list_names(runs.loc[mask, 'group'].tolist())}){advice}"
                found.setdefault((text, clause, details), []).append(str(score))
    return [
        (f"Runs that {text.format(list_names(names))}: {details}.", f"some runs {clause}")
        for (text, clause, details), names in found.items()
    ]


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
