"""The section ``record``: optional measurements in a run's record."""

from typing import Literal

from structlearn.methods.options import Count, section


@section
class RecordConfig:
    """Contents of the record beyond its fixed columns."""

    every_steps: Count | None = None
    """Number of steps whose mean training loss makes one entry in the record's /steps; null: no entries."""
    noise_every: Count | Literal["auto"] | None = "auto"
    """With `exchange.name: sync`, steps between two measurements of the gradient noise, from which the report estimates
    the critical batch size. auto: 100 with several ranks, whose gradients are compared; 500 with one rank. That needs
    an extra pass, so a custom model, loss or regularizer is only measured if a number is given. null: never. Training
    stays bit-identical, unless a call of your code changes more than the model's buffers and attributes.
    """
    smoothness_every: Count | None = None
    """Steps between two measurements of how the loss and the gradient change along the gradient, for example 100; null:
    never. Each costs five extra forward and backward passes. Training stays the same, as with `noise_every`.
    """
