"""The sections ``ema`` and ``swa``: averages of the weights that become the run's final model."""

from structlearn.methods.options import Count, Fraction, section
from structlearn.methods.swa import START


@section
class Ema:
    """An exponential moving average of the weights, which the run ends with.

    After each step of the optimiser, a rank adds its network to the average, running statistics of BatchNorms included.
    The average is what is evaluated, kept as the best network, and exported. Where ranks hold networks of their own, it
    is the mean of their averages (with ``exchange: {name: none}``, that of rank 0).
    """

    decay: Fraction = 0.9999
    """Weight of the past in each step. While there are few steps, it is smaller: n / (n + 9) at most after n steps."""


@section
class Swa:
    """The plain mean of the weights over the last part of the run, which the run ends with (Izmailov and others 2018).

    From its first step on, the mean is what is evaluated, kept as the best network, and exported; networks of earlier
    epochs no longer count. Where ranks hold networks of their own, it is the mean of their means, as for ``ema``. It
    gains most where the learning rate stays high. Not with ``ema`` or ``early_stopping``.
    """

    start: Fraction = START
    """Share of the steps of all `epochs` that are not in the mean."""
    samples: Count = 10_000
    """Largest number of training samples on which the statistics of BatchNorms are measured anew for the mean, after
    each of its epochs; rounded up to a batch for each rank."""
