"""The targets that a user's function returns: inferring the task from them, and encoding them for its loss."""

from collections.abc import Collection, Mapping
from typing import Final, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.data.custom.arrays import Array, to_finite_float32, to_tensor
from structlearn.hpc.data.dataset import PartName, Task
from structlearn.hpc.data.integer_targets import are_mostly_distinct
from structlearn.hpc.data.multilabel_targets import check_labels_vary, multilabel_targets
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX

_MULTI_LABEL: Final = (
    "for multi-label targets set data.task: multilabel, whose loss is BCEWithLogitsLoss; if a single 1 marks the "
    "class, take argmax(1)"
)
_MASKS: Final = "for masks with a class for each pixel set data.task: segmentation"


class EncodedTargets(NamedTuple):
    """The targets of all parts, as the loss takes them, and the names of the outputs."""

    parts: dict[PartName, Tensor]
    labels: tuple[str, ...]


def infer_task(asked: Literal["auto"] | Task, targets: Array, inputs: Tensor, what: str) -> Task:
    """Return the configured task, or infer it from the targets and inputs.

    Args:
        asked: the value of ``data.task``.
        targets: the training targets, as the function returned them.
        inputs: the training inputs.
        what: name of the targets, for errors.

    Raises:
        ConfigError: the task is ambiguous.
    """
    if asked != "auto":
        return asked
    single = targets.ndim == 1 or targets.shape[1:] == (1,)
    if targets.dtype.kind == "U":
        return "classification"
    if targets.dtype.kind == "f" and not _is_integral(targets):
        return "regression"
    if targets.dtype.kind != "f" and single and not are_mostly_distinct(len(np.unique(targets)), len(targets)):
        return "classification"
    if targets.dtype.kind != "f" and inputs.dtype == torch.int64 and tuple(targets.shape) == tuple(inputs.shape):
        return "sequence"
    flags = not single and np.isin(targets, (0, 1, IGNORE_INDEX)).all()
    advice = f"; {_MASKS}" if targets.ndim > 2 else f"; {_MULTI_LABEL}" if flags else ""
    raise ConfigError(
        f"data.task: {what} are whole numbers ({targets.dtype} {_format_shape(targets)}), which may be classes or "
        f"quantities; set data.task: {'classification' if single else 'sequence'}, or regression{advice}"
    )


def encode_targets(
    task: Task,
    targets: Mapping[PartName, Array],
    inputs: Mapping[PartName, Tensor],
    name: str,
    known: Collection[str] = (),
    *,
    scoring: bool = False,
) -> EncodedTargets:
    """Encode targets for the loss of a task.

    - classification: int64 (N,), indices into the sorted distinct values of the training targets;
    - sequence: int64 (N, T), unchanged; the outputs are all numbers up to the largest target or input token;
    - multilabel: float32 (N, K), from 0 to 1;
    - regression: float64 of any shape (float32 if given as float32); scalars become (N, 1).

    The class -100 marks padding or an unlabelled sample, and is kept.

    Args:
        task: the task. The masks of a segmentation are encoded in ``masks.py``.
        targets: the targets of each part.
        inputs: the inputs of each part.
        name: name of the user's function, for errors.
        known: the classes of a resumed run. Earlier versions treated -100 as a class, and their runs keep it.
        scoring: whether a trained model is evaluated. The classes then come from all parts, however few they are.

    Raises:
        ConfigError: a target does not suit the task, or a class does not occur in training.
    """
    what = {part: f"{name}: the targets of {part!r}" for part in targets}
    match task:
        case "classification":
            columns = {part: _class_column(values, what[part]) for part, values in targets.items()}
            return _encode_class_columns(columns, what, ignore=str(IGNORE_INDEX) not in known, scoring=scoring)
        case "sequence":
            sequences = {part: sequence_targets(values, what[part]) for part, values in targets.items()}
            if (sequences["train"] == IGNORE_INDEX).all():
                raise ConfigError(
                    f"{what['train']} are all {IGNORE_INDEX}, which is ignored; give some of them a class"
                )
            found = [*sequences.values(), *(values for values in inputs.values() if values.dtype == torch.int64)]
            return EncodedTargets(sequences, tuple(map(str, range(1 + max(int(values.max()) for values in found)))))
        case "multilabel":
            flags = {part: multilabel_targets(given, what[part]) for part, given in targets.items()}
            count = flags["train"].shape[1]
            if odd := next((part for part, each in flags.items() if each.shape[1] != count), None):
                raise ConfigError(
                    f"{what[odd]} have {flags[odd].shape[1]} labels, but those of 'train' {count}; make them alike"
                )
            if not scoring:
                check_labels_vary(flags["train"], what["train"])
            return EncodedTargets(flags, tuple(map(str, range(count))))
        case _:
            assert task == "regression", task
            values = {part: regression_targets(given, what[part]) for part, given in targets.items()}
            return EncodedTargets(values, tuple(map(str, range(values["train"].shape[-1]))))


