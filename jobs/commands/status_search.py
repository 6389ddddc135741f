"""The section of ``structlearn status`` about a search with TPE: how far it is, and its best setting so far."""

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.text import Text

from structlearn.jobs.clusters.run_watcher import Snapshot
from structlearn.jobs.sweep.run_states import RunStatus
from structlearn.jobs.sweep.script_results import script_answer
from structlearn.jobs.sweep.search.state import SearchState


def summarize_search(search: SearchState, states: Sequence[RunStatus]) -> dict[str, Any]:
    """Return the progress of a search, and its best setting that is done, as plain values."""
    labels, done = {state.id: state.label for state in states}, {state.id for state in states if state.kind == "done"}
    results = [(search.result_of(setting), setting.runs) for setting in search.settings if setting.runs]
    scored = [(result.score, runs) for result, runs in results if result.state == "done" and result.score is not None]
    best = None
    if scored:
        score, runs = min(scored)
        shared = [set(labels.get(run, "").split()) for run in runs]
        words = [word for word in labels.get(runs[0], "").split() if all(word in each for each in shared)]
        best = {"label": " ".join(words), "runs": runs, "score": search.objective.signed(score)}
        if search.script:
            best["answer"] = script_answer(search.folder.run_dir(runs[0]), search.objective.name)
    unscored = [run for run, result in search.results.items() if run in done and result.state == "failed"]
    return search.describe() | {
        "exhausted": search.exhausted,
        "error": search.error,
        "unscored": len(unscored),
        "best": best,
    }


def render_search(about: Mapping[str, Any], path: Path, snapshot: Snapshot) -> Text:
    """Render the result of :func:`summarize_search`. Under halving, its section names the best setting."""
    with_best = snapshot.halving is None
    # With stopped, lost or new runs, the advice at the end of the status names `retry` already.
    stalled = not snapshot.has_jobs and all(state.kind in {"done", "failed", "paused"} for state in snapshot.states)
    name, remaining = about["objective"], about["remaining"]
    text = Text(f"tpe by {name}: {about['drawn']:,} setting(s) drawn")
    text.append(f", {remaining:,} to come" if remaining else "")
    text.append("; the space has no other valid one" if about["exhausted"] else "")
    if (best := about["best"]) and with_best:
        text.append(f"\nbest so far: {best['score']:.4g}  {best['label']}  ({', '.join(best['runs'])})")
        if "answer" in best:
            text.append(f"; each run counts with its {best['answer']} value")
    if about["unscored"] and not about["best"] and with_best:
        text.append(f"\nno finished run has a finite {name}, so the settings are random. ", "red")
        text.append("If the score has another name, submit again with --monitor NAME", "red")
    if about["error"]:
        text.append(f"\nno setting could be drawn: {about['error']}", "red")
    if remaining and stalled:
        text.append(f"\nstructlearn retry {shlex.quote(str(path))}   continues the search")
    return text
