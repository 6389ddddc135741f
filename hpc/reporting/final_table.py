"""The final output of a run: a table, and with ``--json`` its summary. It does not import torch."""

import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TextIO, cast

from structlearn.arguments.exchange_labels import respell_exchanges
from structlearn.hpc.config.default_optimizer import keys_that_replace_auto
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.metrics import metric_scores
from structlearn.hpc.reporting.learning_failure import learning_failure_advice
from structlearn.hpc.reporting.progress_display import format_duration
from structlearn.hpc.run_folder import RECORD_FILE, is_in_sweep_job
from structlearn.hpc.runtime.console import (
    SafeOutput,
    format_count,
    format_loss,
    format_metric,
    message_stream,
    print_line,
)

if TYPE_CHECKING:
    from rich.table import Table

_END_REASONS: Final = {
    "early_stopping": ", {score} stopped improving",
    "diverged": ", the training loss was not finite any more",
    "pruned": ", pruned",
    "callback": ", ended by a callback",
    "rung": " at a rung; it resumes if it is among the best there",
    "signal": " by a signal; run the same command again to resume",
}
_FAILED: Final = {"chance": ", but no better than chance"}
_PHASES: Final = {"pruning": "pruning", "fine_tuning": "fine-tuning"}
_PHASES_WHEN_DONE: Final = {"pruning": "pruning until the end"}
_MAX_LISTED_RANKS: Final = 8
_PERCENT_KEYS: Final = ("test_accuracy", "test_top5_accuracy")
_HIDDEN_SCORES: Final = ("test_top5_accuracy", "test_task_loss")
"""The stored scores that a summary has only where they say something."""


def print_final_report(summary: dict[str, Any], config: Config, *, progress: str, as_json: bool) -> None:
    """Print a run's results for people, unless `progress` is "none", and with `as_json` for programs."""
    if progress != "none":
        print_final_tables(summary, config, message_stream(as_json))
    if as_json:
        print_line(json.dumps(summary), sys.stdout)


def print_final_tables(summary: dict[str, Any], config: Config, out: TextIO | None) -> None:
    """Print a run's results, and advice if it has not learned anything."""
    if out is not None:
        from rich.console import Console  # not before the first step

        width = None if out.isatty() else 120
        console = Console(
            force_jupyter=False,
            file=cast("TextIO", SafeOutput(out)),
            width=width,
            highlight=False,
            markup=False,
            emoji=False,
        )
        by_steps, custom_loss = config.length_key != "epochs", bool(config.loss or config.task)
        console.print(build_final_table(summary, by_steps=by_steps, custom_loss=custom_loss))
        if summary.get("sizes"):
            console.print(build_sizes_table(summary, by_steps=by_steps, custom_loss=custom_loss))
        against_auto = keys_that_replace_auto(config)
        if text := learning_failure_advice(
            summary.get("failed", ""), summary["epochs"], config.optimizer, against_auto, config.length_key
        ):
            console.print(text)


def build_final_table(summary: dict[str, Any], *, by_steps: bool = False, custom_loss: bool = False) -> "Table":
    """Return the table that is printed at the end of a run. With `by_steps`, its epochs are only evaluations.

    The RMSE of a regression replaces its loss, unless that is a `custom_loss`.
    """
    from rich import box
    from rich.table import Table

    run_dir = Path(summary["run_dir"])
    reason, failed = _END_REASONS.get(summary["ended_by"], ""), _FAILED.get(summary.get("failed", ""), "")
    if summary["ended_by"] == "signal" and is_in_sweep_job(run_dir):
        reason = " by a signal; a requeued job resumes it by itself, or else structlearn retry does"
    monitor = summary.get("monitor", "")
    reason = reason.format(score=monitor or "the validation loss")
    metrics = ({monitor: summary[monitor]} if monitor.endswith("_loss") else {}) | metric_scores(summary)
    valid_loss = metrics.pop("valid_loss", None)
    length, selected = format_count(summary["steps"], "step"), summary.get("answer_epoch")
    if by_steps:
        position = f"evaluation {selected} of {summary['epochs']}"
    else:
        length = f"{format_count(summary['epochs'], 'epoch')} ({length})"
        position = f"epoch {selected}"
    phases = _PHASES_WHEN_DONE if summary["state"] == "done" else _PHASES
    shows_loss = summary["test_loss"] is not None and (custom_loss or summary.get("test_rmse") is None)
    chosen = summary.get("exchange", {}).get("label")
    rows = {
        "state": f"{summary['state']}{reason}{failed}",
        "trained": f"{length} in {format_duration(max(1, summary['seconds']))}",
        "tokens": _format_tokens(summary) if "tokens" in summary else None,
        "phase": phases.get(summary.get("phase", "")),
        "selected": f"the network of {position}" if selected else None,
        "ranks": f"{summary['world_size']}",
        "steps by rank": _format_rank_steps(summary.get("rank_steps", [])),
        "chosen exchange": respell_exchanges(chosen) if chosen else None,
        "parameters": f"{summary['parameters']:,}",
        "FLOPs for one sample": _format_integer(summary.get("flops")),
        "weights kept": f"{summary['weights_kept']:,} of {summary['weights']:,}" if "weights" in summary else None,
        "valid loss": None if valid_loss is None else format_loss(valid_loss),
        "valid accuracy": _format_percent(summary["valid_accuracy"]),
        "valid accuracy, top 5": _format_percent(summary.get("valid_top5_accuracy")),
        "test accuracy": _format_percent(summary["test_accuracy"]),
        "test accuracy, top 5": _format_percent(summary.get("test_top5_accuracy")),
        "test accuracy by rank": _format_rank_accuracies(summary.get("rank_accuracies", [])),
        "test loss": format_loss(summary["test_loss"]) if shows_loss else None,
        **dict(_metric_rows(metrics, summary, custom_loss=custom_loss)),
        "record": str(run_dir / RECORD_FILE),
    }
    table = Table(box=box.SIMPLE, show_header=False, pad_edge=False)
    for name, value in rows.items():
        if value is not None:
            table.add_row(name, value)
    return table


