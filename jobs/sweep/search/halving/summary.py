"""How far successive halving is, as plain values for ``status``."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from structlearn.jobs.sweep.file.halving_rule import LOSSES_DIFFER, Halving
from structlearn.jobs.sweep.search.halving.promotion import Rung, mean_score
from structlearn.jobs.sweep.search.halving.state import HalvingState
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.selection_rule import script_answer


def summarize_halving(halving: HalvingState, states: Sequence[RunStatus]) -> dict[str, Any]:
    """Return the rule, the rungs, and the best setting of the highest rung that has one, as plain values."""
    planned = {run: trial.epochs for run, trial in halving.trials.items() if not trial.aside}
    labels = {state.id: state.label for state in states}
    standing = halving.refresh_and_decide(states)
    competing = [halving.trials[run] for run in planned]
    comparable = not any(trial.incomparable for trial in competing)
    rungs: list[dict[str, Any]] = [
        {
            "epochs": rung.epochs,
            "reached": len(rung.ranked),
            "promoted": len(rung.promoted),
            "best": _best_setting(halving.rule, rung, level, labels) if comparable else None,
        }
        for level, rung in enumerate(standing.rungs)
    ]
    script = {}
    if halving.rule.mode and planned:
        script["answer"] = script_answer(halving.folder.run_dir(next(iter(planned))), halving.rule.column)
    return asdict(halving.rule) | {
        **script,
        "rungs": rungs,
        "best": next((rung["best"] for rung in reversed(rungs) if rung["best"]), None),
        "epochs_trained": sum(state.epoch for state in states if state.id in planned),
        "epochs_without": sum(planned.values()),
        **({"note": LOSSES_DIFFER} if any(trial.loss_column != "valid_loss" for trial in competing) else {}),
    }


def _best_setting(rule: Halving, rung: Rung, level: int, labels: Mapping[str, str]) -> dict[str, Any] | None:
    setting = rung.ranked[0] if rung.ranked else []
    lost, value, loss = mean_score(setting, level)
    if lost >= 1:
        return None
    metric = rule.metric or rule.column
    if metric == "valid_accuracy" and not value and rule.mode is None:  # custom data may turn out to be a regression
        metric = "valid_loss"
    return {
        "label": shared_label([labels.get(trial.id, "") for trial in setting]),
        "runs": [trial.id for trial in setting],
        "epochs": rung.epochs,
        "metric": metric,
        "score": loss if metric == "valid_loss" else value,
    }


def shared_label(labels: Sequence[str]) -> str:
    """Return the label of a setting: the words that the labels of all its runs have."""
    shared = set.intersection(*(set(label.split()) for label in labels))
    return " ".join(word for word in labels[0].split() if word in shared)