def _class_column(values: Array, what: str) -> Array:
    """Return classes as one column."""
    if values.ndim > 1 and values.shape[1:] != (1,):
        raise ConfigError(
            f"{what} are {_format_shape(values)}, but a classification has one class for each sample, "
            f"({len(values)},); {_MASKS if values.ndim > 2 else _MULTI_LABEL}"
        )
    if values.dtype.kind == "f":
        to_finite_float32(to_tensor(values), what)
        if not _is_integral(values):
            odd = values.flat[int(np.argmax(values.ravel() != np.floor(values.ravel())))]
            raise ConfigError(
                f"{what} have {odd}, which is no class; give whole numbers or text, or data.task: regression"
            )
        values = values.astype(np.int64)
    return values.reshape(-1)


def _encode_class_columns(
    columns: Mapping[PartName, Array], what: Mapping[PartName, str], *, ignore: bool, scoring: bool
) -> EncodedTargets:
    ignored = {
        part: column == IGNORE_INDEX if ignore and column.dtype.kind == "i" else np.zeros(len(column), np.bool_)
        for part, column in columns.items()
    }
    known = np.unique(columns["train"][~ignored["train"]])
    if scoring:
        known = np.unique(np.concatenate([column[~ignored[part]] for part, column in columns.items()]))
    elif len(known) < 2 and ignored["train"].any():
        raise ConfigError(
            f"{what['train']} have {len(known)} class(es) beside {IGNORE_INDEX}, which is ignored; give two"
        )
    elif len(known) < 2:
        raise ConfigError(f"{what['train']} are {known[0]!s} for every sample; give two classes or more")
    parts: dict[PartName, Tensor] = {}
    for part, column in columns.items():
        if (column.dtype.kind == "U") != (known.dtype.kind == "U"):
            raise ConfigError(f"{what[part]} are {column.dtype}, but those of 'train' {known.dtype}; give one kind")
        if len(unknown := np.setdiff1d(column[~ignored[part]], known)):
            raise ConfigError(
                f"{what[part]} have the class {str(unknown[0])!r}, which does not occur in 'train'; leave its samples "
                f"out, or give some of them to training"
            )
        parts[part] = torch.from_numpy(
            np.where(ignored[part], IGNORE_INDEX, np.searchsorted(known, column)).astype(np.int64)
        )
    return EncodedTargets(parts, tuple(map(str, known)))


def sequence_targets(values: Array, what: str) -> Tensor:
    """Return the targets of sequences, int64 (N, T). Raises ConfigError if they are something else."""
    if values.ndim != 2 or values.dtype.kind not in "iu":
        raise ConfigError(
            f"{what} are {values.dtype} {_format_shape(values)}, but a sequence has whole numbers "
            f"(samples, positions); convert them"
        )
    if len(negative := values[(values < 0) & (values != IGNORE_INDEX)]):
        raise ConfigError(
            f"{what} have {negative.min()}, but the classes of a sequence are numbers from 0 on; mark padding with "
            f"{IGNORE_INDEX}, which is ignored, and number the real classes from 0"
        )
    return to_tensor(values).long()


def regression_targets(values: Array, what: str, *, single: bool = False) -> Tensor:
    """Return regression targets in their original units; scalars become (N, 1).

    All dtypes but float32 become float64, which preserves small differences between large numbers, such as years.
    With `single`, the values belong to one sample, which `what` names.

    Raises:
        ConfigError: they are not numbers, or not finite as float32.
    """
    if values.dtype.kind == "U":
        raise ConfigError(
            f"{what} are text, but a regression needs numbers; convert them, or set data.task: classification"
        )
    given = to_tensor(values)
    to_finite_float32(given, what, single=single)
    numbers = given if given.dtype == torch.float32 else given.double()
    return numbers[:, None] if numbers.dim() == 1 else numbers


def _is_integral(values: Array) -> bool:
    with np.errstate(invalid="ignore"):
        return bool((values == np.floor(values)).all())


def _format_shape(values: Array) -> str:
    return f"({', '.join(map(str, values.shape))}{',' if values.ndim == 1 else ''})"
