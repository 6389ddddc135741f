"""Notice a variant that trains for all its epochs, where these are only a limit for the other variants.

A pruner's stopping rule stands in the section `pruning`, so a variant that names another pruner loses it.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.pruning import CustomPruning, has_phases
from structlearn.methods.unit_pruning import prunes_by_epochs

_PLATEAUS: Final = 4
"""The plateaus that end a run: one in pruning, and three in fine-tuning."""


def stopping_rule_warnings(runs: Sequence[tuple[str, Config]]) -> Iterator[str]:
    """Yield a warning for each run without the others' rule. `runs` has the variant and configuration of each."""
    rules: dict[int, tuple[str, int]] = {}
    for name, config in runs:
        pruning = config.pruning
        if prunes_by_epochs(pruning) and pruning.until_epoch is None and _PLATEAUS * pruning.patience < config.epochs:
            rules.setdefault(config.epochs, (name, pruning.patience))
    for name, config in runs:
        if config.epochs not in rules or config.early_stopping or has_phases(config.pruning):
            continue
        other, patience = rules[config.epochs]
        advice = "give it early_stopping, or its own epochs"
        if isinstance(config.pruning, CustomPruning):
            advice = f"for the same rule, add stopping_rule: {{patience: {patience}}} to its pruning"
        if other != name:
            yield (
                f"warning: {name} has no stopping rule, and trains for all {config.epochs:,} epochs, while "
                f"pruning.patience lowers the rate of {other} and ends it; {advice}"
            )
