"""Build the configured model: a built-in one, or one from a user's function.

Its initialization (``model.initialisation``) is identical on all ranks.

Each module gets its training or evaluation mode for the run, and a message reports them.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, replace
from importlib import import_module
from inspect import Parameter
from typing import Any, Final, Protocol

from torch import nn

from structlearn import models
from structlearn.arguments.signatures import read_signature
from structlearn.arguments.spellings import released_value
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.processes_adapter import RankProcesses
from structlearn.hpc.config.checks.model_checks import overwritten_init_problems
from structlearn.hpc.config.checks.pretrained_checks import SAFETENSORS
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.model import (
    ANY_MODEL_KEYS,
    NON_BUILDER_KEYS,
    CustomModel,
    Lstm,
    ModelConfig,
    keeps_builder_weights,
)
from structlearn.hpc.config.user_code import call_user_function, load_user_function
from structlearn.hpc.data import BatchLoader, DataSet
from structlearn.hpc.data.calibration_batch import calibration_inputs
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.methods.optim.name_patterns import matches_any, names_by_parameter
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.initialisation import STARTS, initialise, scale_residuals
from structlearn.initialisation.residual_scaling import unfold_residuals
from structlearn.models.activations import activation_layer
from structlearn.rebuild.transformers_models import disable_hub_kernels
from structlearn.structure import Cut, Plan, Structure
from structlearn.torch_utils.example_inputs import detect_need_of_gradients
from structlearn.torch_utils.restore_state import current_device, preserve_rng_state, restore_modes, seed_generators
from structlearn.torch_utils.seeding import seed_for
from structlearn.torch_utils.train_eval_modes import eval_modules

WIDTHS_KEY: Final = "initial_widths"
"""The entry of a run's metadata with the widths that its model was narrowed to before training, by coupled set. A run
that removes units has it even if it is empty, so that its export passes its widths on."""
_MAX_LISTED: Final = 5


class DataSizes(Protocol):
    """The data sizes that a model needs; a ``DataSet`` has them."""

    @property
    def input_shape(self) -> tuple[int, ...]:
        """Shape of one sample."""

    @property
    def outputs(self) -> int:
        """Number of outputs of the network for one sample."""


def build_model(config: ModelConfig, data: DataSizes, seed: int) -> nn.Module:
    """Build a network whose initial weights depend on the seed alone: the same on every rank and device.

    Raises:
        ConfigError: the network does not fit the data, or the user's function cannot be used.
    """
    quiet = nullcontext() if pretrained_path(config) is None else without_load_report(config)
    with quiet, preserve_rng_state(current_device()):
        seed_generators(current_device(), seed_for(seed, "init"))
        model = _build_custom(config, data) if isinstance(config, CustomModel) else _build_builtin(config, data)
    if (scale := _run_level_option(config, "residual_scale")) not in (None, "none"):
        try:
            scale_residuals(model, str(scale))
        except ValueError as error:
            raise ConfigError(f"model.residual_scale: {error}") from error
    return model


@contextmanager
def without_load_report(config: ModelConfig) -> Iterator[None]:
    """Hide the warning of transformers about newly initialized weights, for a model whose saved weights follow."""
    if not isinstance(config, CustomModel) or _top_level_package(config) != "transformers":
        yield
        return
    load_user_function("model", config)  # raises ConfigError if transformers is not installed
    logging = import_module("transformers.utils.logging")
    verbosity = logging.get_verbosity()
    logging.set_verbosity(max(verbosity, logging.ERROR))
    try:
        yield
    finally:
        logging.set_verbosity(verbosity)


def pretrained_path(config: ModelConfig) -> str | None:
    """Return the path of the pretrained weights that the run loads into its model, or None.

    A user's function that has a ``weights`` parameter receives the value itself. torchvision's builders have one, but
    accept only names.
    """
    given = _run_level_option(config, "weights")
    if not isinstance(given, str):
        return None
    named = isinstance(config, CustomModel) and _top_level_package(config) == "torchvision"
    return None if named and "/" not in given and not given.endswith(SAFETENSORS) else given


def init_name(config: ModelConfig) -> str | None:
    """Return the name of the initialization that redraws the model's weights; None: keep the builder's.

    Raises:
        ConfigError: there is no such initialization.
    """
    given: str | None = released_value("model.initialisation", _run_level_option(config, "initialisation"))
    if given is not None and given not in tuple(STARTS):
        raise ConfigError(f"model.initialisation: got {given!r}; use one of: {', '.join(STARTS)}")
    if isinstance(config, Lstm):  # its builder leaves all layers as torch draws them
        return None
    return None if not isinstance(config, CustomModel) and keeps_builder_weights(config) else given


def freeze_patterns(config: ModelConfig, model: nn.Module) -> tuple[str, ...]:
    """Return the patterns of ``model.freeze`` that the run applies to the model that was built.

    A user's function with a parameter ``freeze`` does the freezing itself. One with ``**kwargs`` gets the value too,
    but mostly ignores it: the run applies a list of patterns unless the function has frozen all that they match.

    Raises:
        ConfigError: the value is neither for the function nor a list of patterns.
    """
    if not isinstance(config, CustomModel):
        return config.freeze
    if (given := config.options.get("freeze")) is None:
        return ()
    listed = given if isinstance(given, list) else [given]
    patterns = tuple(each for each in listed if isinstance(each, str))
    if not _accepts_argument(config, "freeze"):
        if len(patterns) < len(listed):
            raise ConfigError(f'model.freeze: got {given!r}; give a list of name patterns, such as ["features.*"]')
        return patterns
    if "freeze" in read_signature(load_user_function("model", config)).parameters or len(patterns) < len(listed):
        return ()
    names = names_by_parameter(model)
    is_left = any(each.requires_grad and matches_any(names[each], patterns) for each in names)
    return patterns if is_left or all(each.requires_grad for each in names) else ()


def describe_model(config: ModelConfig) -> dict[str, Any]:
    """Return the keys that rebuild a trained model. Initialization is irrelevant, and residual scales are folded."""
    found = {key: value for key, value in asdict(config).items() if key not in NON_BUILDER_KEYS}
    for key in ("norm", "binarize"):
        if found.get(key, "") is None:
            del found[key]
    for key in ("initialisation", "residual_scale", "freeze") if isinstance(config, CustomModel) else ():
        if _run_level_option(config, key) is not None:
            del found["options"][key]
    return found


def _run_level_option(config: ModelConfig, key: str) -> Any:
    """Return the value of a model key that the run handles; None if unset, or if a user's function takes it."""
    if not isinstance(config, CustomModel):
        return getattr(config, key)
    return config.options[key] if key in config.options and not _accepts_argument(config, key) else None


