"""The table /marks for records and checkpoints from before version 0.5.0, inferred from the configuration."""

import math
from collections.abc import Mapping
from typing import Any

from structlearn.arguments.selected_epoch import Table


def read_marks(config: Mapping[str, Any], tables: Mapping[str, Table]) -> Table:
    """Return the marks of a configured run, given its configuration and its record's groups by name."""
    epochs = [int(epoch) for epoch in tables["epochs"]["epoch"]]
    if "marks" in tables and len(tables["marks"]["epoch"]) == len(epochs):
        return tables["marks"]
    sizes, masks = tables.get("sizes", {}).get("size", ()), tables.get("sparsity", {}).get("epoch", ())
    has_levels = len(sizes) > 1 or len(set(masks)) > 1
    structure = tables.get("structure", {})
    phases, digests = structure.get("phase", ()), structure.get("digest", ())
    pruning = (config.get("pruning") or {}) if len(phases) else {}
    has_target = pruning.get("name") == "budget" or pruning.get("target") is not None
    has_stopping_rule = not has_target and ("patience" in pruning or bool(pruning.get("stopping_rule")))
    needs_fine_tuning = has_target or (has_stopping_rule and pruning.get("fine_tuning", True))
    plain_epochs = _plain_epochs(config, tables["epochs"])
    level_epochs = _level_epochs(config, tables["epochs"]) if has_levels else 0

    marks: dict[str, list[int]] = {"epoch": epochs, "level": [], "tier": [], "loss_counts": []}
    tier, has_average = 0, False
    for row, epoch in enumerate(epochs):
        level, within = divmod(epoch - 1, level_epochs) if has_levels else (0, epoch - 1)
        if within == 0:
            tier, has_average = 0, False
        is_averaged = within >= plain_epochs
        begins_average = is_averaged and not has_average and math.isfinite(tables["epochs"]["valid_loss"][row])
        has_average = has_average or begins_average
        has_cut = 0 < row < len(digests) and digests[row] != digests[row - 1]
        # A job that was killed has left /structure a row short.
        if not needs_fine_tuning or phases[min(row, len(phases) - 1)] in {"fine_tuning", b"fine_tuning"}:
            tier = max(tier, 1)
            if begins_average or (has_cut and not has_target and not has_stopping_rule):
                tier += 1
        marks["level"].append(level)
        marks["tier"].append(tier)
        marks["loss_counts"].append(int(is_averaged or not has_stopping_rule))
    return marks


def _level_epochs(config: Mapping[str, Any], table: Table) -> int:
    """Return the number of epochs in each level. A run whose length is given in `steps` ignores the key `epochs`."""
    return int(math.ceil(config["steps"] / _epoch_steps(config, table)) if config.get("steps") else config["epochs"])


def _epoch_steps(config: Mapping[str, Any], table: Table) -> int:
    return int(config.get("evaluation", {}).get("every_steps") or table["step"][0])


def _plain_epochs(config: Mapping[str, Any], table: Table) -> float:
    """Return the number of a level's epochs before its model is an SWA average; infinity without SWA."""
    if not config.get("swa") or not len(table["step"]):
        return math.inf
    steps_per_epoch = _epoch_steps(config, table)
    steps = config.get("steps") or config["epochs"] * steps_per_epoch
    return int(min(round(config["swa"]["start"] * steps), steps - 1) // steps_per_epoch)
