"""The targets of custom data, in samples of any form: inferring the task from them, and encoding them for its loss.

Before the run, a reader calls :func:`infer_task`, then ``TargetEncoding.check`` and ``scan`` on the targets that it
reads, and ``fit`` on the scans. During the run it calls ``check`` and ``encode``. Regression targets stay in their
units here: ``TargetScaler`` is fitted after the split, and standardizes them on the device.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Self

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.data.custom.arrays import COMPLEX_ADVICE, Array, to_finite_float32, to_tensor
from structlearn.hpc.data.custom.masks import (
    MAX_UNCHECKED_CLASSES,
    WHITE,
    MaskCounts,
    encode_masks,
    find_mask_classes,
    to_masks,
)
from structlearn.hpc.data.dataset import PartName, Task
from structlearn.hpc.data.integer_targets import are_mostly_distinct
from structlearn.hpc.data.multilabel_targets import check_labels_vary, mark_unknown_labels, multilabel_targets
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.data.reading.lazy_rows import Rows, row_blocks
from structlearn.hpc.data.stratified_sampling import BLOCK_SAMPLES
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import iter_tensors

MAX_CLASSES: Final = 2_000_000
"""Limit on class numbers. Larger numbers are identifiers or quantities."""
_MULTI_LABEL: Final = (
    "for multi-label targets set data.task: multilabel, whose loss is BCEWithLogitsLoss; if a single 1 marks the "
    "class, take argmax(1)"
)
_MASKS: Final = "for masks with a class for each pixel set data.task: segmentation"
RANK_SHARE_ADVICE: Final = "If 'train' is one rank's share, return all samples instead, and set data.partition"
SOFT_LABELS_NOTE: Final = (
    "data: each target is a row of numbers that add up to 1, and they are trained as a regression. If they are soft "
    "labels, as MixUp makes them, set data.task: classification"
)
_TARGET_AXES: Final[Mapping[Task, tuple[range, str]]] = {
    "sequence": (range(2, 3), "a class at each position, (samples, positions)"),
    "multilabel": (range(1, 3), "0 or 1 for each label, (samples, labels)"),
    "segmentation": (range(2, 6), "a class for each pixel, (samples, height, width)"),
}
"""The number of axes that the targets of a task may have, and their description."""


class SoftLabelsError(ConfigError):
    """The targets of a classification are probabilities. Only the reader of trees takes those, for training."""


def are_soft_labels(targets: Array, *, one_hot: bool = False) -> bool:
    """Return whether targets are rows of class probabilities. Only with `one_hot` may they all be 0 or 1."""
    if targets.ndim != 2 or targets.shape[1] < 2 or targets.dtype.kind != "f":
        return False
    rows = np.asarray(targets[:BLOCK_SAMPLES], np.float32)
    return bool((rows >= 0).all() and np.allclose(rows.sum(1), 1, atol=0.01)) and (one_hot or not _is_integral(rows))


def infer_task(batches: Sequence[Array], inputs: Any, what: str, *, guesses: bool = False) -> Task:
    """Infer the task from training targets.

    Args:
        batches: the targets as they are given; with `guesses` of several batches, else as one.
        inputs: the inputs of the first batch, or of some of its samples.
        what: name of the targets, for errors.
        guesses: read doubtful targets as transformers does, because the model may bring its own loss.

    Raises:
        ConfigError: the task is ambiguous.
    """
    targets = batches[0]
    _refuse_complex(targets, what)
    task = guess_task(batches, inputs) if guesses else _certain_task(targets, inputs)
    if task is not None:
        return task
    single = targets.shape[1:] in {(), (1,)}
    found = f"{targets.dtype} {targets.shape}"
    if targets.ndim == 2 and not single and are_flags([np.nan_to_num(each) for each in batches]):
        raise ConfigError(
            f"data.task: {what} are whole numbers ({found}), all zeros and ones, which suit several tasks; set "
            f"data.task: multilabel, sequence or regression. The multi-label loss is BCEWithLogitsLoss; if a single 1 "
            f"marks the class, take argmax(1)"
        )
    advice = f"; {_MASKS}" if targets.ndim > 2 else ""
    raise ConfigError(
        f"data.task: {what} are whole numbers ({found}), which may be classes or quantities; set data.task: "
        f"{'classification' if single else 'sequence'}, or regression{advice}"
    )


def _refuse_complex(targets: Array, what: str) -> None:
    if targets.dtype.kind == "c":
        raise ConfigError(f"{what} are {targets.dtype}, but {COMPLEX_ADVICE}")


def _certain_task(targets: Array, inputs: Tensor) -> Task | None:
    if targets.dtype.kind == "U":
        return "classification"
    if targets.dtype.kind == "f":
        return None if _is_integral(targets) else "regression"
    if targets.shape[1:] in {(), (1,)} and not are_mostly_distinct(len(np.unique(targets)), len(targets)):
        return "classification"
    if inputs.dtype == torch.int64 and inputs.shape[1:] == targets.shape[1:]:
        return "sequence"
    by_pixel = targets.ndim > 2 and targets.shape[1:] == inputs.shape[2:]
    if by_pixel and all(((block < MAX_UNCHECKED_CLASSES) | (block == WHITE)).all() for block in row_blocks(targets)):
        return "segmentation"  # larger numbers may be an image
    return None


def guess_task(batches: Sequence[Array], inputs: Any) -> Task | None:
    """Return the task that transformers would take the targets for; None if they suit several."""
    targets, shapes = batches[0], {batch.shape[1:] for batch in batches}
    if targets.dtype.kind == "f":
        if not are_flags(batches):
            return "regression"
        if isinstance(inputs, Tensor):  # the model does not get the targets of a pair
            return None
        return "multilabel" if targets.ndim == 2 and targets.shape[1] > 1 else "regression"
    if shapes <= {(), (1,)}:
        return "classification"
    if targets.ndim > 2:
        return "segmentation"
    by_position = any(tensor.shape[:2] == targets.shape for tensor in iter_tensors(inputs))
    return "sequence" if by_position or len(shapes) > 1 or not are_flags(batches) else None


def are_flags(batches: Sequence[Array]) -> bool:
    """Return whether all targets are 0, 1 or ignored."""
    return all(np.isin(block, (0, 1, IGNORE_INDEX)).all() for targets in batches for block in row_blocks(targets))


def largest_token(inputs: Rows | None) -> int:
    """Return the largest of inputs that are tokens; 0 for other inputs."""
    if inputs is None or inputs.dtype != torch.int64 or not inputs.shape.numel():
        return 0
    return int(inputs.max()) if isinstance(inputs, Tensor) else max(map(largest_token, row_blocks(inputs)))


@dataclass(frozen=True, eq=False, slots=True)
class TargetScan:
    """What is kept of targets that are read before the run. Tokens and masks would not fit into memory.

    Attributes:
        values: the sorted classes that occur, without -100; of tokens only the extremes.
        rows: the target of each sample that was read; of tokens and masks, the fraction that is not ignored.
        masks: the number of pixels of each value in each mask, if the encoding is strict.
        largest_token: the largest input that shares its vocabulary with the targets.
        samples: the number of samples, read or not; None if it is not known.
    """

    values: Array
    rows: Array
    masks: Sequence[MaskCounts] = ()
    largest_token: int = 0
    samples: int | None = None

    @classmethod
    def join(cls, scans: Sequence[TargetScan]) -> Self:
        """Concatenate the scans of consecutive samples."""
        return cls(
            np.unique(np.concatenate([scan.values for scan in scans])),
            np.concatenate([scan.rows for scan in scans]),
            [counts for scan in scans for counts in scan.masks],
            max(scan.largest_token for scan in scans),
        )

    @property
    def is_complete(self) -> bool:
        """Whether all samples were read."""
        return len(self.rows) == self.samples


@dataclass(frozen=True, eq=False)
class TargetEncoding:
    """How the targets that a user gives become those that the loss takes.

    - classification: int64 (N,), indices into `class_values`;
    - sequence: int64 (N, T), unchanged; the outputs are all numbers up to the largest target or input token;
    - segmentation: int64 (N, *size), with `white` for 255;
    - multilabel: float32 (N, K), from 0 to 1;
    - regression: float64 of any shape (float32 if given as float32); scalars become (N, 1).

    The class -100 marks padding or an unlabelled sample, and is kept. One of a sample's several targets may be missing:
    nan stays in a regression, and becomes -100 among labels.

    Attributes:
        task: the kind of task.
        is_strict: whether targets must suit the built-in loss. Otherwise they may be for the model's own, so numbers
            only become int64 or floats.
        input_axes: the number of axes of a batch of inputs; None: masks and regression targets keep their shape.
        class_values: the sorted targets that the classes stand for; None: their own numbers.
        white: what 255 in a mask becomes: -100, 1 or 255.
        labels: names of the outputs.
        notes: notes for the user.
        details: what is needed to read other targets in the same way, as keys for ``DataSet.metadata``.
    """

    task: Task = "custom"
    is_strict: bool = False
    input_axes: int | None = None
    class_values: Array | None = None
    white: int = WHITE
    labels: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    details: Mapping[str, Any] = field(default_factory=dict)

    def check(self, given: Array, what: str, *, single: bool = False) -> Array:
        """Return targets (N, ...) in the shape of a built-in task. With `single`, `what` names their only sample.

        Raises:
            ConfigError: they do not suit the task.
        """
        _refuse_complex(given, what)
        if self.task == "classification":
            return _class_column(given, what)
        if self.task == "segmentation" and self.input_axes is not None:
            return to_masks(given, self.input_axes, what)
        if self.task == "sequence" and self.is_strict:
            return _sequence_targets(given, what)
        if self.task == "multilabel" and self.is_strict:
            return multilabel_targets(given, what).numpy()
        if self.task == "regression":
            if self.is_strict:
                numbers = _regression_targets(given, what, single=single)
            else:
                numbers = given.astype(np.float64 if given.dtype == np.float64 else np.float32)
            return numbers[:, None] if numbers.ndim == 1 and self.input_axes is not None else numbers
        axes, description = _TARGET_AXES[self.task]
        if given.ndim not in axes:
            raise ConfigError(
                f"{what} are {given.dtype} {given.shape}, but data.task: {self.task} needs {description}; convert "
                f"them, or set another data.task"
            )
        return (
            mark_unknown_labels(given.astype(np.float32)) if self.task == "multilabel" else _whole_numbers(given, what)
        )

    def encode(self, checked: Array, what: str) -> Tensor:
        """Return the result of :meth:`check` as the loss takes it. Raises ConfigError for an unknown class."""
        if self.task in {"regression", "multilabel"}:
            return to_tensor(checked)
        if self.task == "segmentation":
            return encode_masks(checked, self.white)
        if self.class_values is None:
            return to_tensor(checked).long()
        classes = np.searchsorted(self.class_values, checked)
        is_known = np.empty(checked.shape, np.bool_)
        for start in range(0, len(checked), BLOCK_SAMPLES):
            rows = slice(start, start + BLOCK_SAMPLES)
            is_known[rows] = classes[rows] < np.searchsorted(self.class_values, checked[rows], side="right")
        unknown = without_ignored(checked[~is_known])
        if len(unknown):
            raise ConfigError(
                f"{what} have {unknown[0]}, which is none of the model's {len(self.class_values):,} classes; "
                f"leave its samples out, or number the classes from 0 and list them in the dataset's `classes`"
            )
        classes[~is_known] = IGNORE_INDEX
        return torch.from_numpy(classes)

    def scan(self, checked: Array, largest_token: int = 0) -> TargetScan:
        """Summarize the result of :meth:`check`."""
        rows, masks = checked, []
        if checked.dtype.kind == "f":
            values = np.empty(0, np.int64)
        elif checked.ndim == 1:
            values = np.unique(checked)
        else:
            is_labelled = checked != IGNORE_INDEX
            rows = is_labelled.sum(tuple(range(1, checked.ndim))) / max(1, math.prod(checked.shape[1:]))
            if self.task != "segmentation":
                tokens = checked if is_labelled.all() else checked[is_labelled]
                values = np.array([tokens.min(), tokens.max()]) if tokens.size else tokens.ravel()
            elif self.is_strict and self.input_axes is not None:
                masks = [MaskCounts.of_mask(mask) for mask in checked]
                values = np.unique(np.concatenate([counts.values for counts in masks]))
            else:
                values = np.unique(checked).astype(np.int64)
        return TargetScan(without_ignored(values), rows, masks, largest_token)

    def fit(
        self, scans: Mapping[PartName, TargetScan], names: tuple[str, ...], name: str, prior: PriorTraining
    ) -> Self:
        """Return the encoding with the model's outputs. Classes keep their numbers; see :meth:`with_classes`.

        Args:
            scans: the targets of each part.
            names: the names that the dataset declares for its classes or labels.
            name: name of the user's function, for errors.
            prior: the model's prior training.

        Raises:
            ConfigError: nothing can be learned from the targets, or the parts have different numbers of labels.
        """
        train, what, fitted = scans["train"], f"{name}: the targets of 'train'", self
        if self.task in {"regression", "multilabel"}:
            width = train.rows.shape[-1] if train.rows.ndim > 1 else 1
            if self.task == "multilabel" and self.is_strict:
                _check_label_counts(scans, name)
                if train.is_complete and not prior.evaluated:
                    check_labels_vary(to_tensor(train.rows), what)
            if self.task == "regression" and are_soft_labels(train.rows):
                fitted = replace(self, notes=(*self.notes, SOFT_LABELS_NOTE))
            is_named = self.task == "multilabel" and len(names) == width
            return replace(fitted, labels=names if is_named else numbered_labels(width))
        if self.task == "sequence" and self.is_strict and train.is_complete and not len(train.values):
            raise ConfigError(f"{what} are all {IGNORE_INDEX}, which is ignored; give some of them a class")
        count = count_classes(scans)
        if self.task == "segmentation" and len(names) <= WHITE:
            values = {part: scan.values for part, scan in scans.items()}
            count, white, notes = find_mask_classes(values, name, prior.evaluated)
            fitted = replace(self, white=white, notes=self.notes + notes, details={"mask_255": white})
        return replace(fitted, labels=names if len(names) >= count else numbered_labels(count))

    def with_classes(self, values: Array) -> Self:
        """Return the encoding that numbers these sorted targets from 0."""
        return replace(self, class_values=values, labels=tuple(map(str, values)))


def count_classes(scans: Mapping[PartName, TargetScan]) -> int:
    """Return the number of outputs that classes and tokens need if they keep their numbers."""
    largest = [int(scan.values[-1]) for scan in scans.values() if len(scan.values)]
    largest += [scan.largest_token for scan in scans.values() if scan.largest_token]
    return max(largest) + 1 if largest else 0


def numbered_labels(count: int) -> tuple[str, ...]:
    """Return the names of outputs that have only numbers."""
    return tuple(map(str, range(count)))


def check_two_classes(classes: Array, targets: Array, what: str) -> None:
    """Raise ConfigError if the training targets have fewer than two classes."""
    if len(classes) >= 2:
        return
    if len(without_ignored(targets)) < len(targets):
        raise ConfigError(f"{what} have {len(classes)} class(es) beside {IGNORE_INDEX}, which is ignored; give two")
    raise ConfigError(f"{what} are {classes[0]!s} for every sample; give two classes or more. {RANK_SHARE_ADVICE}")


def check_class_numbers(scans: Mapping[PartName, TargetScan], name: str) -> None:
    """Raise ConfigError if targets that keep their numbers are negative, or too large to have an output each."""
    for part, scan in scans.items():
        if len(scan.values) and scan.values[0] < 0:
            raise ConfigError(
                f"{name}: the targets of {part!r} have {scan.values[0]}, but classes are numbered from 0; mark what "
                f"has no label with {IGNORE_INDEX}, and leave out a part without labels. To renumber them, set "
                f"data.encode_targets: true, and for quantities data.task: regression"
            )
    if count_classes(scans) > MAX_CLASSES:
        raise ConfigError(
            f"{name}: the targets have {count_classes(scans) - 1}, but classes are numbered from 0 to at most "
            f"{MAX_CLASSES - 1:,}; set data.encode_targets: true to renumber them, or data.task: regression"
        )


def _check_label_counts(scans: Mapping[PartName, TargetScan], name: str) -> None:
    count = scans["train"].rows.shape[1]
    for part, scan in scans.items():
        if scan.rows.shape[1] != count:
            raise ConfigError(
                f"{name}: the targets of {part!r} have {scan.rows.shape[1]} labels, but those of 'train' {count}; "
                f"make them alike"
            )


def without_ignored(targets: Array) -> Array:
    """Return classes without -100."""
    if targets.dtype.kind != "i":
        return targets
    return targets[targets != IGNORE_INDEX] if IGNORE_INDEX in targets else targets.ravel()


def _class_column(values: Array, what: str) -> Array:
    """Return classes as one column."""
    if are_soft_labels(values):
        raise SoftLabelsError(
            f"{what} are probabilities, {values.shape}, but the first training batches had class numbers; give soft "
            f"labels in all of them, or in none"
        )
    if values.ndim > 1 and values.shape[1:] != (1,):
        raise ConfigError(
            f"{what} are {values.shape}, but a classification has one class for each sample, "
            f"({len(values)},); {_MASKS if values.ndim > 2 else _MULTI_LABEL}"
        )
    return _whole_numbers(values, what).reshape(-1)


def _whole_numbers(values: Array, what: str) -> Array:
    """Convert classes that are given as floats to int64. Others pass through."""
    if values.dtype.kind != "f":
        return values
    to_finite_float32(to_tensor(values), what)
    fractions = values[values != np.floor(values)]
    if len(fractions):
        raise ConfigError(
            f"{what} have {fractions[0]!s}, which is no class; give whole numbers, or set data.task: regression"
        )
    return values.astype(np.int64)


def _sequence_targets(values: Array, what: str) -> Array:
    """Return the targets of sequences, (N, T). Raises ConfigError if they are something else."""
    if values.ndim != 2 or values.dtype.kind == "U":
        raise ConfigError(
            f"{what} are {values.dtype} {values.shape}, but a sequence has whole numbers "
            f"(samples, positions); convert them"
        )
    if len(negative := values[(values < 0) & (values != IGNORE_INDEX)]):
        raise ConfigError(
            f"{what} have {negative.min()}, but the classes of a sequence are numbers from 0 on; mark padding with "
            f"{IGNORE_INDEX}, which is ignored, and number the real classes from 0"
        )
    return _whole_numbers(values, what)


def _regression_targets(values: Array, what: str, *, single: bool) -> Array:
    """Return regression targets in their original units.

    All dtypes but float32 become float64, which preserves small differences between large numbers, such as years.
    With `single`, the values belong to one sample, which `what` names.

    Raises:
        ConfigError: they are not numbers, or not finite as float32. Only one of several targets may be nan.
    """
    if values.dtype.kind == "U":
        raise ConfigError(
            f"{what} are text, but a regression needs numbers; convert them, or set data.task: classification"
        )
    given = to_tensor(values)
    may_be_missing = given.is_floating_point() and math.prod(given.shape[1:]) > 1 and given.sum().isnan()
    to_finite_float32(given.masked_fill(given.isnan(), 0) if may_be_missing else given, what, single=single)
    return (given if given.dtype == torch.float32 else given.double()).numpy()


def _is_integral(values: Array) -> bool:
    """Return whether floats are whole numbers or missing, and not only because they are too large for fractions."""
    limit = np.float64(max(MAX_CLASSES, 2 ** np.finfo(values.dtype).nmant))
    with np.errstate(invalid="ignore"):
        return all(
            (((block == np.floor(block)) & (np.abs(block) < limit)) | np.isnan(block)).all()
            for block in row_blocks(values)
        )
