"""The epoch that a run selects under the key `answer`, found from its record alone.

No training depends on that key, and every evaluation scores the test set too. So a record holds the results of both
answers. This module repeats the choices that `RunState.select_model` and the schedules of cuts make during a run.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from structlearn.arguments.score_names import mode_by_name

Table = Mapping[str, Sequence[Any]]
_Key = tuple[float, float]


def select_epochs(
    answer: str, config: Mapping[str, Any], tables: Mapping[str, Table], modes: Mapping[str, str]
) -> list[int]:
    """Return the selected epoch of each level that a run has begun. That of the last level is the run's result.

    Args:
        answer: `best` or `last`.
        config: the record's attribute `config`, parsed. Its own `answer` is ignored.
        tables: the record's groups, by name. The texts in `structure` are strings.
        modes: the record's attribute `metrics`, parsed.
    """
    epochs = [int(epoch) for epoch in tables["epochs"]["epoch"]]
    sizes, masks = tables.get("sizes", {}).get("size", ()), tables.get("sparsity", {}).get("epoch", ())
    has_levels = len(sizes) > 1 or len(masks) > 1
    levels: dict[int, list[int]] = {}
    for row, epoch in enumerate(epochs):
        levels.setdefault((epoch - 1) // config["epochs"] if has_levels else 0, []).append(row)
    if answer == "last":
        return [epochs[rows[-1]] for rows in levels.values()]
    keys = _sort_keys(config, tables["epochs"], modes)
    return [epochs[_best_row(rows, keys, config, tables)] for rows in levels.values()]


def _sort_keys(config: Mapping[str, Any], table: Table, modes: Mapping[str, str]) -> list[_Key]:
    """Return the merit and the negated loss of each row, as `Score.sort_key` does."""
    losses, monitor = table["valid_loss"], config.get("monitor")
    if monitor:
        score = monitor["name"].removeprefix("valid_")
        sign = 1 if (modes.get(score) or monitor.get("mode") or mode_by_name(score)) == "max" else -1
        merits = [sign * value for value in table.get(monitor["name"], [math.nan] * len(losses))]
    else:
        pairs = zip(table["valid_accuracy"], losses, strict=True)
        merits = [-loss if math.isnan(accuracy) else accuracy for accuracy, loss in pairs]
    keys = []
    for merit, loss in zip(merits, losses, strict=True):
        if math.isnan(loss):
            keys.append((-math.inf, -math.inf))
        else:
            keys.append((-math.inf if math.isnan(merit) else merit, -loss))
    return keys


def _best_row(rows: list[int], keys: list[_Key], config: Mapping[str, Any], tables: Mapping[str, Table]) -> int:
    """Return the best of a level's rows; its last one if none counts."""
    pruning, structure = config.get("pruning") or {}, tables.get("structure", {})
    phases, digests = structure.get("phase", ()), structure.get("digest", ())
    has_target = pruning.get("name") == "budget" or pruning.get("target") is not None
    first_averaged = _first_averaged_row(rows, config, tables["epochs"])
    selected, best_merit = None, -math.inf
    for row in rows:
        is_better = keys[row] > ((-math.inf, -math.inf) if selected is None else keys[selected])
        if not len(phases):
            is_best = is_better
        elif has_target:  # only models of the level's size count
            is_best = is_better and phases[row] == "fine_tuning"
        elif "patience" in pruning or pruning.get("stopping_rule"):  # the pruner chooses, and breaks no ties
            counts = phases[row] == "fine_tuning" or not pruning.get("fine_tuning", True)
            is_best = counts and keys[row][0] > best_merit
            if is_best:
                best_merit = keys[row][0]
        else:  # a custom pruner: only models since its last cut count
            is_best = is_better or (row > 0 and digests[row] != digests[row - 1])
        if not is_best and selected is not None and row >= first_averaged and math.isfinite(keys[row][1]):
            is_best = selected < first_averaged or is_better  # an SWA average beats all epochs before it
        if is_best:
            selected = row
    return rows[-1] if selected is None else selected


def _first_averaged_row(rows: list[int], config: Mapping[str, Any], table: Table) -> float:
    """Return the first of a level's rows whose model is an SWA average; infinity without SWA."""
    if not config.get("swa"):
        return math.inf
    steps_per_epoch = config.get("evaluation", {}).get("every_steps") or int(table["step"][0])
    steps = config.get("steps") or config["epochs"] * steps_per_epoch
    plain_steps = min(round(config["swa"]["start"] * steps), steps - 1)
    return int(rows[0] + plain_steps // steps_per_epoch)
