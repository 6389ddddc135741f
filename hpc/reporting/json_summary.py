"""Summary at the end of a run, as a JSON object.

## Summary

`structlearn train --json` prints this object as the last line of standard output; everything else goes to standard
error. `structlearn.train` returns it. Counts and scores are those of the selected model, and null if unknown.
Its [stored scores](#stored-scores) on the whole splits replace those of the record.

| key | meaning |
|---|---|
| `run_dir`, `state`, `ended_by`, `world_size` | the folder; the others as in the record |
| `epochs`, `steps`, `seconds` | how long the run has trained |
| `parameters`, `flops` | as in `/epochs` |
| `valid_loss`, `valid_accuracy`, `test_loss`, `test_accuracy` | the scores |
| `exchange` | sums over the ranks of `sent`, `received`, `skipped`, `bytes_sent` and `mass` |

These are present only if they apply:

| key | when |
|---|---|
| `failed` | the run has failed to learn: `diverged` or `chance` |
| `tokens`, `tokens_per_second` | for sequences: the training tokens of all ranks, and these over `train_seconds` |
| `answer_epoch` | the selected model is not that of the last epoch |
| `monitor`, `valid_NAME`, `test_NAME` | with a monitor or metrics, such as the `rmse` and `r2` of a regression |
| `valid_top5_accuracy`, `test_top5_accuracy` | with more than 20 classes |
| `named_sets`, `test_NAME_on_SET` | with named test sets: their names, and each one's scores once the run is done |
| `rank_accuracies` | the last model of each rank was tested, too |
| `rank_steps` | the exchange is asynchronous, so that each rank takes its own number of steps |
| `phase` | with structured pruning: `pruning` or `fine_tuning`, in the last epoch |
| `weights`, `weights_kept` | in a sparse run: weights of the pruned layers at first, and at the last level |
| `sizes` | with several `pruning.sizes`; the other keys describe the last one |
| `chosen`, `label`, `reason`, `measured` | inside `exchange`, if `auto` has chosen; `chosen` is the section |

`sizes` has an object for each size with a model: `size` (as `--size` takes it), `parameters`, `flops`, the scores and
metrics, and `answer_epoch`.
"""

import math
import time
from collections.abc import Mapping
from typing import Any, Final

from structlearn.hpc.config.halving_rung import ENDED_BY_RUNG
from structlearn.hpc.config.sections.metrics import metric_scores
from structlearn.hpc.config.sections.pruning import budget_sizes
from structlearn.hpc.data.dataset import SET_PREFIX
from structlearn.hpc.files.record import Record
from structlearn.hpc.reporting.learning_failure import detect_learning_failure
from structlearn.hpc.reporting.live_scores import finite_or_none, live_scores
from structlearn.hpc.state.components import Components
from structlearn.hpc.state.run_state import RunState
from structlearn.hpc.task.task import Task

_CHOICE_KEYS: Final = ("label", "reason", "measured")
_SCORE_KEYS: Final = ("test_accuracy", "test_loss", "valid_accuracy", "valid_loss")
TOP5_KEYS: Final = ("valid_top5_accuracy", "test_top5_accuracy")

_MIN_CLASSES_FOR_TOP5: Final = 20
"""Number of classes up to which top-5 accuracy is uninformative: five random guesses are often right."""


def shows_top5(task: Task) -> bool:
    """Return whether the top-5 accuracy is informative for a run, and is therefore shown."""
    return task.has_top5 and task.outputs > _MIN_CLASSES_FOR_TOP5


