"""Rules that derive defaults from other keys of the configuration.

A user's file omits most keys. A method may need other values for them than the fields' defaults, and gets them here
unless the file gives the key. A rule applies from the set in ``default_sets.py`` on that names it. A frozen
configuration gives every key, so no rule applies to it.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from structlearn import methods
from structlearn.arguments import method_defaults as defaults
from structlearn.hpc.config.default_sets import active_rules
from structlearn.hpc.config.dotted_keys import replace_dotted_key
from structlearn.hpc.config.pretrained_stem import STEM_KEY, stem_for_weights
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import CustomData, Tabular, TextFiles
from structlearn.hpc.config.sections.model import CustomModel, Lstm, effective_norm
from structlearn.methods.scala import Scaled
from structlearn.methods.unit_pruning import prunes_by_epochs

STANDARDIZE_KEY: Final = "data.standardize_targets"
UNTIL_EPOCH_KEY: Final = "pruning.until_epoch"

SCALED_LAYER_LRS: Final[Mapping[str, Mapping[str, float]]] = {
    "sgd": {"optimizer.lr": defaults.SCALED_SGD_LR, "optimizer.momentum": defaults.SCALED_SGD_MOMENTUM},
    "adam": {"optimizer.lr": 0.01},
    "adagrad": {"optimizer.lr": 0.1},
    "rmsprop": {"optimizer.lr": 0.01},
    "alrao": {"optimizer.lr_min": 0.01},  # not a higher lr_max: BatchNorms are not scaled, and at 100 some runs fail
    "alrao-adam": {},
}
"""Learning rates, by optimizer, for scaled layers, whose weights are larger than those of plain layers."""
SCALED_INIT_STD: Final = 0.1
"""Initial size of scaled weights before a BatchNorm. With the published 1 they hardly move
(``experiments/scala_start``)."""
HIGH_GAIN_ACTIVATIONS: Final = frozenset({"maxmin", "identity", "selu"})
"""Activations that pass on about twice the second moment that ReLU does."""
REDUCED_LR: Final = {"activation": 0.005, "dropout": 0.01}
"""SGD's learning rates where layers have larger inputs than usual, because of the activation or dropout's scaling."""
SIGMOID_LR: Final = 0.1
"""SGD's learning rate with sigmoids, whose slope is at most a quarter of ReLU's. It does harm beside a penalty."""
VARIATIONAL_LR_MAX: Final = 0.01
"""Alrao-Adam's highest learning rate with variational weights. With the usual one, runs end near chance."""
PRUNING_PERCENT: Final = 70
"""Percentage of the epochs after which pruning ends. The published patience is longer than most runs, which would
otherwise end with the penalty still on."""
SCALE_FREE_LOSSES: Final = frozenset(
    {"torch.nn:MSELoss", "torch.nn:L1Loss", "torch.nn.functional:mse_loss", "torch.nn.functional:l1_loss"}
)
"""Losses that mean the same for standardized targets. Others may need the raw targets: labels, counts or fractions."""

Rule = Callable[[Config, Collection[str]], Mapping[str, Any]]
"""Takes a configuration with the fields' defaults and the given dotted keys. Returns defaults by dotted key."""
RULES: Final[dict[str, Rule]] = {}


def apply_derived_defaults(config: Config, given: Mapping[str, Any]) -> Config:
    """Apply the rules of the configuration's set of defaults.

    Args:
        config: the configuration, with the fields' defaults.
        given: the user's values by dotted key. They are kept, except that ``auto`` leaves a key to the rules.
    """
    derived: dict[str, Any] = {}
    for name in active_rules(config.defaults_version):
        derived |= RULES[name](config, given)
    for key, value in derived.items():
        if given.get(key, "auto") == "auto":
            config = replace_dotted_key(config, key, value)
    return config


def _rule(function: Callable[..., Mapping[str, Any]]) -> Rule:
    """Register a rule under its function's name."""
    RULES[function.__name__] = function
    return function


