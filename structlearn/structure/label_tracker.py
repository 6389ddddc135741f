"""Track the channel labels of every tensor in a forward pass.

Each entry of a tensor's axis has an integer label, and a union-find merges the labels of one unit. Labels also follow
in-place writes through a view into part of a tensor.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any, Final, Literal, NamedTuple

import numpy as np
from torch import Tensor

from structlearn.structure.reasons import Reason
from structlearn.torch_utils.recomputation import is_recomputing

Labels = np.ndarray[Any, np.dtype[np.int64]]
"""One number for each entry of an axis."""

FIRST_FREE_LABEL: Final = 4096
"""Labels below this value mark entries that are never pruned, with one label for each reason. Any label united with one
of them is never pruned either.
"""
Role = Literal["out", "in", "along"]
_ROLE_PRIORITY: Final = {"along": 0, "out": 1, "in": 2}
Trait = Literal["attention", "normalized", "norm_groups", "grouped", "sliced", "indirect", "extended"]
"""What sets units apart from plain channels.

"attention": they are attention heads. "normalized": a normalization takes statistics across them. "norm_groups": each
is a whole group of a GroupNorm. "grouped": each is several channels that a reshape puts together. "sliced": their axis
is taken apart by index, which only heads survive. "indirect": they pass an operator that convolutional and recurrent
networks do without. "extended": they are a recurrent state that is an argument, or pass graph operators, sampling,
equal slices, a maximum, a dot product, an in-place sum or a rule marked so. They count as "width", so that the
methods which add parameters for each set of channels add none for them. Stored models have none there.
"""
RIGID_REASON: Final = "it meets an axis of the input, or another of fixed length"
EXTENDED_REASON: Final = "they are cut only if units includes width"


class LabelUnionFind:
    """A union-find over labels that works on whole arrays; the smallest label of a class represents it."""

    def __init__(self) -> None:
        self._parent = np.arange(FIRST_FREE_LABEL, dtype=np.int64)
        self._count = FIRST_FREE_LABEL

    def __len__(self) -> int:
        return self._count

    def fresh(self, count: int) -> Labels:
        """Return `count` new labels."""
        start = self._count
        self._count += count
        if self._count > len(self._parent):
            bigger = np.arange(max(self._count, 2 * len(self._parent)), dtype=np.int64)
            bigger[: len(self._parent)] = self._parent
            self._parent = bigger
        return np.arange(start, self._count)

    def unite(self, one: Labels, other: Labels) -> None:
        """Unite the labels of `one` and `other` pairwise, with broadcasting.

        Two fixed labels (below `FIRST_FREE_LABEL`) are not merged, so each keeps its reason.
        """
        left, right = one, other
        while True:
            left, right = self.find(left), self.find(right)
            low, high = np.minimum(left, right), np.maximum(left, right)
            apart = (low != high) & (high >= FIRST_FREE_LABEL)
            left, right = low[apart], high[apart]
            self._parent[right] = left
            if _arrays_equal(self._parent[right], left):
                return
            np.minimum.at(self._parent, right, left)  # a class has several partners: the smallest comes first

    def find(self, labels: Labels) -> Labels:
        """Return, for each label, the one that represents its class."""
        found = self._parent[labels]
        while not _arrays_equal(further := self._parent[found], found):
            self._parent[labels] = found = further
        return found


def _arrays_equal(one: Labels, other: Labels) -> bool:
    """Return whether two arrays of one shape are equal. For a few hundred labels this beats numpy's comparison."""
    return one.tobytes() == other.tobytes()


class Note(NamedTuple):
    """Labels with a trait, and the reason that is given if units with it are not to be pruned."""

    labels: Labels
    trait: Trait
    why: Reason


class AxisProduct(NamedTuple):
    """One axis that a reshape makes of several, or splits into several. Only one of these factors can be pruned."""

    grid: Labels
    """The labels of the one axis, in the shape of the factors."""
    factors: list[Labels | None]
    line: tuple[str, int]


