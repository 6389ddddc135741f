"""Rules that derive defaults from other keys of the configuration.

A user's file omits most keys. A method may need other values for them than the fields' defaults, and gets them here
unless the file gives the key. A rule applies from the set in ``default_sets.py`` on that names it. A frozen
configuration gives every key, so no rule applies to it.

``model.stem`` is inferred from pretrained weights: a model with two variants follows them, whatever the image size.
Only headers and configurations are read, so this works on a login node.
"""

import json
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from structlearn import methods
from structlearn.arguments import method_defaults as defaults
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.default_optimizer import (
    FINE_TUNING_LR,
    default_adamw,
    keys_against_auto,
    keys_that_choose_sgd,
    keys_that_need_sgd,
    keys_that_replace_auto,
    sets_section,
    without_optional_proximal,
)
from structlearn.hpc.config.default_sets import active_rules, restore_earlier_defaults
from structlearn.hpc.config.dotted_keys import replace_dotted_key
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.run_length import known_steps
from structlearn.hpc.config.sections.custom_code import RELATIVE_L2
from structlearn.hpc.config.sections.data import SMALL_IMAGES, CustomData, InMemoryImages, SequenceFiles
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.config.sections.evaluation import (
    SAMPLES_KEY,
    SUBSET_KEY,
    default_every_steps,
    default_text_samples,
)
from structlearn.hpc.config.sections.lr_schedule import CosineSchedule
from structlearn.hpc.config.sections.metrics import Monitor
from structlearn.hpc.config.sections.model import (
    IMAGENET_SIDE,
    AlexNet,
    Convolutional,
    CustomModel,
    Gpt,
    Llama,
    Lstm,
    Mlp,
    TokenModel,
    Vgg,
    effective_norm,
)
from structlearn.hpc.config.sections.optimizer import Adam, Auto
from structlearn.hpc.config.source_model import follow_source_model, read_safetensors_header
from structlearn.hpc.run_folder import CHECKPOINTS_DIR, CONFIG_FILE, MANIFEST_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.rules import defaults_to_auto
from structlearn.methods.scala import Scaled
from structlearn.methods.unit_pruning import prunes_by_epochs

STANDARDIZE_KEY: Final = "data.standardize_targets"
UNTIL_EPOCH_KEY: Final = "pruning.until_epoch"
INTERVAL_KEY: Final = "schedule.interval"

SCALED_LAYER_LRS: Final[Mapping[str, Mapping[str, float]]] = {
    "sgd": {"optimizer.lr": defaults.SCALED_SGD_LR, "optimizer.momentum": defaults.SCALED_SGD_MOMENTUM},
    **{name: {"optimizer.lr": lr} for name, lr in defaults.SCALED_ADAPTIVE_LRS.items()},
    "alrao": {"optimizer.lr_min": defaults.SCALED_ALRAO_LR_MIN},
    "alrao-adam": {},
}
"""Learning rates, by optimizer, for scaled layers, whose weights are larger than those of plain layers."""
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
SCALP_WIDTH: Final = 128
"""The width of an MLP whose pace under `scalp` and `auto` a wider one gets.

`auto` moves a weight by at most about its rate in a step, whatever the penalty's strength, and that rate falls with the
initial width. So without a factor, a wider model takes longer to lose its unused units.

Rejected: a threshold of 0.01, which settles still sooner, but soon cuts the last hidden layer to under 200 units
whatever the task, and which remaining units exceeded only twofold; and a smaller start or a higher rate for the output
layer alone, which left the first layer up to three times as wide, and cost a point of accuracy on a table."""
SCALP_WIDTH_POWER: Final = 0.75
"""The first layer's rate falls with the root of the width, and the later ones' with the width itself. This power lies
between them. With 1, a start from 512 units settled sooner, but ended with a first layer up to 2.3 times narrower."""
MAX_SCALP_LR_SCALE: Final = 4.0
"""The highest factor on `auto`'s rates. Higher ones were not measured."""
ASSUMED_EVERY_STEPS: Final = 100
"""The steps between two evaluations of a run whose length follows from the size of its model."""
SCALE_FREE_LOSSES: Final = frozenset(
    {"torch.nn:MSELoss", "torch.nn:L1Loss", "torch.nn.functional:mse_loss", "torch.nn.functional:l1_loss"}
    | {RELATIVE_L2}
)
"""Losses that mean the same for standardized targets. Others may need the raw targets: labels, counts or fractions."""
LANGUAGE_MODEL_HEADS: Final = ("ForCausalLM", "ForMaskedLM", "LMHeadModel")
"""How the names of transformers' classes for language modeling end."""

