"""How far a study is, as plain values for ``status``."""

from collections.abc import Mapping, Sequence
from typing import Any

from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.state.run_states import RunStatus, count_states


def summarize_study(study: Study, states: Sequence[RunStatus]) -> dict[str, Any]:
    """Return the states of the runs in each stage, and each cell, as plain values. No record is read."""
    by_id = {state.id: state for state in states}
    return {
        "tuning": count_states([state for state in states if state.stage == "tuning" and not state.obsolete]),
        "final": count_states([state for state in states if state.stage in {"final", ""}]),
        "final_to_come": sum(cell.runs_to_come for cell in study.cells),
        "replaced": sum(state.stage == "replaced" for state in states),
        "cells": [_summarize_cell(cell, study, by_id) for cell in study.cells],
    }


def _summarize_cell(cell: Cell, study: Study, states: Mapping[str, RunStatus]) -> dict[str, Any]:
    done, cancelled, failed, refused = 0, 0, [], []
    for trial in cell.trials:
        runs = [states[run] for run in trial.runs if run in states]
        if trial.refusal and any(run.refused for run in runs):
            refused.append({"values": trial.values, "runs": trial.runs, "error": trial.refusal})
        elif any(run.cancelled for run in runs):
            cancelled += 1
        elif all(run.kind == "done" for run in runs):
            done += 1
        else:
            failed += [run.id for run in runs if run.kind == "failed"]
    winner = None if cell.winner is None else cell.trials[cell.winner]
    sources = sorted(set(cell.sources.values()) & states.keys())
    lost = [] if cell.is_frozen else [run for run in sources if states[run].kind != "done"]
    retrained = [run for run in sources if run in study.models and study.models[run].has_trained_again]
    return {
        "label": cell.label,
        "variant": cell.variant,
        "point": cell.point,
        "objective": cell.objective,
        "trials": len(cell.trials),
        "ended": done + cancelled + len(refused),
        "done": done,
        "cancelled": sum(trial.state == "cancelled" for trial in cell.trials),
        "failed": failed,
        "refused": refused,
        "decided": cell.decided,
        "winner": winner and {"values": winner.values, "score": winner.score, "runs": cell.final},
        "edges": cell.edges,
        "flat_ranges": [flat.describe() for flat in cell.flat_ranges],
        "error": cell.error,
        "tuned": list(cell.space),
        "round": max((trial.round for trial in cell.trials), default=0),
        "inherited": cell.inherited,
        "has_unsubmitted_edit": cell.has_unsubmitted_edit,
        "starts_from": cell.starts_from,
        "seeds": len(cell.final),
        "diverged": _find_diverged(cell.final, states),
        "diverged_sources": _find_diverged(sources, states),
        "waits_for": _awaited(cell, study, states),
        "purged": [run for run in cell.trial_runs if run in states and states[run].purged],
        "lost_sources": lost,
        "retrained_sources": [run for run in retrained if run not in lost],
    }


def _find_diverged(runs: Sequence[str], states: Mapping[str, RunStatus]) -> list[str]:
    return [run for run in runs if run in states and states[run].failed == "diverged"]


def _awaited(cell: Cell, study: Study, states: Mapping[str, RunStatus]) -> list[str]:
    """Return the variants whose winner or models a cell has yet to get."""
    if cell.decided or not (cell.extends or cell.starts_from):
        return []
    awaited = [other.variant for other in study.cells if cell.builds_on(other) and not other.is_complete]
    if any(run not in states or states[run].kind != "done" for run in cell.waits_for):
        awaited.append(cell.starts_from)
    return list(dict.fromkeys(awaited))