@dataclass
class TensorAxes:
    """The channel labels of one tensor.

    Attributes:
        labels: The labels of each axis, or None if its entries are not units. In a tensor that depends on the input
            (`data`), None marks a batch, spatial or input-channel axis; in a constant, it matches any axis of that
            length.
        data: Whether the tensor depends on the model's input. A labeled tensor that does not is computed from
            parameters.
        positional: Whether it is a constant whose values depend on their positions, such as a range. Units that
            meet it get other values after a cut, as the heads do from ALiBi's slopes.
        summaries: The labels that it is a statistic of, or that it was selected from. They stay prunable if it is not
            used, or only to normalize them.
        met: For the axes of a constant, the labels that they have been matched with.
        is_product: Whether it is the product of two different tensors that depend on the input.
    """

    labels: list[Labels | None]
    data: bool
    positional: bool = False
    summaries: list[Note] = field(default_factory=list)
    met: dict[int, Labels] = field(default_factory=dict)
    is_product: bool = False

    @property
    def weight(self) -> bool:
        """Whether the tensor is computed from parameters alone."""
        return not self.is_rigid and any(each is not None for each in self.labels)

    @property
    def is_rigid(self) -> bool:
        """Whether its axes without labels keep their lengths."""
        return self.data or self.positional


class LabelTracker:
    """Holds the labels of all tensors in a forward pass, for the operator rules to read and update.

    Args:
        same: The union-find of labels.
    """

    def __init__(self, same: LabelUnionFind) -> None:
        self.same = same
        self.starts: list[int] = []
        """The first label of each range of fresh labels."""
        self.owner: list[list[tuple[str, int]]] = []
        """For each range, the parameters' axes that it stands for, as (name, axis)."""
        self.notes: list[Note] = []
        self.products: list[AxisProduct] = []
        self.positional: list[tuple[Labels, Reason]] = []
        """The labels that have met a constant whose values depend on their positions."""
        self._repeated: dict[int, Labels] = {}
        self.split_results: list[Tensor] = []
        """The tensors in which an axis of units was split into several."""
        self.normalized: list[tuple[Tensor, int]] = []
        """The results of normalizations across units, each with the axis of these."""
        self.roles: dict[tuple[str, int], Role] = {}
        """The role of each axis, in the order in which roles were first seen."""
        self.line = ("", 0)
        """The file and the line of the model's code that has called the present operator."""
        self.why: list[Reason] = []
        """Reasons why entries are never cut; the index of a reason is the label of these entries."""
        self._axis_by_labels: dict[int, tuple[Labels, tuple[str, int]]] = {}
        """The labels that were made for an axis, and that axis, by the array's id."""
        self._axes_by_tensor: dict[int, tuple[Tensor, TensorAxes]] = {}

    def own(self, name: str, tensor: Tensor) -> TensorAxes:
        """Give fresh labels to every axis of a parameter or buffer, except unprunable axes of length one."""
        labels: list[Labels | None] = []
        for axis, size in enumerate(tensor.shape):
            fresh = None
            if size > 1:
                self.owner.append([(name, axis)])
                self.starts.append(len(self.same))
                fresh = self.same.fresh(size)
                self._axis_by_labels[id(fresh)] = fresh, (name, axis)
            labels.append(fresh)
        return self.put(tensor, TensorAxes(labels, data=False))

    def derived(self, size: int, *sources: Labels) -> Labels:
        """Return fresh labels for an axis that is made of others, and passes its roles on to these."""
        owners = [key for each in sources for key in self.owning_axes(each)]
        self.owner.append(owners)
        self.starts.append(len(self.same))
        return self.same.fresh(size)

    def repetition(self, size: int, *, data: bool) -> Labels:
        """Return fresh labels for an axis that repeats one value, and so can have any length."""
        labels = self.derived(size)
        self._repeated[id(labels)] = labels
        self.note([labels] * data, "indirect", RIGID_REASON)
        return labels

    def is_repetition(self, labels: Labels | None) -> bool:
        """Return whether :meth:`repetition` has made these labels."""
        return id(labels) in self._repeated

    def note(self, labels: Sequence[Labels | None], trait: Trait, why: str) -> None:
        """Record a trait of these labels."""
        self.notes += [Note(each, trait, self.reason(why)) for each in labels if each is not None]

    def note_extended(self, labels: Sequence[Labels | None]) -> None:
        """Record the trait "extended"."""
        self.note(labels, "extended", EXTENDED_REASON)

    def reason(self, why: str | Reason) -> Reason:
        """Return a text as a reason at the present line."""
        return Reason(why, *self.line) if isinstance(why, str) else why

    def put(self, tensor: Tensor, axes: TensorAxes) -> TensorAxes:
        """Record the axes of a tensor."""
        self._axes_by_tensor[id(tensor)] = tensor, axes  # the tensor, too: without it another one could get its id
        return axes

    def get(self, tensor: Tensor | None) -> TensorAxes:
        """Return the labels of a tensor. An unknown tensor predates the forward pass, and is never pruned."""
        known = self._axes_by_tensor.get(id(tensor))
        if known is not None or tensor is None:
            return known[1] if known is not None else TensorAxes([], data=False)
        why = "they meet a tensor that is neither a parameter nor a buffer"
        return TensorAxes([self.tied(size, why) if size > 1 else None for size in tensor.shape], data=False)

    def aliases(self, tensor: Tensor) -> list[tuple[Tensor, TensorAxes]]:
        """Return the other tensors that share a tensor's memory."""
        storage = tensor.untyped_storage()._cdata  # noqa: SLF001  what identifies memory on the meta device, too
        return [
            (other, axes)
            for other, axes in self._axes_by_tensor.values()
            if other is not tensor and other.layout == tensor.layout and other.untyped_storage()._cdata == storage  # noqa: SLF001
        ]

    def mark(self, labels: Labels | None, role: Role) -> None:
        """Assign a role to the parameter axes that these labels were created for.

        If an axis gets several roles (tied weights), "in" takes precedence over "out". A derivative in the forward pass
        uses each weight transposed, which changes no role.
        """
        if labels is None or not self.starts:
            return
        for key in self.owning_axes(labels):
            before = self.roles.get(key)
            if before is None or (_ROLE_PRIORITY[role] > _ROLE_PRIORITY[before] and not is_recomputing()):
                self.roles[key] = role

    def owning_axes(self, labels: Labels) -> list[tuple[str, int]]:
        """Return the axes that these labels were made for."""
        if (whole := self._axis_by_labels.get(id(labels))) is not None:
            return [whole[1]]
        numbers = np.unique(np.searchsorted(self.starts, labels[labels >= FIRST_FREE_LABEL], side="right")) - 1
        return [key for number in numbers for key in self.owner[number]]

    def free(self, labels: Labels | None) -> bool:
        """Return whether any of these labels is still prunable, as far as is known."""
        return labels is not None and bool((self.same.find(labels) >= FIRST_FREE_LABEL).any())

    def is_one_free_axis(self, labels: Labels | None) -> bool:
        """Return whether these labels are still prunable, and all come from one axis of one parameter."""
        return labels is not None and self.free(labels) and len(self.owning_axes(labels)) == 1

    def tie(self, labels: Sequence[Labels | None], why: str | Reason) -> None:
        """Fix these labels, so that they are never pruned, for the reason `why`."""
        for each in labels:
            if each is not None:
                self.same.unite(each, self.tied(1, why))

    def lose(self, axes: TensorAxes, axis: int, size: int, why: str) -> Labels | None:
        """Fix an axis whose labels an operator cannot carry over, and return the labels of the resulting axis.

        An axis computed from parameters gets fixed labels, since None would mark it as a constant.
        """
        self.tie([axes.labels[axis]], why)
        return None if axes.is_rigid or axes.labels[axis] is None or size == 1 else self.tied(size, why)

    def tied(self, size: int, why: str | Reason) -> Labels:
        """Return `size` labels for entries that are never pruned."""
        why = self.reason(why)
        if why not in self.why:
            self.why.append(why)
        return np.full(size, min(self.why.index(why), FIRST_FREE_LABEL - 1))

    def meet(self, places: Sequence[tuple[TensorAxes, int]], why: str) -> Labels | None:
        """Unite the labels of axes that must match, and return the labels to use from here on."""
        found = [labels for axes, axis in places if (labels := axes.labels[axis]) is not None]
        if not found:
            return None
        for other in found[1:]:
            self.same.unite(found[0], other)
        for axes, axis in places:
            if axes.labels[axis] is None and axes.data:
                self.tie(found, why)
            elif axes.labels[axis] is None and axes.positional:
                self.positional.append((found[0], self.reason("they meet values that depend on their position")))
            elif axes.labels[axis] is None:  # one constant has one length, wherever it is used
                self.same.unite(found[0], axes.met.setdefault(axis % len(axes.labels), found[0]))
        return found[0]