@_rule
def lr_for_scaled_layers(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """Raise the learning rate for the scaled layers of `scala` and `scalp`, unless one is given."""
    if isinstance(config.pruning, Scaled) and "optimizer.lr" not in given and "optimizer.lr_max" not in given:
        return SCALED_LAYER_LRS.get(config.optimizer.name, {})
    return {}


@_rule
def small_init_for_scaled_layers(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """Lower `pruning.init_std` from 1 to 0.1, unless a learning rate is given: that was chosen for slower layers."""
    applies = config.optimizer.name in {"sgd", "adam", "auto"} and "optimizer.lr" not in given
    return {"pruning.init_std": SCALED_INIT_STD} if applies and init_std_has_effect(config) else {}


@_rule
def sgd_lr_for_input_scale(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Adjust SGD's `lr` to the activation and to dropout, where 0.02 makes runs diverge or learn slowly."""
    if config.optimizer.name != "sgd" or isinstance(config.pruning, Scaled):
        return {}
    activation = getattr(config.model, "activation", "")
    has_penalty = config.penalties or _has_variational(config) or config.pruning.name not in {"none", "budget"}
    if activation == "sigmoid" and not has_penalty:
        return {"optimizer.lr": SIGMOID_LR}
    if activation in HIGH_GAIN_ACTIVATIONS:
        return {"optimizer.lr": REDUCED_LR["activation"]}
    has_dropout = any(isinstance(each, methods.dropout | methods.dropconnect) for each in config.regularizers)
    return {"optimizer.lr": REDUCED_LR["dropout"]} if has_dropout else {}


@_rule
def lr_max_for_variational_weights(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """Lower `lr_max` of `alrao-adam` to 0.01 under the regularizer `variational`, unless `lr_min` is given."""
    applies = config.optimizer.name == "alrao-adam" and _has_variational(config) and "optimizer.lr_min" not in given
    return {"optimizer.lr_max": VARIATIONAL_LR_MAX} if applies else {}


@_rule
def lr_max_above_given_lr_min(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Keep Alrao-Adam's earlier upper end where a given `lr_min` leaves no interval below the default one."""
    options = vars(config.optimizer)
    applies = config.optimizer.name == "alrao-adam" and options["lr_min"] >= options["lr_max"]
    return {"optimizer.lr_max": defaults.ALRAO_LR_MAX} if applies else {}


@_rule
def clip_proximal_steps(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Let `clip_norm` shorten proximal steps (`optimizer.clip_proximal`). Runs without them keep their identity."""
    applies = config.optimizer.clip_norm is not None and config.proximal_keys
    return {"optimizer.clip_proximal": True} if applies else {}


@_rule
def end_pruning_before_fine_tuning(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """End pruning after 70 % of the epochs (`pruning.until_epoch`) to fine-tune, unless a patience is given."""
    if not prunes_by_epochs(config.pruning) or not config.pruning.fine_tuning or "pruning.patience" in given:
        return {}
    last = max(PRUNING_PERCENT * config.epochs // 100, config.pruning.every_epochs)
    return {UNTIL_EPOCH_KEY: last} if 1 < last < config.epochs else {}


@_rule
def standardize_regression_targets(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Standardize the targets of a regression (`data.standardize_targets`)."""
    return {STANDARDIZE_KEY: True} if _may_be_regression(config) else {}


@_rule
def standardize_only_for_scale_free_losses(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Leave the targets as they are for a custom loss that may depend on their scale."""
    needs_raw_targets = config.loss is not None and config.loss.name not in SCALE_FREE_LOSSES
    return {STANDARDIZE_KEY: False} if _may_be_regression(config) and needs_raw_targets else {}


@_rule
def batches_as_given_for_custom_task(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Pass custom data to a custom task as they are: without renumbering classes or standardizing targets."""
    applies = config.task is not None and isinstance(config.data, CustomData) and config.data.task == "auto"
    return {"data.task": "custom", STANDARDIZE_KEY: False} if applies else {}


@_rule
def encode_targets_for_built_in_models(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Read all targets like those of pairs (`data.encode_targets`), unless a loss of your own may get them."""
    if not isinstance(config.data, CustomData) or isinstance(config.model, CustomModel) or config.task is not None:
        return {}
    return {"data.encode_targets": True} if config.loss is None or config.loss.name in SCALE_FREE_LOSSES else {}


@_rule
def carry_lstm_state(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Carry an LSTM's state along the text (`data.carry`)."""
    return {"data.carry": True} if isinstance(config.data, TextFiles) and isinstance(config.model, Lstm) else {}


@_rule
def stem_of_pretrained_weights(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Take the variant of the model (`model.stem`) that its pretrained weights belong to."""
    return {STEM_KEY: stem} if (stem := stem_for_weights(config)) else {}


def init_std_has_effect(config: Config) -> bool:
    """Return whether a run may draw the weights of scaled layers that feed a BatchNorm."""
    if not isinstance(config.pruning, Scaled) or getattr(config.model, "weights", None) is not None:
        return False
    norm = effective_norm(config.model)
    return norm in {"batch", None} or (norm == "none" and config.pruning.batch_norm)


def _has_variational(config: Config) -> bool:
    return any(isinstance(each, methods.variational) for each in config.regularizers)


def _may_be_regression(config: Config) -> bool:
    """Return whether a run is a regression, or may turn out to be one when its data are loaded."""
    return isinstance(config.data, Tabular | CustomData) and config.data.task in {"regression", "auto"}
