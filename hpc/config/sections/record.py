"""The section ``record``: optional measurements in a run's record."""

from typing import Literal

from structlearn.methods.options import Count, section


@section
class RecordConfig:
    """Contents of the record beyond its fixed columns."""

    every_steps: Count | None = None
    """Number of steps whose mean training loss makes one entry in the record's /steps; null: no entries."""
    noise_every: Count | Literal["auto"] | None = "auto"
    """With `exchange.name: sync`, steps between two measurements of the gradient's noise, from which the report tells
    the batch beyond which more ranks stop paying. auto: 100 with several ranks, whose gradients are compared; 500 with
    one, which needs one more pass for it, and so measures a network, loss or regulariser of your own only if a number
    is given. null: never. The training is the same, bit for bit, unless a call of your code changes more than the
    network's buffers and attributes."""
    smoothness_every: Count | None = None
    """Steps between two measurements of how loss and gradient change along the gradient, for example 100; null: never.
    Each costs five more forward and backward passes. The training is the same, as with `noise_every`."""
