"""What a folder for ``from_pretrained`` needs besides the weights, and the check that it gives the trained model."""

import copy
import json
from pathlib import Path
from typing import Any, Final, cast

from torch import nn

from structlearn.folding.output_equivalence import ReferenceOutputs
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.hpc.trained.peft_models import has_adapters, without_adapters
from structlearn.rebuild.transformers_models import building_quietly, dtype_key, inner_transformers

STOCK_FILE: Final = "model.safetensors"
CONFIG_FILE: Final = "config.json"
GENERATION_FILE: Final = "generation_config.json"
_PROBLEM_TYPES: Final = {"multilabel": "multi_label_classification", "regression": "regression"}


def presents_as_transformer(model: nn.Module) -> bool:
    """Return whether a model is one of transformers, or a wrapper that forwards attributes to one, as peft's does."""
    inner = inner_transformers(model)
    return len(inner) == 1 and getattr(model, "config", None) is inner[0].config


def unwrap_transformer(model: nn.Module, reference: ReferenceOutputs) -> nn.Module:
    """Return the model of transformers that a model presents itself as, with any adapters merged into a copy.

    Raises:
        ValueError: the adapters cannot be merged, or the result has other outputs than the reference.
    """
    merged = model
    if has_adapters(model):
        with building_quietly():
            merged = without_adapters(model, merge=True)
    inner: nn.Module = inner_transformers(merged)[0]
    if inner is not model and not reference.matches(inner, original=model):
        raise ValueError(f"the {type(inner).__name__} alone gives other outputs than the {type(model).__name__}")
    return inner


def name_outputs(model: nn.Module, task: str, names: list[str], count: int | None) -> None:
    """Make the configuration of a classifier of transformers describe its outputs as they were trained.

    Args:
        model: the classifier, or a wrapper that presents itself as it. Other models of transformers are left alone.
        task: the kind of the data's targets.
        names: the data's classes; "0", "1", ... if they have no names. The configuration then keeps its own.
        count: the number of the model's outputs, which a replaced head may have changed; None: not known.
    """
    inner = inner_transformers(model)[0]
    config, classes = inner.config, [each.__name__ for each in type(inner).__mro__]
    is_classifier = any("Classification" in each or "Segmentation" in each for each in classes)
    if not is_classifier and (task not in {"classification", "multilabel"} or len(names) != config.num_labels):
        return
    if getattr(config, "problem_type", "") is None:  # it decides between softmax, sigmoid and raw outputs
        config.problem_type = _PROBLEM_TYPES.get(task)
    count = count if is_classifier and count else config.num_labels
    if task == "regression" or len(names) > count:
        names = []
    placeholders = {index: f"LABEL_{index}" for index in range(count)}
    is_unnamed = names == [str(index) for index in range(len(names))]
    if is_unnamed and config.num_labels == count and config.id2label != placeholders:
        return
    config.id2label = placeholders | dict(enumerate(names))
    config.label2id = {name: index for index, name in config.id2label.items()}


def has_foreign_config(folder: Path) -> bool:
    """Return whether a folder has a config.json that is not of transformers, and must not be replaced."""
    path = folder / CONFIG_FILE
    return path_exists(path) and b'"transformers_version"' not in path.read_bytes()


def holds_other_kind(folder: Path, model: Any) -> bool:
    """Return whether a folder has the configuration of a model with another architecture or vocabulary."""
    try:
        earlier = json.loads((folder / CONFIG_FILE).read_bytes())
    except OSError, ValueError:
        return False
    return any(earlier.get(key) != getattr(model.config, key, None) for key in ("model_type", "vocab_size"))


def write_configs(model: Any, folder: Path) -> None:
    """Write the configuration of a model of transformers, and that of its generation if it has one."""
    config = copy.deepcopy(model.config)
    config.architectures = [type(model).__name__]
    setattr(config, dtype_key(), model.dtype)  # it may have been cast since it was built
    (folder / CONFIG_FILE).write_text(config.to_json_string(), encoding="utf-8")
    if (generation := getattr(model, "generation_config", None)) is not None:
        (folder / GENERATION_FILE).write_text(generation.to_json_string(), encoding="utf-8")


def load_like(model: Any, folder: Path) -> nn.Module:
    """Load a folder by ``from_pretrained`` of a model's class. Raises ValueError if that fails or makes up weights."""
    try:
        with building_quietly():
            loaded, report = type(model).from_pretrained(folder, output_loading_info=True, **{dtype_key(): "auto"})
    except Exception as error:
        reason = str(error).strip().partition("\n")[0]
        raise ValueError(f"its configuration does not describe it ({reason})") from error
    if missing := sorted(report["missing_keys"]):
        raise ValueError(f"its configuration describes a model with {missing[0]}, which it lacks")
    return cast("nn.Module", loaded)


def check_loaded(loaded: nn.Module, model: nn.Module, reference: ReferenceOutputs) -> None:
    """Raise ValueError unless a model that was loaded has the outputs and the class names of the trained one."""
    if not reference.matches(loaded.eval(), original=model):
        raise ValueError("the model that is loaded gives other outputs than the trained one")
    names = [[each.config.id2label for each in inner_transformers(one)] for one in (loaded, model)]
    if names[0] != names[1]:
        raise ValueError("the model that is loaded has other class names than the trained one")
