"""The targets of a multi-label classification: for each sample and label, whether the label applies."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX


def multilabel_targets(values: npt.NDArray[Any], what: str, names: Sequence[str] = ()) -> Tensor:
    """Return float32 targets (N, K): 0, 1, a probability, or -100 for a label that is unknown.

    Args:
        values: (N, K), or (N,) for a single label.
        what: name of the targets in errors, in the plural.
        names: names of the labels, for errors.

    Raises:
        ConfigError: they have another shape, or other values.
    """
    if values.ndim > 2 or values.dtype.kind not in "biuf":
        raise ConfigError(
            f"{what} are {values.dtype} of the shape {values.shape[1:]} for each sample, but data.task: multilabel "
            f"needs a row with 0 or 1 for each label; convert them, for example with scikit-learn's MultiLabelBinarizer"
        )
    rows = mark_unknown_labels(values.reshape(len(values), -1).astype(np.float32, order="C"))
    if not (allowed := ((rows >= 0) & (rows <= 1)) | (rows == IGNORE_INDEX)).all():
        row, column = np.argwhere(~allowed)[0].tolist()
        label = repr(names[column]) if names else column
        raise ConfigError(
            f"{what} have {rows[row, column]:g} for the label {label}, but data.task: multilabel needs 0, 1 or a "
            f"probability; mark a label that is unknown with {IGNORE_INDEX}, which is ignored. For class numbers set "
            f"data.task: classification"
        )
    return torch.from_numpy(rows)


def mark_unknown_labels(rows: npt.NDArray[np.float32]) -> npt.NDArray[np.float32]:
    """Return targets with -100 in place of nan, if a sample has several."""
    return np.where(np.isnan(rows), np.float32(IGNORE_INDEX), rows) if rows[:1].size > 1 else rows


def check_labels_vary(targets: Tensor, what: str) -> None:
    """Raise ConfigError if the training targets that are not ignored all have the same value."""
    known = targets[targets != IGNORE_INDEX]
    if not len(known) or known.min() == known.max():
        value = f"{float(known[0]):g}" if len(known) else f"{IGNORE_INDEX}, which is ignored"
        raise ConfigError(f"{what} are all {value}; give labels that apply (1) and labels that do not (0)")
