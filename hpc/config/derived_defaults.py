"""Defaults that depend on other keys of the configuration.

A file that a user wrote lacks most keys. A method may need other values for them than the usual defaults; it gets them
here, unless the file names the key. The configuration in a run's folder names every key, and means just what it says.
"""

from collections.abc import Collection, Mapping
from typing import Any, Final

from structlearn import methods
from structlearn.hpc.config.dotted_keys import replace_dotted_key
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import CustomData, Tabular, TextFiles
from structlearn.hpc.config.sections.model import Lstm
from structlearn.hpc.config.sections.optimizer import AlraoAdam, Sgd
from structlearn.methods.scala import Scaled
from structlearn.methods.unit_pruning import UnitPruning


def apply_derived_defaults(config: Config, given: Collection[str]) -> Config:
    """Return a configuration with the defaults that suit its methods.

    Args:
        config: the configuration, with the usual defaults.
        given: dotted keys that the user has given, which stay as they are.
    """
    for key, value in derived_defaults(config, given).items():
        config = replace_dotted_key(config, key, value)
    return config


def derived_defaults(config: Config, given: Collection[str]) -> dict[str, Any]:
    """Return the keys that are not given and whose usual defaults do not suit the methods, with values that do."""
    found: dict[str, Any] = {}
    if isinstance(config.pruning, Scaled) and not {"optimizer.lr", "optimizer.lr_max"} & set(given):
        found |= SCALED_LAYER_LRS[config.optimizer.name]
    elif isinstance(config.optimizer, Sgd):
        found |= _derived_sgd_lr(config)
    if isinstance(config.optimizer, AlraoAdam) and _has_variational(config) and "optimizer.lr_min" not in given:
        found["optimizer.lr_max"] = VARIATIONAL_LR_MAX
    if isinstance(config.pruning, UnitPruning) and config.pruning.fine_tuning and "pruning.patience" not in given:
        last = max(PRUNING_PERCENT * config.epochs // 100, config.pruning.every_epochs)
        if 1 < last < config.epochs:
            found[UNTIL_EPOCH_KEY] = last
    if may_be_regression(config):
        found[STANDARDIZE_KEY] = config.loss is None or config.loss.name in SCALE_FREE_LOSSES
    if isinstance(config.data, TextFiles) and isinstance(config.model, Lstm):
        found["data.carry"] = True
    return {key: value for key, value in found.items() if key not in given}


def may_be_regression(config: Config) -> bool:
    """Return whether a run is a regression, or may turn out to be one when its data are read."""
    return isinstance(config.data, Tabular | CustomData) and config.data.task in {"regression", "auto"}


STANDARDIZE_KEY: Final = "data.standardize_targets"
SCALE_FREE_LOSSES: Final = frozenset(
    {"torch.nn:MSELoss", "torch.nn:L1Loss", "torch.nn.functional:mse_loss", "torch.nn.functional:l1_loss"}
)
"""Losses that mean the same for standardized targets. Any other may need them as given: as labels, counts or shares."""
UNTIL_EPOCH_KEY: Final = "pruning.until_epoch"
PRUNING_PERCENT: Final = 70
"""Share of the epochs after which pruning ends. The published patience is longer than most runs, which would end with
the penalty still on."""

SCALED_LAYER_LRS: Final[Mapping[str, Mapping[str, float]]] = {
    "sgd": {"optimizer.lr": 1.0, "optimizer.momentum": 0.0},  # Wolinski 2020, section 3.2
    "adam": {"optimizer.lr": 0.01},
    "adagrad": {"optimizer.lr": 0.1},
    "rmsprop": {"optimizer.lr": 0.01},
    "alrao": {"optimizer.lr_min": 0.01},  # not a higher lr_max: BatchNorms are not scaled, and at 100 some runs fail
    "alrao-adam": {},
}
"""Learning rates for layers behind a scaling, whose weights are larger than those of plain layers, by optimiser."""


HIGH_GAIN_ACTIVATIONS: Final = frozenset({"maxmin", "identity", "selu"})
"""Activations that leave about twice as much of the squares as ReLU does."""
REDUCED_LR: Final = {"activation": 0.005, "dropout": 0.01}
"""Learning rates of SGD where layers have larger inputs than usual: by the activation, or by dropout's scaling."""
SIGMOID_LR: Final = 0.1
"""Learning rate of SGD with sigmoids, whose slope is a quarter of ReLU's at most. Beside a penalty it does harm."""
VARIATIONAL_LR_MAX: Final = 0.01
"""Highest rate of Alrao-Adam with variational weights. With the usual one, runs end near chance."""


def _has_variational(config: Config) -> bool:
    return any(isinstance(each, methods.variational) for each in config.regularizers)


def _derived_sgd_lr(config: Config) -> dict[str, float]:
    """Return another rate where with the usual one some runs go astray, or all learn slowly."""
    activation = getattr(config.model, "activation", "")
    if activation == "sigmoid" and not (config.penalties or _has_variational(config) or config.pruning.name != "none"):
        return {"optimizer.lr": SIGMOID_LR}
    if activation in HIGH_GAIN_ACTIVATIONS:
        return {"optimizer.lr": REDUCED_LR["activation"]}
    dropped = any(isinstance(each, methods.dropout | methods.dropconnect) for each in config.regularizers)
    return {"optimizer.lr": REDUCED_LR["dropout"]} if dropped else {}