def _metric_rows(
    metrics: dict[str, Any], summary: dict[str, Any], *, custom_loss: bool
) -> Iterator[tuple[str, str | None]]:
    """Yield the name and the text of each metric. A named test set shows the scores that a test split would."""
    for key, value in metrics.items():
        name = next((each for each in summary.get("named_sets", ()) if key.endswith(f"_on_{each}")), "")
        own = key.removesuffix(f"_on_{name}") if name else key
        is_replaced = own == "test_loss" and not custom_loss and metrics.get(f"test_rmse_on_{name}") is not None
        if value is None or (name and (is_replaced or (own in _HIDDEN_SCORES and own not in summary))):
            continue
        text = _format_percent(value) if own in _PERCENT_KEYS else format_metric(value)
        yield own.replace("_", " ", 1) + f" on {name}" * bool(name), text


def build_sizes_table(summary: dict[str, Any], *, by_steps: bool = False, custom_loss: bool = False) -> "Table":
    """Return the table of the models of a run with several sizes, without empty columns."""
    from rich import box
    from rich.table import Table

    forms: dict[str, tuple[str, Callable[[Any], str | None]]] = {
        "size": ("size", str),
        "flops": ("FLOPs", _format_integer),
        "parameters": ("parameters", _format_integer),
        "answer_epoch": ("evaluation" if by_steps else "epoch", str),
        "valid_accuracy": ("valid accuracy", _format_percent),
        "test_accuracy": ("test accuracy", _format_percent),
        "test_loss": ("test loss", format_loss),
        "test_rmse": ("test rmse", format_metric),
        "test_r2": ("test r2", format_metric),
    }
    if not custom_loss and any(row.get("test_rmse") is not None for row in summary["sizes"]):
        forms["test_loss"] = ("test mse", format_loss)
    for name in summary.get("named_sets", ()):  # one score each, or the table would be too wide
        keys = (
            f"{key}_on_{name}" for key in ("test_accuracy", "test_loss" if custom_loss else "test_rmse", "test_loss")
        )
        if key := next((key for key in keys if summary.get(key) is not None), ""):
            heading, write = forms[key.removesuffix(f"_on_{name}")]
            forms[key] = (f"{heading} on {name}", write)
    if monitor := summary.get("monitor"):
        forms.setdefault(monitor, (monitor.replace("_", " ", 1), format_metric))
    shown = {key: form for key, form in forms.items() if any(row.get(key) is not None for row in summary["sizes"])}
    table = Table(box=box.SIMPLE, pad_edge=False)
    for heading, _ in shown.values():
        table.add_column(heading, justify="right")
    for row in summary["sizes"]:
        table.add_row(*(None if row.get(key) is None else write(row[key]) for key, (_, write) in shown.items()))
    return table


def _format_tokens(summary: dict[str, Any]) -> str:
    return f"{summary['tokens']:,} at {summary['tokens_per_second']:,.0f} tokens/s, without evaluations"


def _format_integer(count: int | None) -> str | None:
    return None if count is None else f"{count:,}"


def _format_rank_steps(steps: list[int]) -> str | None:
    if len(steps) > _MAX_LISTED_RANKS:
        return f"{min(steps):,} (rank {steps.index(min(steps))}) to {max(steps):,}"
    return " / ".join(f"{count:,}" for count in steps) if len(steps) > 1 else None


def _format_rank_accuracies(accuracies: list[float | None]) -> str | None:
    """Format the range and the mean of the accuracies of the ranks' own final models."""
    known = [accuracy for accuracy in accuracies if accuracy is not None]
    if not known:
        return None
    least, most, mean = (_format_percent(each) for each in (min(known), max(known), sum(known) / len(known)))
    spread = f"{least} each" if least == most else f"{least} to {most}, mean {mean}"
    return f"{spread} (own last weights)"


def _format_percent(fraction: float | None) -> str | None:
    return None if fraction is None else f"{100 * fraction:.2f} %"
