"""Warnings about an optimizer that the user may not have meant."""

from collections.abc import Iterator, Mapping
from typing import Any

from structlearn.hpc.config.default_optimizer import keys_that_choose_sgd
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.user_input import normalize_input


def implied_sgd_warnings(config: Config, values: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning if the user's `values`, which resolve to `config`, choose SGD without naming it."""
    if not config.optimizer.is_sgd:
        return
    keys = keys_that_choose_sgd(flatten_keys(normalize_input(values)))
    if keys and "optimizer.name" not in keys:
        yield (
            f"{keys[0]}: giving it without a name also changes the optimizer from auto to sgd; write "
            f"optimizer.name: sgd to confirm, or name another, such as adamw"
        )
