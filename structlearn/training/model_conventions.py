"""The conventions of transformers' models and batches, recognized without importing transformers."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from torch import Tensor

from structlearn.torch_utils.example_inputs import LABEL_KEYS, KeywordArguments, example_arguments

if TYPE_CHECKING:
    from torch import nn

    from structlearn.methods.method import Task


def is_causal_language_model(model: nn.Module) -> bool:
    """Return whether a model's logits at a position predict the label at the next one."""
    generates = getattr(model, "can_generate", lambda: False)()
    return bool(generates) and not getattr(getattr(model, "config", None), "is_encoder_decoder", False)


def declared_task(model: nn.Module, example: Any) -> Task | None:
    """Return the task of a model of transformers, by the rule of its own loss; None for classes, and other models."""
    config, name = getattr(model, "config", None), type(model).__name__
    if "ForSemanticSegmentation" in name:
        return "segmentation"
    problem = getattr(config, "problem_type", "")
    if problem is None and name.endswith("Classification"):
        labels = find_labels(example)
        if getattr(config, "num_labels", 0) == 1:
            return "regression"
        return "multilabel" if isinstance(labels, Tensor) and labels.is_floating_point() else None
    if problem == "multi_label_classification":
        return "multilabel"
    return "regression" if problem == "regression" else None


def find_labels(batch: Any) -> Any:
    """Return the targets of a batch that is a dict, or None if it has none."""
    return next((batch[key] for key in LABEL_KEYS if key in batch), None) if isinstance(batch, Mapping) else None


def model_inputs(model: nn.Module, batch: Any) -> Any:
    """Return a batch as the model takes it: a dict keeps its labels only if the model has a parameter for them."""
    if (labels := find_labels(batch)) is None:
        return batch
    try:
        parameters = inspect.signature(model.forward).parameters
    except ValueError:  # compiled code may have no signature
        return batch
    if any(key in batch and key in parameters for key in LABEL_KEYS):
        return batch
    inputs = {key: each for key, each in batch.items() if key not in LABEL_KEYS}
    if "labels" in parameters:
        return {**inputs, "labels": labels}
    takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
    is_spread = inputs.keys() <= parameters.keys() and isinstance(example_arguments(model, inputs)[0], KeywordArguments)
    return inputs if is_spread and not takes_any else batch


def split_dict(model: nn.Module, batch: Mapping[str, Any]) -> tuple[Any, Any]:
    """Return the model's inputs in a dict, and the labels, which are None if it has none."""
    return model_inputs(model, batch), find_labels(batch)
