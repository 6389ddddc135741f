"""Copies of frozen weights that take no memory, for trial passes.

A trained weight has a gradient and optimizer state, so a step has room for its copy. A frozen one has neither. Its
lazy copy notes cuts and other changes, and computes its values from the original for each operator that reads them.

Rejected: the meta device or zeros, since forward passes read values; and a copy on the host, which saves nothing on a
CPU, and fails for a model that names its device.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from operator import itemgetter
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from structlearn.torch_utils.shards import has_shards

type Change = Callable[[Tensor], Tensor]

MIN_LAZY_ENTRIES: Final = 1 << 16
PARTS: Final = 20
"""A weight is dominant if it is more than one of so many parts of its model. A device never holds it twice."""
MAX_RECOMPUTATIONS: Final = 8
"""An edited weight that is read more often, as in a loop over time, is kept: an edit may be slow."""


def large_frozen_weights(model: nn.Module) -> list[nn.Parameter]:
    """Return the ordinary frozen parameters whose copies are worth avoiding."""
    return [
        weight
        for weight in model.parameters()
        if not weight.requires_grad
        and type(weight) is nn.Parameter
        and weight.numel() >= MIN_LAZY_ENTRIES
        and weight.layout == torch.strided
        and weight.is_floating_point()
        and not weight.is_meta
        and (weight.is_contiguous() or weight.is_contiguous(memory_format=torch.channels_last))
    ]


def dominant_weights(model: nn.Module) -> set[nn.Parameter]:
    """Return the frozen weights on a device that are too large a part of the model to be there twice."""
    on_device = [weight for weight in large_frozen_weights(model) if not weight.is_cpu]
    if not on_device:
        return set()
    entries = sum(parameter.numel() for parameter in model.parameters())
    return {weight for weight in on_device if weight.numel() * PARTS > entries}


def memo_with_lazy_weights(model: nn.Module) -> dict[int, Any]:
    """Return a memo for `deepcopy` with lazy copies of large frozen weights, which must not change while these live."""
    if has_shards(model):  # its copies have only shapes
        return {}
    dominant, memo = dominant_weights(model), {}
    for weight in large_frozen_weights(model):
        recipe = _Recipe(weight.data, torch.device("cpu") if weight in dominant else weight.device)
        memo[id(weight)] = nn.Parameter(_lazy_weight(weight.data, recipe), requires_grad=False)
    for module in model.modules():
        if isinstance(module, nn.RNNBase):  # cuDNN moves their memory
            for weight in module.parameters():
                memo.pop(id(weight), None)
    return memo


def edit_weight(weight: Tensor, edit: Change) -> None:
    """Apply a repeatable function that changes a tensor in place and returns it. A lazy weight only notes it."""
    if isinstance(weight, LazyWeight) and weight.can_defer:
        weight.recipe = replace(weight.recipe, changes=(*weight.recipe.changes, edit), is_edited=True)
    else:
        edit(weight)


@dataclass
class _Recipe:
    """How the values of a lazy weight follow from the original. The weight's views share it."""

    source: Tensor
    workplace: torch.device
    """Where the changes are computed."""
    changes: tuple[Change, ...] = ()
    is_edited: bool = False
    """Whether any change is in place."""
    is_own: bool = False
    """Whether `source` belongs to the copy, and so may be written to."""
    reads: int = field(default=0, init=False)

    def read(self) -> Tensor:
        self.reads += 1
        if self.is_edited and self.reads > MAX_RECOMPUTATIONS:
            self.keep()
        return self._compute() if self.changes else self.source

    def keep(self) -> None:
        """Become an ordinary copy."""
        if not self.is_own:
            self.source = self._compute().to(self.source.device, copy=True)
            self.changes, self.is_own = (), True

    def _compute(self) -> Tensor:
        values = self.source.to(self.workplace, copy=self.is_edited)
        for change in self.changes:
            values = change(values)
        return values


