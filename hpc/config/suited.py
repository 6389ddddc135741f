"""Defaults that depend on other keys of the configuration.

A file that a user wrote lacks most keys. A method may need other values for them than the usual defaults; it gets them
here, unless the file names the key. The configuration in a run's folder names every key, and means just what it says.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, Final

from structlearn import methods
from structlearn.hpc.config.data import CustomData, Tabular, TextFiles
from structlearn.hpc.config.model import Lstm
from structlearn.hpc.config.root import Config
from structlearn.hpc.config.training import AlraoAdam, Sgd
from structlearn.methods.pruning import UnitPruning
from structlearn.methods.scala import Scaled


def suited(config: Config, given: Collection[str]) -> Config:
    """Return a configuration with the defaults that suit its methods.

    Args:
        config: the configuration, with the usual defaults.
        given: dotted keys that the user has given, which stay as they are.
    """
    for key, value in suiting(config, given).items():
        config = with_value(config, key, value)
    return config


def suiting(config: Config, given: Collection[str]) -> dict[str, Any]:
    """Return the keys that are not given and whose usual defaults do not suit the methods, with values that do."""
    found: dict[str, Any] = {}
    if isinstance(config.pruning, Scaled) and not {"optimizer.lr", "optimizer.lr_max"} & set(given):
        found |= SCALED[config.optimizer.name]
    elif isinstance(config.optimizer, Sgd):
        found |= _sgd_rate(config)
    if isinstance(config.optimizer, AlraoAdam) and _variational(config) and "optimizer.lr_min" not in given:
        found["optimizer.lr_max"] = VARIATIONAL
    if isinstance(config.pruning, UnitPruning) and config.pruning.fine_tuning and "pruning.patience" not in given:
        last = max(PRUNING_PERCENT * config.epochs // 100, config.pruning.every_epochs)
        if 1 < last < config.epochs:
            found[UNTIL] = last
    if may_be_regression(config):
        found[STANDARDIZE] = config.loss is None or config.loss.name in SCALE_FREE_LOSSES
    if isinstance(config.data, TextFiles) and isinstance(config.model, Lstm):
        found["data.carry"] = True
    return {key: value for key, value in found.items() if key not in given}


def may_be_regression(config: Config) -> bool:
    """Return whether a run is a regression, or may turn out to be one when its data are read."""
    return isinstance(config.data, Tabular | CustomData) and config.data.task in {"regression", "auto"}


STANDARDIZE: Final = "data.standardize_targets"
SCALE_FREE_LOSSES: Final = frozenset(
    {"torch.nn:MSELoss", "torch.nn:L1Loss", "torch.nn.functional:mse_loss", "torch.nn.functional:l1_loss"}
)
"""Losses that mean the same for standardized targets. Any other may need them as given: as labels, counts or shares."""
UNTIL: Final = "pruning.until_epoch"
PRUNING_PERCENT: Final = 70
"""Share of the epochs after which pruning ends. The published patience is longer than most runs, which would end with
the penalty still on."""

SCALED: Final[Mapping[str, Mapping[str, float]]] = {
    "sgd": {"optimizer.lr": 1.0, "optimizer.momentum": 0.0},  # Wolinski 2020, section 3.2
    "adam": {"optimizer.lr": 0.01},
    "adagrad": {"optimizer.lr": 0.1},
    "rmsprop": {"optimizer.lr": 0.01},
    "alrao": {"optimizer.lr_min": 0.01},  # not a higher lr_max: BatchNorms are not scaled, and at 100 some runs fail
    "alrao-adam": {},
}
"""Learning rates for layers behind a scaling, whose weights are larger than those of plain layers, by optimiser."""


LARGE: Final = frozenset({"maxmin", "identity", "selu"})
"""Activations that leave about twice as much of the squares as ReLU does."""
CAREFUL: Final = {"activation": 0.005, "dropout": 0.01}
"""Learning rates of SGD where layers have larger inputs than usual: by the activation, or by dropout's scaling."""
SIGMOID: Final = 0.1
"""Learning rate of SGD with sigmoids, whose slope is a quarter of ReLU's at most. Beside a penalty it does harm."""
VARIATIONAL: Final = 0.01
"""Highest rate of Alrao-Adam with variational weights. With the usual one, runs end near chance."""


def _variational(config: Config) -> bool:
    return any(isinstance(each, methods.variational) for each in config.regularizers)


def _sgd_rate(config: Config) -> dict[str, float]:
    """Return another rate where with the usual one some runs go astray, or all learn slowly."""
    activation = getattr(config.model, "activation", "")
    if activation == "sigmoid" and not (config.penalties or _variational(config) or config.pruning.name != "none"):
        return {"optimizer.lr": SIGMOID}
    if activation in LARGE:
        return {"optimizer.lr": CAREFUL["activation"]}
    dropped = any(isinstance(each, methods.dropout | methods.dropconnect) for each in config.regularizers)
    return {"optimizer.lr": CAREFUL["dropout"]} if dropped else {}


def with_value(section: Any, key: str, value: Any) -> Any:
    """Return a copy of a section of the configuration with another value for a dotted key."""
    name, _, rest = key.partition(".")
    return replace(section, **{name: with_value(getattr(section, name), rest, value) if rest else value})
