"""Match a teacher's classes with those of its student, by the names in ``config.id2label``."""

import logging
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn

from structlearn.torch_utils.model_outputs import find_logits


def class_names(model: nn.Module) -> list[str]:
    """Return the names of a model's outputs in their order; nothing if it has only numbers or placeholders.

    The configuration of an inner module does not count: its wrapper may have another head, or reorder the outputs.
    """
    labels = getattr(getattr(model, "config", None), "__dict__", {}).get("id2label")
    if not isinstance(labels, Mapping):
        return []
    by_index = {str(index): str(name) for index, name in labels.items()}  # JSON makes strings of the keys
    names = [by_index.get(str(index), str(index)) for index in range(len(labels))]
    return names if are_named(names) else []


def are_named(classes: Sequence[str]) -> bool:
    """Return whether the names of classes say more than their positions."""
    return any(name not in {str(index), f"LABEL_{index}"} for index, name in enumerate(classes))


def match_classes(teacher: nn.Module, wanted: Sequence[str]) -> None:
    """Make a teacher return its logits in the order of these names, or warn if it has other names. Case is ignored."""
    given = class_names(teacher)
    theirs, ours = [name.casefold() for name in given], [name.casefold() for name in wanted]
    if theirs == ours or len(theirs) != len(ours):  # other numbers of outputs are refused with the first batch
        return
    if sorted(theirs) == sorted(set(ours)):
        teacher.register_forward_hook(_Reordering([theirs.index(name) for name in ours]))
        return
    index = next(index for index, name in enumerate(ours) if name != theirs[index])
    logging.getLogger("structlearn").warning(
        "distill: the teacher's class %d is %r, and the model's %r. Their names do not match one to one, so classes "
        "are paired by position; if that is wrong, give the teacher's config.id2label the model's names",
        index,
        given[index],
        wanted[index],
    )


class _Reordering:
    """A forward hook that returns only the logits, with their classes in another order."""

    def __init__(self, order: list[int]) -> None:
        self._order = torch.tensor(order, device="cpu")

    def __call__(self, _teacher: nn.Module, _args: Any, output: Any) -> Any:
        logits = find_logits(output)
        if logits is None:
            return output
        axis = 1 if logits.dim() > 3 else -1  # as in transformers: (N, C, H, W), but (N, T, C)
        if logits.shape[axis] != len(self._order):
            raise ValueError(
                f"the teacher's config.id2label names {len(self._order)} classes, but its logits have the shape "
                f"{tuple(logits.shape)}; give it one name for each output"
            )
        self._order = self._order.to(logits.device)
        return logits.index_select(axis, self._order)