Rule = Callable[[Config, Collection[str]], Mapping[str, Any]]
"""Takes a configuration with the fields' defaults and the given dotted keys. Returns defaults by dotted key."""
RULES: Final[dict[str, Rule]] = {}
STEM_KEY: Final = "model.stem"
_VGG_POSITIONS: Final = 49
_MOBILENET_V2_CONVOLUTIONS: Final = 53
"""The convolutions of ImageNet's form, with a head of `pooling: weldon`. The other also projects its shortcuts."""
_FIRST_KERNELS: Final = {"alexnet": 11, "densenet121": 7, "googlenet": 7, "resnet18": 7, "resnet50": 7, "resnet101": 7}
"""Side of the first convolution's filters in the form for ImageNet."""


def apply_derived_defaults(config: Config, given: Mapping[str, Any]) -> Config:
    """Apply the rules of the configuration's set of defaults.

    Args:
        config: the configuration, with the fields' defaults.
        given: the user's values by dotted key. They are kept, except that ``auto`` or an empty section leaves a key
            to the rules.
    """
    derived = derive_defaults(config, given)
    if "model" in derived:  # the other rules depend on it
        config = replace(config, model=derived["model"])
        derived = derive_defaults(config, given)
    for key, value in derived.items():
        if given.get(key, "auto") in ("auto", {}):
            config = replace_dotted_key(config, key, value)
    return config


def derive_defaults(config: Config, given: Collection[str]) -> dict[str, Any]:
    """Return the defaults that the rules give a configuration, by dotted key."""
    derived: dict[str, Any] = {}
    for name in active_rules(config.defaults_version):
        derived |= RULES[name](config, given)
    return derived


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
    """Where the default of `pruning.init_std` is 1, lower it to 0.1, unless a learning rate is given."""
    applies = config.optimizer.name in {"sgd", "adam", "auto"} and "optimizer.lr" not in given
    return {"pruning.init_std": defaults.SCALED_INIT_STD} if applies and init_std_has_effect(config) else {}


