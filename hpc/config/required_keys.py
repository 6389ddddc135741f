"""Keys that a user must give, because no default would suit. A set of defaults says which (``default_sets.py``)."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from structlearn.hpc.config.checks.partition_checks import has_uncorrected_skew
from structlearn.hpc.config.default_optimizer import keys_that_choose_sgd
from structlearn.hpc.config.default_sets import has_earlier_default, required_keys
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.optimizer import Auto
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.options import RULE_ADVICE
from structlearn.methods.unit_pruning import NO_SIZE, PlainPenaltyPruning


def missing_key_problems(config: Config, values: Mapping[str, Any], tuned: Iterable[str] = ()) -> Iterator[str]:
    """Yield a problem for each required key that is left out, and for a key that only earlier sets may give.

    Args:
        config: the run.
        values: the user's values, which resolve to `config`.
        tuned: the dotted keys that a search will give it.
    """
    given = [key.lower().replace("-", "_") for key in (*flatten_keys(values), *tuned)]
    missing = required_keys(config.defaults_version).difference(given)
    options = keys_that_choose_sgd(given)
    if "optimizer.name" in missing and options and config.optimizer.is_sgd:
        yield (
            f"optimizer.name: it is missing, but what {options[0]} means depends on the optimizer; give sgd, adamw or "
            f"another name"
        )
    is_ablation = "exchange.correction" in given and getattr(config.exchange, "compress", "none") != "none"
    if "optimizer.name" in missing and has_uncorrected_skew(config) and not (config.optimizer.is_sgd or is_ablation):
        yield (
            "optimizer.name: it is missing, but the default can fail on the skewed shares of data.partition, because "
            "this exchange does not correct the gradients; give sgd, which suits any exchange, or another name, or "
            "take local_sgd, gossip or async_mean with their defaults"
        )
    optimizer, may_be_old = config.optimizer, has_earlier_default("optimizer.rule", config.defaults_version)
    if isinstance(optimizer, Auto) and optimizer.rule != Auto().rule and not may_be_old:
        yield f"optimizer.rule: got {optimizer.rule}; {RULE_ADVICE}"
    pruning = config.pruning
    if "pruning.strength" in missing and isinstance(pruning, PlainPenaltyPruning) and pruning.target is None:
        yield f"pruning.target: {NO_SIZE}, such as {{parameters: 0.1}}, or a pruning.strength"


def check_required_keys(config: Config, values: Mapping[str, Any]) -> None:
    """Raise ConfigError if the user's `values`, which resolve to `config`, leave out a required key."""
    if problems := list(missing_key_problems(config, values)):
        raise ConfigError(problems)
