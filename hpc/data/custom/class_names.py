"""Class names of a user's datasets, and matching of parts that number their classes differently."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data.custom.arrays import Array, readable_by_numpy
from structlearn.hpc.data.custom.target_encoding import (
    RANK_SHARE_ADVICE,
    TargetEncoding,
    check_class_numbers,
    check_two_classes,
    count_classes,
    numbered_labels,
    without_ignored,
)
from structlearn.hpc.data.dataset import PartName
from structlearn.hpc.data.integer_targets import check_not_quantities
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.data.reading.subsets import is_subset
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX

ClassNames = dict[int, str]
"""The name of each class number."""
KEPT_CLASSES_KEY: Final = "classes_kept"
"""Key in a dataset's metadata: the classes of its pairs were not renumbered."""


class NamedTargets(NamedTuple):
    """Class numbers and their names. `names` is empty if the dataset does not name them."""

    numbers: Array
    names: ClassNames


def stored_targets(dataset: Any) -> Any:
    """Return a dataset's ``targets`` attribute, looking through torch's Subset; None if it has none."""
    if is_subset(dataset):
        inner = stored_targets(dataset.dataset)
        return None if inner is None else np.asarray(inner)[np.asarray(dataset.indices)]
    return readable_by_numpy(getattr(dataset, "targets", None))


def encode_classes(
    encoding: TargetEncoding,
    datasets: Mapping[PartName, Any],
    targets: Mapping[PartName, Array],
    name: str,
    prior: PriorTraining,
    config: CustomData,
    *,
    sizes_model: bool,
    largest_token: int,
) -> tuple[TargetEncoding, dict[PartName, Tensor]]:
    """Return the encoding of pairs with its classes, and the class of each sample. Parts are matched by name.

    A custom model with outputs of its own gives the numbers their meaning, so they are kept for it.

    Args:
        encoding: the encoding that has checked the targets.
        datasets: the user's object for each part.
        targets: the classes of their samples.
        name: name of the user's function, for errors.
        prior: the model's prior training.
        config: the ``data`` section.
        sizes_model: whether the model gets its number of outputs from the data.
        largest_token: the largest int64 input of some samples; 0 without such inputs.

    Raises:
        ConfigError: there is only one class, one does not occur in training, they cannot be matched, or they look
            like quantities.
    """
    is_text = any(values.dtype.kind == "U" for values in targets.values())
    if not (config.convert_inputs or config.encode_targets or sizes_model or is_text):
        return _keep_classes(encoding, datasets, targets, name, prior)
    matched, names = _match_parts(datasets, targets, name, new_classes=bool(prior.evaluated))
    encoding = encoding.with_classes(_distinct_classes(matched, name, prior))
    labels = tuple(names.get(int(label), "") for label in encoding.labels) if names else ("",)
    if not all(labels):
        if config.task == "auto" and targets["train"].dtype.kind in "iu" and sizes_model and not prior.classes:
            check_not_quantities(without_ignored(targets["train"]), largest_token, f"the targets of {config.name}")
    elif prior.classes and all(map(str.isdecimal, prior.classes)) and set(labels).isdisjoint(prior.classes):
        note = f"{name}: the run knows its classes by number only, so their names are not compared"
        encoding = replace(encoding, notes=(note,))
    else:
        encoding = replace(encoding, labels=labels)
    return encoding, {part: encoding.encode(column, name) for part, column in matched.items()}


def _keep_classes(
    encoding: TargetEncoding,
    datasets: Mapping[PartName, Any],
    targets: Mapping[PartName, Array],
    name: str,
    prior: PriorTraining,
) -> tuple[TargetEncoding, dict[PartName, Tensor]]:
    """Return the result of :func:`encode_classes` for classes that keep their numbers."""
    numbers = {part: values.astype(np.int64) for part, values in targets.items()}
    scans = {part: encoding.scan(values) for part, values in numbers.items()}
    check_class_numbers(scans, name)
    matched, names = _match_parts(datasets, numbers, name, new_classes=True)
    for part, values in numbers.items():
        if not np.array_equal(matched[part], values):
            raise ConfigError(
                f"{name}: the classes of {part!r} have other numbers than those of the same names in 'train'; number "
                f"them alike, or set data.encode_targets: true to match them by name"
            )
    count, trained, notes = count_classes(scans), scans["train"].values, list[str]()
    if not prior.evaluated:
        check_two_classes(trained, numbers["train"], f"{name}: the targets of 'train'")
        if len(trained) < count:
            notes.append(
                f"data: training has {len(trained):,} classes, which keep their numbers, so the model needs {count:,} "
                f"outputs; data.encode_targets: true numbers them from 0 without gaps"
            )
    is_named = all(number in names for number in range(count))
    labels = tuple(names[number] for number in range(count)) if is_named else numbered_labels(count)
    encoding = replace(encoding, labels=labels, notes=tuple(notes), details={KEPT_CLASSES_KEY: True})
    return encoding, {part: torch.from_numpy(values) for part, values in numbers.items()}