def _accepts_argument(config: CustomModel, key: str) -> bool:
    """Return whether a user's function has an argument for a key. Those of the model libraries pass any key on."""
    if _top_level_package(config) in {"torchvision", "timm", "transformers"}:
        return False
    taken = read_signature(load_user_function("model", config)).parameters.values()
    return any(each.name == key or each.kind is Parameter.VAR_KEYWORD for each in taken)


def is_sized_by_data(config: ModelConfig) -> bool:
    """Return whether a model gets its number of outputs from the data, so that it cannot know their classes."""
    if not isinstance(config, CustomModel):
        return True
    if {"outputs", "num_classes", "num_labels"} & config.options.keys():
        return False
    if _top_level_package(config) in {"torchvision", "timm", "transformers"}:
        return _top_level_package(config) != "transformers" or "Classification" in config.name
    return "outputs" in read_signature(load_user_function("model", config)).parameters


def _build_builtin(config: ModelConfig, data: DataSizes) -> nn.Module:
    options = {key: value for key, value in asdict(config).items() if key not in ("name", *NON_BUILDER_KEYS)}
    try:
        return models.build(config.name, data.input_shape, data.outputs, **options)
    except ValueError as error:
        raise ConfigError(f"model: {error}") from error


def _top_level_package(config: CustomModel) -> str:
    """Return the top-level package of a user's function."""
    return config.name.partition(":")[0].partition(".")[0]


def _build_custom(config: CustomModel, data: DataSizes) -> nn.Module:
    """Call ``package.module:function``.

    The function gets the options, and ``input_shape`` and ``outputs`` if it takes them. The builders of torchvision,
    timm and transformers get the number of classes (timm: also of channels) under their own names.
    """
    given: dict[str, Any]
    ours = {key for key in ANY_MODEL_KEYS if key in config.options and not _accepts_argument(config, key)}
    if pretrained_path(config) is None:
        ours.discard("weights")
    config = replace(config, options={key: each for key, each in config.options.items() if key not in ours})
    match _top_level_package(config):
        case "torchvision":
            given = {"num_classes": data.outputs}
        case "timm":
            given = {"num_classes": data.outputs, "in_chans": data.input_shape[0]}
        case "transformers":
            has_head = "Classification" in config.name or "Segmentation" in config.name
            given = {"num_labels": data.outputs} if has_head and data.outputs else {}
        case _:
            sizes = {"input_shape": data.input_shape, "outputs": data.outputs}
            given = {key: value for key, value in sizes.items() if _accepts_argument(config, key)}
    model = call_user_function("model", config, given)
    if not isinstance(model, nn.Module):
        raise ConfigError(f"model.name: {config.name} returned {type(model).__name__}, but a torch.nn.Module is needed")
    if any(tensor.is_cuda for tensor in (*model.parameters(), *model.buffers())):
        model.cpu()  # it is checked, initialized and loaded on the host; the run then moves it
    if not config.options.get("use_kernels"):
        disable_hub_kernels(model)
    return model