@dataclass(frozen=True)
class OperatorCall:
    """One call of an operator.

    Attributes:
        name: The operator's name, such as aten.mm.
        args: Its positional arguments.
        kwargs: Its keyword arguments.
        results: The tensors that it returned.
    """

    name: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    results: list[Tensor]

    def argument(self, place: int, name: str, default: Any) -> Any:
        """Return an argument that is given by position or by name."""
        return self.args[place] if len(self.args) > place else self.kwargs.get(name, default)

    def of(self, *args: Any) -> OperatorCall:
        """Return the same call with only these arguments."""
        return OperatorCall(self.name, args, {}, self.results)

    @property
    def tensors(self) -> list[Tensor]:
        """The tensors among its arguments."""
        return find_tensors(self.args, self.kwargs)


def find_tensors(*values: Any) -> list[Tensor]:
    """Return the tensors among values, including those in lists, mappings and objects."""
    found: list[Tensor] = []
    seen: set[int] = set()
    waiting = list(reversed(values))
    while waiting:
        value = waiting.pop()
        if isinstance(value, Tensor):
            found.append(value)
            continue
        inside = _children(value)
        if inside and id(value) not in seen:
            seen.add(id(value))
            waiting.extend(reversed(inside))
    return found


def _children(value: Any) -> list[Any]:
    if isinstance(value, list | tuple | set | frozenset):
        return list(value)
    if isinstance(value, Mapping):
        return list(value.values())
    if isinstance(value, type | ModuleType) or not hasattr(value, "__dict__"):
        return []
    return list(vars(value).values())