def _distinct_classes(columns: Mapping[PartName, Array], name: str, prior: PriorTraining) -> Array:
    """Return the sorted classes of training; for a model that is only evaluated, those of all parts, however few."""
    found = {part: np.unique(column) for part, column in columns.items()}
    if str(IGNORE_INDEX) not in prior.classes:  # a model that has this class keeps it
        found = {part: without_ignored(values) for part, values in found.items()}
    known = found["train"]
    if prior.evaluated:
        known = np.unique(np.concatenate(list(found.values())))
    else:
        check_two_classes(known, columns["train"], f"{name}: the targets of 'train'")
    for part, values in found.items():
        what = f"{name}: the targets of {part!r}"
        if (values.dtype.kind == "U") != (known.dtype.kind == "U"):
            raise ConfigError(f"{what} are {values.dtype}, but those of 'train' {known.dtype}; give one kind")
        unknown = np.setdiff1d(values, known)
        if len(unknown):
            raise _untrained_class(name, part, str(unknown[0]))
    return known


def _untrained_class(name: str, part: PartName, label: str) -> ConfigError:
    return ConfigError(
        f"{name}: the targets of {part!r} have the class {label!r}, which does not occur in 'train'; leave its "
        f"samples out, or give some of them to training. {RANK_SHARE_ADVICE}"
    )


def _match_parts(
    datasets: Mapping[PartName, Any], targets: Mapping[PartName, Array], name: str, *, new_classes: bool
) -> tuple[dict[PartName, Array], ClassNames]:
    """Renumber the targets of all parts like the training part, and return them with the class names.

    A part without names is assumed to be numbered like the training part. With `new_classes`, a part may contain
    classes that no training sample has.
    """
    if any(values.dtype.kind not in "iu" for values in targets.values()):
        return dict(targets), {}
    matched: dict[PartName, Array] = {}
    names: ClassNames = {}
    for part in sorted(targets, key=lambda part: part != "train"):
        named = _name_targets(datasets[part], targets[part].reshape(-1), np.arange(len(targets[part])), name)
        matched[part], names = named if part == "train" else _renumber_classes(named, names, name)
        unknown = [names[each] for each in np.setdiff1d(matched[part], matched["train"]).tolist() if each in names]
        if unknown and not new_classes:
            raise _untrained_class(name, part, unknown[0])
    return matched, names


def _name_targets(dataset: Any, numbers: Array, rows: Array, name: str) -> NamedTargets:
    """Return the class numbers of a dataset's samples `rows` in a single numbering, with their names."""
    if names := _declared_names(dataset, numbers, rows):
        return NamedTargets(numbers, names)
    if is_subset(dataset):
        return _name_targets(dataset.dataset, numbers, np.asarray(dataset.indices)[rows], name)
    if isinstance(dataset, ConcatDataset):
        starts = [0, *dataset.cumulative_sizes]
        joined, rows = numbers.astype(np.result_type(numbers, np.int64)), rows % len(dataset)
        for member, start, stop in zip(dataset.datasets, starts, starts[1:], strict=False):
            inside = (start <= rows) & (rows < stop)
            named = _name_targets(member, numbers[inside], rows[inside] - start, name)
            joined[inside], names = _renumber_classes(named, names, name) if names else named
        return NamedTargets(joined, names)
    for inner in (getattr(dataset, key, None) for key in ("dataset", "subset")):  # a wrapper that transforms inputs
        if (stored := stored_targets(inner)) is not None and np.shape(stored) == (len(dataset),):
            return _name_targets(inner, numbers, rows, name)
    return NamedTargets(numbers, {})


def _declared_names(dataset: Any, numbers: Array, rows: Array) -> ClassNames:
    """Return the names that ``class_to_idx`` or ``classes`` gives to the numbers that a dataset returns."""
    tables: list[ClassNames] = []
    mapping, classes = getattr(dataset, "class_to_idx", None), getattr(dataset, "classes", None)
    if isinstance(mapping, Mapping) and len(set(mapping.values())) == len(mapping):
        tables.append({number: str(label) for label, number in mapping.items()})
    holds_samples = isinstance(dataset, tuple) and "classes" in getattr(dataset, "_fields", ())
    if not holds_samples and (isinstance(classes, Sequence | np.ndarray) or hasattr(classes, "tolist")):
        tables.append(dict(enumerate(map(str, classes))))  # type: ignore[arg-type]
    stored = stored_targets(dataset) if tables else None
    stored = np.asarray(stored)[rows] if stored is not None and np.shape(stored) == (len(dataset),) else numbers
    for names in tables:
        if not np.array_equal(stored, numbers) and set(stored.tolist()) <= names.keys():  # a target_transform
            pairs = set(zip(numbers.tolist(), stored.tolist(), strict=True))
            moved = {number: names[before] for number, before in pairs if number >= 0}
            return moved if len(moved) == sum(number >= 0 for number, _ in pairs) else {}
        if set(np.unique(numbers[numbers >= 0]).tolist()) <= names.keys():
            return names
    return {}


def _renumber_classes(named: NamedTargets, names: ClassNames, name: str) -> NamedTargets:
    """Renumber classes according to `names`. Classes that are not in it get new numbers."""
    if not names or named.names.items() <= names.items():
        return NamedTargets(named.numbers, names)
    position = {label: number for number, label in names.items()}
    if len(position) < len(names) or len(set(named.names.values())) < len(named.names):
        raise ConfigError(
            f"{name}: the datasets number their classes differently, and two classes have the same name, so that they "
            f"cannot be matched; give each class a name of its own"
        )
    first = int(max(names)) + 1
    position |= {
        label: first + i for i, label in enumerate(each for each in named.names.values() if each not in position)
    }
    values, inverse = np.unique(named.numbers, return_inverse=True)
    numbers = np.array([position[named.names[each]] if each in named.names else each for each in values.tolist()])
    return NamedTargets(numbers[inverse], {number: label for label, number in position.items()})
