"""Match a trained model's outputs (classes, targets, characters) with those of new data, by name."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from structlearn.hpc.data.dataset import DataSet
from structlearn.tasks.model_call import ModelCall


class MatchedWeights(NamedTuple):
    """Trained weights whose rows are in the order of the new outputs."""

    tensors: dict[str, Tensor]
    note: str
    """A message for the user; may be empty."""


class OutputMatcher:
    """Moves the rows of the output layer, and of a language model's embedding, to the outputs of the same names.

    Args:
        model: the new model.
        old: the result of ``DataSet.about`` for the trained weights.
        new: the data of the new model.

    Attributes:
        known: whether the trained weights have each of the new outputs.
    """

    def __init__(self, model: nn.Module, old: Mapping[str, Any], new: DataSet) -> None:
        self._new_state = model.state_dict()
        self._old, self._new = list(old["labels"]), list(new.labels)
        rows, self._by_position = _old_rows(old, new)
        self._rows = torch.tensor(rows)
        self.known = self._rows >= 0
        unchanged = rows == list(range(len(self._old)))
        self._layers = None if unchanged else _layers_by_output(model, new)

    def match(self, tensors: Mapping[str, Tensor]) -> MatchedWeights:
        """Return weights for the new outputs. Unknown outputs keep the new model's rows."""
        found, names = dict(tensors), f"{_list_names(self._new)}; it had {_list_names(self._old)}"
        if self._layers is None:
            return MatchedWeights(
                found, f"its outputs are matched by position with {names}" if self._by_position else ""
            )
        moved = [
            key
            for key, value in tensors.items()
            if key.rpartition(".")[0] in self._layers
            and key in self._new_state
            and value.shape == (len(self._old), *self._new_state[key].shape[1:])
            and self._new_state[key].dim()
        ]
        if not moved:
            return MatchedWeights(
                found, f"no layer has a row for each output, so they cannot be matched by name: {names}"
            )
        rows, known = self._rows, self.known
        for key in moved:
            found[key] = self._new_state[key].clone()
            found[key][known] = tensors[key][rows[known]].to(found[key].dtype)
        if not known.any():
            return MatchedWeights({key: value for key, value in found.items() if key not in moved}, "")
        new = [name for name, trained in zip(self._new, known.tolist(), strict=True) if not trained]
        return MatchedWeights(
            found, "its outputs are matched by name" + (f"; {_list_names(new)} start untrained" if new else "")
        )


def _old_rows(old: Mapping[str, Any], new: DataSet) -> tuple[list[int], bool]:
    """Return the old index of each output (-1 if unknown), and whether outputs were matched by position only."""
    before, now = list(old["labels"]), list(new.labels)
    if (old["task"] == "regression") != (new.task == "regression"):
        return [-1] * len(now), False
    if new.task == "regression" and "target_names" in old and "target_names" in new.details:  # of data frames
        before, now = list(old["target_names"]), list(new.details["target_names"])
    if before == now:
        return list(range(len(now))), False
    if _are_indices(before) and _are_indices(now) and old["name"] != new.name:  # class 0 of two data sets
        return [-1] * len(now), False
    from structlearn.hpc.data.tables.target_classes import spell_as_trained  # it loads pandas

    index = {name: row for row, name in enumerate(before)}
    rows = [index.get(name, -1) for name in (now if new.task == "sequence" else spell_as_trained(now, before))]
    unnamed = _are_indices(before) or _are_indices(now) or ["y"] in (before, now)  # the target of an npz file
    if max(rows) < 0 and unnamed and len(before) == len(now):
        return list(range(len(now))), True
    return rows, False


def _are_indices(labels: Sequence[str]) -> bool:
    return list(labels) == [str(number) for number in range(len(labels))]


def _layers_by_output(model: nn.Module, data: DataSet) -> set[str]:
    """Return the names of the layers with a row for each output: the last ones called, and embeddings of tokens."""
    outputs, example = data.outputs, data.example
    trial, called = deepcopy(model), list[tuple[str, nn.Module]]()
    trial.eval()
    for name, module in trial.named_modules():
        if _direct_tensors(module):
            module.register_forward_hook(lambda layer, *_, name=name: called.append((name, layer)))
    with torch.no_grad(), torch.random.fork_rng(devices=[]), suppress(TypeError):  # a custom task may call it otherwise
        ModelCall.from_signature(trial, example)(trial, example)
    found = set()
    for name, layer in reversed(called):  # a normalization may follow the output layer
        tensors = _direct_tensors(layer)
        if any(len(each) != outputs for each in tensors):
            continue
        found.add(name)
        if any(each.dim() > 1 for each in tensors):
            break
    if data.task == "sequence":
        found |= {name for name, layer in called if isinstance(layer, nn.Embedding) and len(layer.weight) == outputs}
    return found


def _direct_tensors(module: nn.Module) -> list[Tensor]:
    return [each for each in (*module.parameters(recurse=False), *module.buffers(recurse=False)) if each.dim()]


def _list_names(names: Sequence[str]) -> str:
    return ", ".join(map(repr, names[:5])) + (f", ... ({len(names)})" if len(names) > 5 else "")
