"""Notes on data that a custom model gets as they are, although most models learn better on converted ones."""

from typing import Final

import torch

from structlearn.hpc.data.reading.lazy_rows import Rows

_ROWS: Final = 1000
_FAR_FROM_ONE: Final = 10.0


def byte_notes(inputs: Rows) -> tuple[str, ...]:
    """Return a note if unscaled inputs are uint8."""
    note = "data: the model gets the inputs as uint8; data.convert_inputs: true gives it float32, divided by 255"
    return (note,) if inputs.dtype == torch.uint8 else ()


def target_scale_notes(targets: Rows) -> tuple[str, ...]:
    """Return a note if the targets of a regression that are not standardized are far from the size 1."""
    size = float(targets[:: 1 + len(targets) // _ROWS].double().square().mean().sqrt())
    if not size or 1 / _FAR_FROM_ONE <= size <= _FAR_FROM_ONE:
        return ()
    note = (
        f"data: the model learns the targets as they are, of a size near {size:.3g}; if it ends in a free linear "
        f"layer, it may learn better with data.standardize_targets: true"
    )
    return (note,)
