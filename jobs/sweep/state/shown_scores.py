"""How the terminal writes a run's scores, in ``status`` and under ``--cluster debug``."""

from structlearn.hpc.runtime.console import format_metric
from structlearn.jobs.sweep.state.run_states import RunStatus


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
    """Return the test score that belongs to a run's validation score; empty if that is the accuracy, or unknown."""
    validated = state.monitor or next(reversed(list(state.latest)), "")
    name = f"test_{validated.removeprefix('valid_')}"
    return name if state.metrics.get(name) is not None else ""
