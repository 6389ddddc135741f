"""The halving section of ``structlearn status``: the rungs, and the best setting so far."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from rich import box
from rich.console import Group
from rich.table import Table
from rich.text import Text

from structlearn.jobs.commands.status_table import printable
from structlearn.jobs.sweep.halving_rule import LOSSES_DIFFER, Halving, Rung, mean_score
from structlearn.jobs.sweep.halving_state import HalvingState
from structlearn.jobs.sweep.run_states import RunStatus
from structlearn.jobs.sweep.script_results import script_answer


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
    label = labels.get(setting[0].id, "")
    metric = rule.metric or rule.column
    if metric == "valid_accuracy" and not value and rule.mode is None:  # custom data may turn out to be a regression
        metric = "valid_loss"
    return {
        "label": re.sub(r"(^| )seed=\d+", "", label).strip() if len(setting) > 1 else label,
        "runs": [trial.id for trial in setting],
        "epochs": rung.epochs,
        "metric": metric,
        "score": loss if metric == "valid_loss" else value,
    }


def render_halving(about: Mapping[str, Any]) -> Group:
    """Render the result of :func:`summarize_halving` for the terminal."""
    planned = f" of {about['epochs_without']:,}" if about["epochs_without"] else ""  # a script need not say
    head = printable(
        f"halving by {about['metric']}: 1 in {about['factor']} settings is promoted; "
        f"{about['epochs_trained']:,}{planned} epochs trained"
    )
    head += f"\n{about['note']}" if "note" in about else ""
    if "answer" in about:
        head += f"\na run counts with its value at the rung, and with its {about['answer']} value once it is done"
    table = Table(box=box.SIMPLE, pad_edge=False, padding=(0, 1, 0, 0))
    for name in ("epochs", "reached", "promoted", "best"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("", overflow="fold")
    for rung in about["rungs"]:
        promoted = "" if rung is about["rungs"][-1] else f"{rung['promoted']:,}"
        cells = (Text(_format_score(rung["best"])), Text(printable(rung["best"]["label"]))) if rung["best"] else ()
        table.add_row(f"{rung['epochs']:,}", f"{rung['reached']:,}", promoted, *cells)
    return Group(Text(head), table, *([Text(describe_best(about))] if about["best"] else []))


def describe_best(about: Mapping[str, Any]) -> str:
    """Return a line about the best setting in the result of :func:`summarize_halving`; empty if there is none yet."""
    if not (best := about["best"]):
        return ""
    return printable(f"best so far: {_format_score(best)}  {best['label']}  ({', '.join(best['runs'])})")


def _format_score(best: Mapping[str, Any]) -> str:
    name = best["metric"].removeprefix("valid_")
    return f"{100 * best['score']:.2f} %" if name == "accuracy" else f"{name} {best['score']:.4g}"
