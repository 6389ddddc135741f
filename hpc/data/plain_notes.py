"""Notes on data that a custom model gets as they are, although most models learn better on converted ones."""

import torch

from structlearn.hpc.data.reading.lazy_rows import Rows


def byte_notes(inputs: Rows) -> tuple[str, ...]:
    """Return a note if unscaled inputs are uint8."""
    note = "data: the model gets the inputs as uint8; data.convert_inputs: true gives it float32, divided by 255"
    return (note,) if inputs.dtype == torch.uint8 else ()