@_rule
def auto_for_scalp_with_target(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """Train a new model under `scalp` with a `target` by `auto`, unless `optimizer` or `schedule` is given."""
    if not isinstance(config.pruning, methods.scalp):
        return {}
    if config.ema or config.swa or config.record.smoothness_every or getattr(config.model, "weights", None) is not None:
        return {}
    if any(key.partition(".")[0] in {"optimizer", "schedule"} for key in given):
        return {}
    others = [method for key, method in config.method_sections.items() if key != "optimizer"]
    return _auto_optimizer(config) if defaults_to_auto(others) else {}


@_rule
def auto_where_allowed(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """Train with `auto`, unless a key of `optimizer` or `schedule` is given, or another key needs SGD."""
    if sets_section(given, "optimizer") or sets_section(given, "schedule") or any(keys_against_auto(config)):
        return {}
    return _auto_optimizer(config)


def _auto_optimizer(config: Config) -> Mapping[str, Any]:
    with_auto = replace_dotted_key(config, "optimizer", Auto())
    return {"optimizer": restore_earlier_defaults(with_auto, config.defaults_version, {}).optimizer}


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
    if config.tokens is not None:  # the epochs are not known yet, so a check asks for the key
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
def keep_augmenting_collate_to_training(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Ask how to evaluate beside a collate function that draws or mixes (`data.valid_collate: auto`)."""
    return {"data.valid_collate": "auto"} if ":" in (getattr(config.data, "collate", None) or "") else {}


@_rule
def move_channels_for_image_models(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Find the channels of arrays by their shape (`data.move_channels`), for models known to take them first."""
    if isinstance(config.model, CustomModel):
        takes_images = config.model.name.partition(":")[0].partition(".")[0] in {"torchvision", "timm"}
    else:
        takes_images = not isinstance(config.model, Mlp | TokenModel)
    return {"data.move_channels": "auto"} if takes_images and hasattr(config.data, "move_channels") else {}


@_rule
def carry_lstm_state(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Carry an LSTM's state along the text (`data.carry`)."""
    return {"data.carry": True} if isinstance(config.data, SequenceFiles) and isinstance(config.model, Lstm) else {}


@_rule
def evaluate_beginning_of_text(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Score the first `evaluation.samples` of a text or of token ids (`evaluation.subset`), whatever the seed."""
    applies = config.data.facts.inputs == "tokens" and config.evaluation.samples is not None
    return {SUBSET_KEY: "first"} if applies else {}


@_rule
def continue_order_of_pretrained_weights(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Continue the order of the samples where the training of `model.weights` ended (`data.continue_order`)."""
    weights = config.model.options.get("weights") if isinstance(config.model, CustomModel) else config.model.weights
    return {"data.continue_order": True} if isinstance(weights, str) else {}


@_rule
def stem_of_pretrained_weights(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Take the variant of the model (`model.stem`) that its pretrained weights belong to."""
    return {STEM_KEY: stem} if (stem := stem_for_weights(config)) else {}


@_rule
def model_of_pretrained_weights(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """Take the omitted keys of a built-in `model` from the run that has trained `model.weights`, or from its export."""
    model = follow_source_model(config.model, given)
    return {} if model == config.model else {"model": model}


@_rule
def judge_language_models_by_loss(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Select a language model by its validation loss (`monitor`), and not by the accuracy of its likeliest token."""
    applies = config.monitor is None and config.data.validation > 0 and is_language_model(config)
    return {"monitor": Monitor(name="valid_loss")} if applies else {}


@_rule
def lr_scale_for_wide_scalp(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """Under `scalp` without a `target`, raise `auto`'s `lr_scale` for an `mlp` to (width / 128)^0.75, up to 4."""
    pruning, model = config.pruning, config.model
    if not (isinstance(pruning, methods.scalp) and pruning.target is None and isinstance(model, Mlp)):
        return {}
    optimizer = auto_where_allowed(config, given).get("optimizer", config.optimizer)
    if not isinstance(optimizer, Auto) or "optimizer.rule" in given or not init_std_has_effect(config):
        return {}
    # `auto` judges by the smaller side of its matrices. The last of the widths may be that of the output layer.
    width = sorted(model.widths)[-2] if len(model.widths) > 1 else 0
    factor = round((width / SCALP_WIDTH) ** SCALP_WIDTH_POWER, 1)
    return {"optimizer.lr_scale": min(factor, MAX_SCALP_LR_SCALE)} if factor > 1 else {}


@_rule
def limit_evaluation_of_text(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """Score only as much of a text or of token ids as suits the run's length (`evaluation.samples`)."""
    data, every_steps = config.data, config.evaluation.every_steps
    if not isinstance(data, SequenceFiles) or SAMPLES_KEY in given:
        return {}
    if config.length_key != "epochs":
        if steps := known_steps(config, ranks=1):
            every_steps = min(steps, every_steps or default_every_steps(steps))
        trained = (every_steps or ASSUMED_EVERY_STEPS) * config.accumulate * data.batch_size
    elif data.train_size is not None:
        trained = data.train_size * min(config.evaluation.every_epochs, config.epochs)
    else:  # each evaluation follows a pass over the corpus
        return {}
    return {SAMPLES_KEY: default_text_samples(trained, data.length), SUBSET_KEY: "first"}


@_rule
def adapt_scaled_layers_to_outputs(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """Where `pruning.init_std` would be 1, make it null, so that scaled layers adapt to more than ten outputs."""
    if not isinstance(config.pruning, Scaled) or config.pruning.init_std != 1:
        return {}
    return {} if small_init_for_scaled_layers(config, given) else {"pruning.init_std": None}


@_rule
def normalize_as_model_states(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """Make `data.normalize` of images null for a custom model, so that it gets the normalization that it states."""
    applies = isinstance(config.model, CustomModel) and isinstance(config.data, InMemoryImages | ImageFolders)
    has_numbers = any(key.startswith("data.normalize.") for key in given)
    return {"data.normalize": None} if applies and not has_numbers else {}


@_rule
def avoid_sgd_by_default(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """Keep `auto` beside a `schedule` or `optimizer.clip_norm`, and replace it by AdamW unless a key needs SGD."""
    if keys_that_choose_sgd(given) or any(keys_that_need_sgd(config)):
        return {}
    chosen = default_adamw(config) if keys_that_replace_auto(config) else _auto_optimizer(config)["optimizer"]
    chosen = replace(chosen, clip_norm=config.optimizer.clip_norm, clip_proximal=config.optimizer.clip_proximal)
    return {"optimizer": chosen, **lr_scale_for_wide_scalp(replace_dotted_key(config, "optimizer", chosen), given)}


@_rule
def pass_inputs_to_custom_model(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Give a custom model the inputs of custom data as they are (`data.convert_inputs`, `data.move_channels`)."""
    if not isinstance(config.model, CustomModel) or not isinstance(config.data, CustomData):
        return {}
    is_layout_known = config.data.channel_axis is not None  # null would ask where the channels are
    return {"data.convert_inputs": False, "data.move_channels": False if is_layout_known else None}


@_rule
def pass_targets_to_custom_loss(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Give a custom `loss` or `task` the targets of custom data as they are (`data.convert_targets`)."""
    data = config.data
    if not isinstance(data, CustomData) or data.encode_targets or data.standardize_targets:
        return {}
    takes_them_as_given = config.task is not None or (config.loss is not None and not config.loss.is_aligned)
    return {"data.convert_targets": False, "data.encode_targets": False} if takes_them_as_given else {}


@_rule
def standardize_only_for_built_in_code(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Leave a regression's targets as they are for a custom model, `loss` or `task` (`data.standardize_targets`)."""
    has_custom_loss = config.loss is not None and not config.loss.is_built_in
    is_custom = isinstance(config.model, CustomModel) or has_custom_loss or config.task is not None
    return {STANDARDIZE_KEY: False} if is_custom and _may_be_regression(config) else {}


@_rule
def encode_targets_to_standardize(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """Let a given `data.standardize_targets: true` reach dicts and streams too (`data.encode_targets`)."""
    applies = isinstance(config.data, CustomData) and STANDARDIZE_KEY in given and config.data.standardize_targets
    return {"data.encode_targets": True} if applies and config.task is None else {}


@_rule
def judge_by_custom_loss(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Select a model by its custom `loss` on the validation samples (`monitor`), and not by an accuracy."""
    applies = config.monitor is None and config.data.validation > 0 and config.loss is not None
    return {"monitor": Monitor(name="valid_loss")} if applies else {}


@_rule
def auto_for_penalty_with_target(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """Give `norm` and `bn_lasso` with a `target` the usual default optimizer, unless `proximal` is true."""
    return avoid_sgd_by_default(without_optional_proximal(config), given) if config.pruning.prefers_auto else {}


@_rule
def rates_as_in_own_loop(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """Take the rates of Alrao and of scaled layers from the methods. Adam's then follows the outputs (`lr: null`)."""
    is_scaled = config.pruning.adds_scaling
    if options := config.optimizer.options_for_layers(is_scaled=is_scaled):
        return {f"optimizer.{name}": value for name, value in options.items()}
    if not is_scaled or "optimizer.lr" in given:
        return {}
    default = avoid_sgd_by_default(without_optional_proximal(config), given).get("optimizer")
    if default is not None:
        is_raised = isinstance(default, Adam) and default.lr != FINE_TUNING_LR
        return {"optimizer": replace(default, lr=None)} if is_raised else {}
    if config.optimizer.name in defaults.SCALED_ADAPTIVE_LRS:
        return {"optimizer.lr": None}
    return SCALED_LAYER_LRS.get(config.optimizer.name, {})


@_rule
def cosine_by_step_in_one_epoch(config: Config, _given: Collection[str]) -> Mapping[str, Any]:
    """Let `cosine` fall after every step (`schedule.interval`) in a run of one epoch, where it would never fall."""
    applies = isinstance(config.schedule, CosineSchedule) and config.length_key == "epochs" and config.epochs == 1
    return {INTERVAL_KEY: "step"} if applies else {}


@_rule
def layer_norm_for_partition(config: Config, given: Collection[str]) -> Mapping[str, Any]:
    """With `data.partition`, give a new built-in model `norm: layer` in place of its BatchNorm, unless it is pruned."""
    # A rank's batch statistics are those of its own classes. Random shares are the control, so they get the same model.
    model = config.model
    if config.data.partition is None or isinstance(model, CustomModel) or model.weights is not None:
        return {}
    needs_batch_norm = config.pruning.name != "none" or any(each.name == "bn_lasso" for each in config.penalties)
    applies = effective_norm(model) == "batch" and "model.batch_norm" not in given and not needs_batch_norm
    return {"model.norm": "layer"} if applies else {}


def is_language_model(config: Config) -> bool:
    """Return whether the data or the model make it certain that a run trains a language model."""
    if config.data.facts.inputs == "tokens" or isinstance(config.model, Gpt | Llama):
        return True
    module, _, attribute = config.model.name.partition(":")
    return module.partition(".")[0] == "transformers" and attribute.partition(".")[0].endswith(LANGUAGE_MODEL_HEADS)


def init_std_has_effect(config: Config) -> bool:
    """Return whether a run may draw the weights of scaled layers that feed a BatchNorm."""
    if not isinstance(config.pruning, Scaled) or getattr(config.model, "weights", None) is not None:
        return False
    norm = effective_norm(config.model)
    return norm in {"batch", None} or (norm == "none" and config.pruning.batch_norm)


def _has_variational(config: Config) -> bool:
    return any(isinstance(each, methods.variational) for each in config.regularizers)


def _may_be_regression(config: Config) -> bool:
    """Return whether a run can standardize its targets, and is a regression or may turn out to be one."""
    return hasattr(config.data, "standardize_targets") and config.data.facts.task in {"regression", "auto"}


def stem_for_weights(config: Config) -> str | None:
    """Return the stem of the model's pretrained weights; None if it is unknown or the image size implies it anyway."""
    model = config.model
    if not isinstance(model, AlexNet | Vgg | Convolutional) or model.stem != "auto" or model.weights is None:
        return None
    path = Path(model.weights)
    try:
        found = _stem_of_run(path, model.name) if path.is_dir() else _stem_of_file(path, model.name)
    except ConfigError, OSError, ValueError, LookupError, TypeError, AttributeError:  # loading them reports that
        return None
    return None if found == _stem_for_dataset(config.data.name, getattr(config.data, "size", None)) else found


def _stem_for_side(side: int) -> str:
    return "cifar" if side < IMAGENET_SIDE else "imagenet"


def _stem_for_dataset(name: str, size: int | None) -> str | None:
    """Return what `stem: auto` means for a data set; None if that depends on the loaded samples."""
    if name in SMALL_IMAGES:
        return "cifar"
    return None if size is None else _stem_for_side(size)


def _stem_of_run(run_dir: Path, name: str) -> str | None:
    values = yaml_io.load_yaml(run_dir / CONFIG_FILE)
    if (stem := values["model"]["stem"]) != "auto":
        return str(stem)
    if known := _stem_for_dataset(values["data"]["name"], values["data"].get("size")):
        return known
    manifest = json.loads(max((run_dir / CHECKPOINTS_DIR).glob(f"*/{MANIFEST_FILE}")).read_bytes())["manifest"]
    tensors = (each for file in manifest["files"].values() for each in file["tensors"].items())
    return _stem_of_shapes(name, (tensor["shape"] for key, tensor in tensors if key.startswith("answer/")))


def _stem_of_file(path: Path, name: str) -> str | None:
    if not path.is_file():
        return None
    header = read_safetensors_header(path)
    if exported := (header.pop("__metadata__", None) or {}).get("structlearn"):
        about = json.loads(exported)
        stem = str(about["model"]["stem"])
        return _stem_for_side(min(about["data"]["input_shape"][1:])) if stem == "auto" else stem
    return _stem_of_shapes(name, (tensor["shape"] for tensor in header.values()))


def _stem_of_shapes(name: str, shapes: Iterable[Sequence[int]]) -> str | None:
    """Return the stem that has tensors of these shapes. The two variants of mobilenet_v1 differ only in a stride."""
    matrices = [shape for shape in shapes if len(shape) > 1]
    filters = [shape for shape in matrices if len(shape) == 4]
    if not filters or name == "mobilenet_v1":
        return None
    if name in _FIRST_KERNELS:
        large = any(shape[-1] == _FIRST_KERNELS[name] for shape in filters)
    elif name == "mobilenet_v2":
        large = len(filters) <= _MOBILENET_V2_CONVOLUTIONS
    elif all(shape[2:] == [3, 3] for shape in matrices):  # VGG's convolutions without a head suit both forms
        return None
    else:  # timm has VGG's first linear layer as a convolution
        flattened = {_VGG_POSITIONS * shape[0] for shape in filters}
        large = any(shape[2:] == [7, 7] or shape[1] in flattened for shape in matrices)
    return "imagenet" if large else "cifar"
