"""How the terminal writes a run's scores, in ``status`` and under ``--cluster debug``."""

from dataclasses import replace
from pathlib import Path

from structlearn.arguments.score_names import is_test_score
from structlearn.hpc.reporting.live_scores import finite_or_none
from structlearn.hpc.runtime.console import format_metric
from structlearn.jobs.scripts.launch_file import is_script_run
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.selection_rule import FILE_ERRORS


def with_selected_scores(state: RunStatus, run_dir: Path) -> RunStatus:
    """Return a finished script's state with the scores that tables show, in place of its last ones."""
    if state.kind != "done" or not is_script_run(run_dir):
        return state
    from structlearn.hpc.script.script_record import read_selected_values  # loads h5py

    try:
        values = {name: finite_or_none(value) for name, value in read_selected_values(run_dir).items()}
    except FILE_ERRORS:
        return state
    shown = [name for name in values if name in state.metrics or name in state.latest or is_test_score(name)]
    return replace(
        state,
        accuracy=values.get("test_accuracy"),
        metrics={name: values[name] for name in shown},
        selected={name: values.get(name) for name in state.selected},
    )


def format_score(name: str, value: float) -> str:
    """Format a score with four digits, and a loss with three decimals, as papers on language models print it.

    A loss below 0.1 keeps its four digits.
    """
    if abs(value) >= 1e3:
        return format_metric(value)
    if "loss" in name.lower() and abs(value) >= 0.1:
        return f"{value:.3f}"
    return f"{value:#.4g}".removesuffix(".")


def format_run_score(state: RunStatus, name: str) -> str:
    """Format the latest value of a score. A finished run shows that of its selected model, if it has one."""
    value = state.metrics.get(name, state.selected.get(name))
    if name in state.latest and (value is None or state.kind != "done") and (value := state.latest[name]) is None:
        return "nan"
    return "" if value is None else format_score(name, value)


def judged_test_metric(state: RunStatus) -> str:
    """Return the test score that belongs to a run's validation score; empty if it is unknown.

    It is also empty for the accuracy of a configured run, which is shown in percent. A script's has its own unit.
    """
    validated = state.monitor or next(reversed(list(state.latest)), "")
    name = f"test_{validated.removeprefix('valid_')}"
    on_sets = (each for each in state.metrics if each.startswith(f"{name}_on_"))
    return next((each for each in (name, "test_accuracy", *on_sets) if state.metrics.get(each) is not None), "")
