"""The copies that ``budget(copies=...)`` names: modules and lists of tensors, which follow every cut.

A script may load their saved values before or after the optimizer's state, which repeats the cuts. So a cut passes over
a copy that has other shapes than the model had. Shapes are checked in the first step, and before each new cut.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from inspect import isfunction
from typing import Any

from torch import Tensor, nn

from structlearn.rebuild.pruned_shape import all_tensors, tied_names
from structlearn.structure import Cut
from structlearn.structure.surgery import cut_copy, find_model_copy
from structlearn.training.user_loop.copy_states import attach_state_hooks
from structlearn.training.user_loop.given_model import ModuleGroup


class DeclaredCopy(ABC):
    """One entry of `copies`. `label` names it in errors."""

    def __init__(self, model: nn.Module, label: str) -> None:
        self._model, self._label = model, label

    @abstractmethod
    def _tensors(self) -> list[tuple[str, Tensor]]:
        """Return the copy's tensors, each with its name in the model."""

    @abstractmethod
    def _cut(self, cut: Cut, shifts: Mapping[str, Tensor]) -> None:
        """Prune the copy in place."""

    def check_shapes(self) -> None:
        """Raise ValueError unless the copy has the model's present shapes."""
        own = all_tensors(self._model)
        for name, tensor in self._tensors():
            if name in own and tensor.shape != own[name].shape:
                raise ValueError(
                    f"{self._label} has the shape {tuple(tensor.shape)} for {name}, and the model "
                    f"{tuple(own[name].shape)}; give a copy of this model, and resume both from the same step"
                )

    def follow(self, cut: Cut, shifts: Mapping[str, Tensor]) -> None:
        """Make a cut that the model has just had, unless the copy has loaded pruned values already."""
        for name, tensor in self._tensors():
            if any(cut.lengths.get((name, axis), length) != length for axis, length in enumerate(tensor.shape)):
                return
        self._cut(cut, shifts)


class ModuleCopy(DeclaredCopy):
    """A module that is or holds a copy; for an optimizer of several modules, a list with one for each."""

    def __init__(self, model: nn.Module, label: str, holders: Sequence[nn.Module]) -> None:
        super().__init__(model, label)
        parts = list(model) if isinstance(model, ModuleGroup) else [model]
        if len(holders) != len(parts):
            raise ValueError(
                f"{label} has {len(holders)} module(s), and the optimizer {len(parts)}; write copies=[copy] for one "
                f"model, and copies=[[copy_of_a, copy_of_b]] for [a, b]"
            )
        copies = []
        for holder, part in zip(holders, parts, strict=True):
            try:
                copies.append(find_model_copy(holder, dict(part.named_parameters())))
            except ValueError as error:
                raise ValueError(f"{label}: {error}") from None
            attach_state_hooks(copies[-1], part)
        self.module = nn.ModuleList(copies) if isinstance(model, ModuleGroup) else copies[0]

    def _tensors(self) -> list[tuple[str, Tensor]]:
        return list(self.module.named_parameters())

    def _cut(self, cut: Cut, shifts: Mapping[str, Tensor]) -> None:
        cut_copy(self.module, cut, shifts)


class TensorsCopy(DeclaredCopy):
    """A tensor for each parameter, trainable parameter or entry of the state dict. The script may replace entries."""

    def __init__(self, model: nn.Module, label: str, source: Sequence[Tensor] | Callable[[], Any]) -> None:
        super().__init__(model, label)
        self._source = source
        tensors = self._read_list()
        parameters, own = dict(model.named_parameters()), all_tensors(model)
        trainable = [name for name, parameter in parameters.items() if parameter.requires_grad]
        tied = tied_names(own)
        saved = [tied.get(name, name) for name in model.state_dict()]
        fitting = [names for names in (list(parameters), trainable, saved) if len(names) == len(tensors)]
        if not fitting:
            raise ValueError(
                f"{label} has {len(tensors)} tensors; give one for each of the model's {len(parameters)} parameters, "
                f"its {len(trainable)} trainable ones, or the {len(saved)} entries of its state_dict, in their order"
            )
        addresses = {parameter.data_ptr() for parameter in parameters.values() if parameter.numel()}
        if any(tensor.data_ptr() in addresses for tensor in tensors):
            raise ValueError(f"{label} holds the model's own weights; copy them with parameter.detach().clone()")
        self._names = fitting[0]

    def _read_list(self) -> Sequence[Tensor]:
        if not callable(self._source):
            return self._source
        tensors = self._source()
        if not isinstance(tensors, list | tuple) or not all(isinstance(tensor, Tensor) for tensor in tensors):
            raise ValueError(
                f"{self._label} has returned a {type(tensors).__name__}; a function must return a list of tensors. "
                f"Give a module itself: copies=[ema]"
            )
        return tensors

    def _tensors(self) -> list[tuple[str, Tensor]]:
        return list(zip(self._names, self._read_list(), strict=True))

    def _cut(self, cut: Cut, shifts: Mapping[str, Tensor]) -> None:
        distinct = {tensor: name for name, tensor in self._tensors()}  # tied weights may be listed twice
        for tensor, name in distinct.items():
            shifted = tensor + shifts[name].to(tensor) if name in shifts else tensor
            tensor.data = cut.carry(name, shifted.detach())


def declare_copies(model: nn.Module, entries: Sequence[Any]) -> list[DeclaredCopy]:
    """Return an object for each entry of `copies`. Raises ValueError if one is no copy of the model."""
    copies: list[DeclaredCopy] = []
    for index, entry in enumerate(entries):
        label = f"budget: copies[{index}]"
        is_list = not isinstance(entry, nn.Module) or (isinstance(model, ModuleGroup) and type(entry) is nn.ModuleList)
        if not is_list:
            copies.append(ModuleCopy(model, label, [entry]))
        elif not isfunction(entry) and isinstance(entry[0], nn.Module):
            copies.append(ModuleCopy(model, label, list(entry)))
        else:
            copies.append(TensorsCopy(model, label, entry))
    return copies