class LazyWeight(Tensor):
    """A lazy copy of a weight, or a view of one. An operator that writes to it gives it memory of its own.

    Attributes:
        stand_in: An ordinary tensor of this shape, strides and device in the original's memory. Only a kernel that
            bypasses torch's operators sees its values.
        recipe: Gives the values of the whole weight.
        views: Lead from these to this tensor.
    """

    stand_in: Tensor
    recipe: _Recipe
    views: tuple[Change, ...]

    @property
    def can_defer(self) -> bool:
        """Whether this is a whole weight without memory of its own."""
        return not self.views and not self.recipe.is_own

    def selected(self, select: Change, *, keeps_rows: bool) -> LazyWeight:
        """Return the lazy result of a function that copies some of a tensor's entries, on any device.

        With `keeps_rows`, it leaves the first axis alone.
        """
        like = select(torch.empty_like(self.stand_in, device="meta"))
        if keeps_rows and self.recipe.is_edited and self.is_contiguous():  # the edit has made a copy already
            select = partial(_select_in_place, select, like.shape)
        recipe = replace(self.recipe, changes=(*self.recipe.changes, select))
        return _lazy_weight(self.stand_in.as_strided(like.shape, like.stride()), recipe)

    def read(self, *, anywhere: bool = False) -> Tensor:
        """Return the values, only to be read. With `anywhere`, those of a dominant weight may stay on the host."""
        values = self.recipe.read()
        if not anywhere:  # before the views, which may expand it
            values = values.to(self.device)
        for view in self.views:
            values = view(values)
        return values

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "data":  # this assignment is no operator
            if not isinstance(value, LazyWeight):
                self.recipe, self.views = _Recipe(value.detach(), value.device, is_own=True), ()
            else:
                self.recipe, self.views, value = value.recipe, value.views, value.stand_in
            self.stand_in = value.detach()
        super().__setattr__(name, value)

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        values = self.detach().clone()
        return nn.Parameter(values, self.requires_grad) if isinstance(self, nn.Parameter) else values

    def numpy(self, *, force: bool = False) -> Any:
        """Return a copy as an array. Torch's own method refuses subclasses."""
        return self.clone().numpy(force=force)

    def tolist(self) -> Any:
        """Return the values as lists. Torch's own method refuses subclasses."""
        return self.clone().tolist()

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        name, kwargs = str(func.overloadpacket), kwargs or {}
        if name == "aten._has_compatible_shallow_copy_type":  # asked before an assignment to `data`
            target, value = args
            if not isinstance(target, cls):  # it would get the original's memory
                value.recipe.keep()
                value.data = value.read()
            return True
        if name in {"aten.empty_like", "aten.new_empty"}:
            return func(args[0].stand_in, *args[1:], **kwargs)
        if name == "aten.detach":
            return _lazy_weight(args[0].stand_in, args[0].recipe, args[0].views)
        if func.is_view and isinstance(args[0], cls):
            return _lazy_view(args[0], lambda tensor: func(tensor, *args[1:], **kwargs))
        return _run_on_values(func, args, kwargs)


def _run_on_values(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run an operator that reads or writes lazy weights."""
    name = str(func.overloadpacket)
    if name == "aten.embedding" and isinstance(args[0], LazyWeight):
        table = args[0].read(anywhere=True)
        return func(table, args[1].to(table.device), *args[2:], **kwargs).to(args[0].device)
    if name in {"aten.mm", "aten.addmm"} and isinstance(args[-1], LazyWeight) and not kwargs:
        return _product(func, *args)
    written: list[Any] = [kwargs, args[0]] if name.endswith("_") else [kwargs]  # outputs are keyword arguments
    if func.namespace != "aten":  # its name does not tell
        written.append(args)
    for tensor in tree_leaves(written):
        if isinstance(tensor, LazyWeight):
            tensor.recipe.keep()
    given, options = tree_map_only(LazyWeight, LazyWeight.read, (args, kwargs))
    result = func(*given, **options)
    if torch.Tag.inplace_view in func.tags:
        args[0].data = result
    return result


def _lazy_weight(stand_in: Tensor, recipe: _Recipe, views: tuple[Change, ...] = ()) -> LazyWeight:
    weight = stand_in.as_subclass(LazyWeight)
    weight.stand_in, weight.recipe, weight.views = stand_in, recipe, views
    return weight


def _lazy_view(weight: LazyWeight, view: Callable[[Tensor], Any]) -> LazyWeight | list[LazyWeight]:
    """Return the result of an operator that gives one view, or a list of them."""
    stand_in = view(weight.stand_in)
    if isinstance(stand_in, Tensor):
        return _lazy_weight(stand_in, weight.recipe, (*weight.views, view))
    return [
        _lazy_weight(part, weight.recipe, (*weight.views, view, itemgetter(number)))
        for number, part in enumerate(stand_in)
    ]


def _select_in_place(select: Change, shape: torch.Size, values: Tensor) -> Tensor:
    result = values.flatten()[: shape.numel()].view(shape)
    # Rows only move towards the front, so none is overwritten before it is read.
    for target, rows in zip(result.chunk(PARTS), values.chunk(PARTS), strict=True):
        target.copy_(select(rows))
    return result


def _product(multiply: Callable[..., Tensor], *arguments: Any) -> Tensor:
    """Return `mm` or `addmm` with a lazy last argument. From the host, that comes some columns at a time."""
    *biases, inputs, weight = arguments
    matrix = weight.read(anywhere=True)
    if matrix.device == weight.device:
        return multiply(*biases, inputs, matrix)
    result: Tensor = inputs.new_empty(len(inputs), matrix.shape[1])
    width = matrix.shape[1] // PARTS + 1
    for start in range(0, matrix.shape[1], width):
        columns = slice(start, start + width)
        added = [bias.expand_as(result)[:, columns] for bias in biases]
        result[:, columns] = multiply(*added, inputs, matrix[:, columns].to(weight.device))
    return result