def track_inplace_write(tracker: LabelTracker, name: str, changed: Tensor, others: list[Tensor]) -> None:
    """Handle an in-place operator: tensors that share memory with `changed` get the labels that are written."""
    new = _written_labels(tracker, changed, others)
    if name == "aten.copy_" and not new and tracker.get(others[0]).data and not tracker.get(changed).data:
        for _, axes in tracker.aliases(changed):  # as in circular padding of the input
            axes.data |= not axes.weight
    if not (bases := tracker.aliases(changed) if new else []):
        return
    if name == "aten.copy_" and all(_shares_axes(changed, new, tensor, axes) for tensor, axes in bases):
        _label_filled(tracker, changed, new)
        return
    if all(axes.data for _, axes in bases) and not any(map(tracker.free, new.values())):
        # Only fixed axes are new, such as the positions in `x += residual`. To the aliases, these are fixed already.
        for tensor in (*others, *(base for base, _ in bases)):
            tracker.note_extended(tracker.get(tensor).labels)
        return
    for _, axes in bases:
        tracker.tie(axes.labels, f"{name} writes into a part of them")
        axes.data = True
    for other in others:
        tracker.tie(tracker.get(other).labels, f"{name} writes them into a part of something")


def _label_filled(tracker: LabelTracker, view: Tensor, new: dict[int, Labels]) -> None:
    for base, axes in tracker.aliases(view):
        axes.data = True
        for axis, labels in new.items():
            axes.labels[axis] = labels
        if base.dim() != view.dim():
            tracker.note_extended(axes.labels)


def _written_labels(tracker: LabelTracker, changed: Tensor, others: list[Tensor]) -> dict[int, Labels]:
    """Return the labels that come to axes without any, by the axis, counted from the end."""
    target_labels, new = tracker.get(changed).labels, {}
    for other in others:
        for back, labels in enumerate(reversed(tracker.get(other).labels), 1):
            if labels is not None and len(target_labels) >= back and target_labels[-back] is None:
                new[-back] = labels
    return new


def _shares_axes(view: Tensor, new: dict[int, Labels], whole: Tensor, axes: TensorAxes) -> bool:
    """Return whether a tensor that was constant until now has the same axes as its view.

    Padded sequences are filled through such views, and the outputs of a loop by ``outputs[:, step] = state``.
    """
    return (
        whole.dim() >= view.dim()
        and not axes.data
        and all(
            axes.labels[axis] is None
            and whole.shape[axis] == view.shape[axis]
            and whole.stride(axis) == view.stride(axis)
            for axis in new
        )
    )
