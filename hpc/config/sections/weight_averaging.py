"""The sections ``ema`` and ``swa``: averages of the weights that become the run's final model."""

from structlearn.methods.ema import EmaOptions
from structlearn.methods.options import Count, section
from structlearn.methods.swa import SwaOptions


@section
class Ema(EmaOptions):
    """An exponential moving average of the weights, which becomes the run's final model.

    After each optimizer step, a rank adds its model to the average, BatchNorm statistics included. The average is what
    is evaluated, kept as the best model, and exported. Where ranks hold different models, it is the mean of their
    averages (with ``exchange: {name: none}``, that of rank 0).
    """


@section
class Swa(SwaOptions):
    """The uniform mean of the weights over the last part of the run, as its final model (Izmailov et al. 2018).

    From its first step on, the mean is what is evaluated, kept as the best model, and exported; models of earlier
    epochs no longer count. Where ranks hold different models, it is the mean of their means, as for ``ema``. It gains
    most where the learning rate stays high. Not with ``ema`` or ``early_stopping``.
    """

    samples: Count = 10_000
    """Maximum number of training samples on which BatchNorm statistics are recomputed for the mean, after each of its
    epochs; rounded up to a batch for each rank."""
