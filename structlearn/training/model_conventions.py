"""The conventions of transformers' models and batches, recognized without importing transformers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from torch import Tensor

from structlearn.tasks.batch_tree import split_batch
from structlearn.tasks.model_call import ModelCall, forward_parameters

if TYPE_CHECKING:
    from torch import nn

    from structlearn.methods.method import Task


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
    return split_batch(batch)[1] if isinstance(batch, Mapping) else None


def model_inputs(model: nn.Module, batch: Any) -> Any:
    """Return a list of inputs or a dict as the model takes it. A dict keeps its labels only if the model gets them."""
    if isinstance(batch, list):
        return ModelCall.from_signature(model, (batch, None)).packed_arguments((batch, None))
    if not isinstance(batch, Mapping) or not forward_parameters(model):
        return batch
    entries = dict(batch)
    if "labels" in entries and "label" not in forward_parameters(model):
        entries.pop("label", None)  # a dataset may have both
    call = ModelCall.from_signature(model, entries, prefers_whole=True)
    if call.passing == "whole":
        return batch
    positional, keywords = call.arguments(entries)
    if not positional:
        return keywords
    return call.packed_arguments(entries) if keywords else positional[0]


def inputs_and_targets(model: nn.Module, batch: Any) -> tuple[Any, Any]:
    """Return the model's inputs in a batch, and the targets, which are None if it has none."""
    inputs, targets = split_batch(batch)
    return model_inputs(model, batch if isinstance(batch, Mapping) else inputs), targets