def summarize_run(components: Components, state: RunState, final_state: str) -> dict[str, Any]:
    """Return the JSON object of ``--json``; rank 0 also writes it to the run's status."""
    progress, selected, sparse = state.progress, state.record.selected_row(), state.record.sparsity
    rows, single = state.record["exchange"].columns, state.record["ranks"].columns["test_accuracy"]
    rank_steps = [int(steps) for steps in rows["steps"] if math.isfinite(steps)]
    custom_loss, monitor = components.config.loss is not None, state.record.monitor
    failed = (
        detect_learning_failure(components.data, selected, progress.ended_by, custom_loss=custom_loss, monitor=monitor)
        if final_state == "done"
        else ""
    )
    ended_by = progress.ended_by if final_state == "done" else ""
    is_paused = components.at_rung(progress.epoch) and not progress.ended_by
    size = selected or state.size_counter.size(components.training.version)
    summary = {
        "run_dir": components.config.run_dir,
        "state": final_state,
        "ended_by": ended_by or (ENDED_BY_RUNG if is_paused else "signal"),
        **({"failed": failed} if failed else {}),
        "epochs": progress.epoch,
        **({"phase": phase} if (phase := state.record.structure.phase) else {}),
        "steps": progress.step,
        **_summarize_tokens(state),
        "parameters": size["parameters"],
        "flops": _count_or_none(size["flops"]),
        **({"weights": sum(sparse.weights.values()), "weights_kept": sparse.kept} if len(sparse) else {}),
        **_scores(components, selected),
        **({"named_sets": [name.removeprefix(SET_PREFIX) for name in sets]} if (sets := components.test_sets) else {}),
        **({"answer_epoch": epoch} if (epoch := selected.get("epoch", 0)) < progress.epoch else {}),
        **({"sizes": _summarize_sizes(components, state.record)} if len(state.record["sizes"]) else {}),
        **({"rank_accuracies": [finite_or_none(accuracy) for accuracy in single]} if single else {}),
        **({"rank_steps": rank_steps} if rank_steps else {}),
        "seconds": round(progress.seconds, 3),
        "world_size": len(rows["rank"]),
        "exchange": {key: sum(rows[key]) for key in ("sent", "received", "skipped", "bytes_sent", "mass")},
    }
    if choice := state.record.exchange_choice:
        summary["exchange"] |= {"chosen": choice["exchange"], **{key: choice[key] for key in _CHOICE_KEYS}}
    if components.comm.rank == 0:
        elsewhere = {"state", "run_dir", "epochs", "steps"}
        about = {key: value for key, value in summary.items() if key not in elsewhere}
        components.heartbeat.write_status(
            final_state,
            heartbeat=time.time(),
            epoch=progress.epoch,
            epochs=state.length.total_epochs,
            step=progress.step,
            **about,
            **summarize_length(components, state),
            **summarize_learning(components, state.record),
        )
    return summary


def summarize_length(components: Components, state: RunState) -> dict[str, int]:
    """Return the status entry of a run whose length is given in steps or tokens."""
    return {"total_steps": state.length.total_steps} if components.config.steps else {}


def _summarize_tokens(state: RunState) -> dict[str, float]:
    """Return the tokens that a run has trained on, and their rate; nothing if they are not counted."""
    costs = state.costs.state_dict()
    if not (costs["tokens"] > 0 and costs["train_seconds"] > 0):  # also for nan
        return {}
    return {"tokens": int(costs["tokens"]), "tokens_per_second": round(costs["tokens"] / costs["train_seconds"], 1)}


def _scores(components: Components, row: Mapping[str, float]) -> dict[str, Any]:
    """Return the scores and metrics in a row of /epochs."""
    keys = (*_SCORE_KEYS, *(TOP5_KEYS if shows_top5(components.task) else ()))
    return {key: finite_or_none(row.get(key)) for key in keys} | summarize_metrics(components, row)


def _summarize_sizes(components: Components, record: Record) -> list[dict[str, Any]]:
    """Return the counts and scores of each size that has a model."""
    pairs = zip(budget_sizes(components.config.pruning), record["sizes"].columns["answer_epoch"], strict=False)
    rows = [(size, record.epoch_row(epoch)) for size, epoch in pairs if epoch]
    return [
        {
            "size": size.as_option,
            "parameters": row["parameters"],
            "flops": _count_or_none(row["flops"]),
            **{key: value for key, value in _scores(components, row).items() if key != "monitor"},
            "answer_epoch": row["epoch"],
        }
        for size, row in rows
    ]


def summarize_metrics(components: Components, row: Mapping[str, float]) -> dict[str, Any]:
    """Return the run's metrics in a row of /epochs, with the name and value of its monitor; None for missing ones."""
    keys = [f"{part}_{name}" for name in components.metrics.modes for part in ("valid", "test")]
    monitor = components.config.monitor
    keys += [*metric_scores(row), *([monitor.name] if monitor else [])]
    return ({"monitor": monitor.name} if monitor else {}) | {key: finite_or_none(row.get(key)) for key in keys}


def summarize_learning(components: Components, record: Record, step_loss: float = math.nan) -> dict[str, Any]:
    """Return the latest scores and their curves, for the status. `step_loss` is from the unfinished epoch, if known."""
    columns, monitor = record["epochs"].columns, components.config.monitor
    series = {"train_loss": columns["train_loss"] + ([] if math.isnan(step_loss) else [step_loss])}
    error = "valid_rmse" if "valid_rmse" in columns else "valid_loss"
    for name in [monitor.name] if monitor else ["valid_accuracy", error]:
        series.setdefault(name, [value for value in columns.get(name, ()) if not math.isnan(value)])  # if evaluated
    return live_scores(series, monitor.name if monitor else "")


def _count_or_none(value: float) -> int | None:
    return None if math.isnan(value) else int(value)