def narrow_model(model: nn.Module, inputs: Any, widths: Mapping[str, int]) -> None:
    """Keep the first units of the coupled sets that are named, so that the weights of a pruned model fit."""
    if widths:
        apply_saved_plan(structure_before_methods(model, inputs), first_units(widths))


def structure_before_methods(model: nn.Module, inputs: Any) -> Structure:
    """Trace a new model, which may differentiate in its forward pass."""
    detect_need_of_gradients(model, inputs)
    return Structure(model, inputs)


def first_units(widths: Mapping[str, int]) -> Plan:
    """Return the plan that keeps this many units of each set, from the first on."""
    return Plan({name: tuple(range(width)) for name, width in widths.items()})


def apply_saved_plan(structure: Structure, plan: Plan) -> Cut:
    """Prune a new model as a training did."""
    return structure.apply(structure.with_whole_blocks(plan))


def init_weights(config: Config, network: nn.Module, dataset: DataSet, loader: BatchLoader, comm: Communicator) -> None:
    """Initialize a new model as configured. Collective.

    Every rank draws the weights, so that all ranks hit the same errors. Then all take the weights of rank 0, because
    data-dependent and orthogonal initializations round differently on different CPUs.

    Args:
        config: the run.
        network: the model on the host, with any pretrained weights loaded, before methods change it.
        dataset: the run's samples.
        loader: their loader.
        comm: the ranks.

    Raises:
        ConfigError: the initialization does not fit the model, or the run would overwrite it.
    """
    model, name, weights = config.model, init_name(config.model), pretrained_path(config.model)
    if weights is not None:
        unfold_residuals(network)
    if name is None:
        return
    loads = isinstance(model, CustomModel) and any(map(model.options.get, ("weights", "pretrained")))  # by itself
    if problems := list(overwritten_init_problems(config, name, trained=loads or weights is not None)):
        raise ConfigError(problems)
    needs = STARTS[name]
    batch = calibration_inputs(dataset, loader, config.seed) if "batch" in needs else None
    activation = (
        None if isinstance(model, CustomModel) or "activation" not in needs else activation_layer(model.activation)
    )
    std = None if isinstance(model, CustomModel) else model.init_std
    try:
        with seeded_global_rngs(seed_for(config.seed, "init", 2)):
            initialise(network, name, batch, activation=activation, std=std)
    except ValueError as error:
        raise ConfigError(f"model.initialisation: got {name}, but {error}") from error
    RankProcesses(comm, "hear the initial weights").broadcast_parameters(network)


def enter_training_mode(model: nn.Module) -> None:
    """Put all modules of a new model in training mode, except those that the user has put in `eval()`."""
    kept = set(eval_modules(model))
    restore_modes({module: name not in kept for name, module in model.named_modules()})


def describe_modes(model: nn.Module) -> list[str]:
    """Return a message about the modules of a new model that are in evaluation mode, if there are any."""
    kept = dict.fromkeys(eval_modules(model))
    switched = dict.fromkeys(name for name, each in model.named_modules() if not each.training and name not in kept)
    parts = []
    if kept:
        parts.append(f"in evaluation mode throughout training (no dropout, frozen statistics): {_list_outermost(kept)}")
    if switched:
        parts.append(f"calling train() on {_list_outermost(switched)}; it is normal for loaded models to be in eval()")
    return [f"model: {'; '.join(parts)}"] if parts else []


def _list_outermost(names: Collection[str]) -> str:
    """Return a short list of the modules whose containers are not among the names."""
    listed = [name or "the model" for name in names if not name or name.rpartition(".")[0] not in names]
    more = f" and {len(listed) - _MAX_LISTED} more" if len(listed) > _MAX_LISTED else ""
    return ", ".join(listed[:_MAX_LISTED]) + more
