"""The sections ``ema`` and ``swa``: averages of the weights that become the run's final model."""

from structlearn.methods.ema import EmaOptions
from structlearn.methods.facts import LengthFacts
from structlearn.methods.options import Count, section
from structlearn.methods.swa import SwaOptions


@section
class Ema(EmaOptions, LengthFacts):
    """An exponential moving average of the weights, which becomes the run's final model.

    After each optimizer step, a rank adds its model to the average, BatchNorm statistics included. The average is what
    is evaluated, kept as the best model, and exported. Training is the same as without it.

    - Where ranks hold different models, it is the mean of their averages, under gossip weighted as the models are. It
      leaves out a parameter server. With `exchange: {name: none}` it is that of rank 0.
    - With `data.grow`, BatchNorm statistics are recomputed on 10,000 samples, as for `swa`.
    """

    depends_on_length = False


@section
class Swa(SwaOptions):
    """The uniform mean of the weights over the last part of the run, as its final model (Izmailov et al. 2018).

    From its first step on, the mean is what is evaluated, kept as the best model, and exported; models of earlier
    epochs no longer count. Where ranks hold different models, it is the mean of their means, as for `ema`. It gains
    most where the learning rate stays high. Not with `ema` or `early_stopping`.

    - `schedule: plateau` and `pruning` judge the mean's validation score. Otherwise training is the same as without it.
    - The mean is pruned with the model, and each level of a ticket has its own. Pruning may end the run before it
      begins.
    - After a resume with more `epochs`, the mean restarts if its new start is still to come. With fewer, it begins at
      once if its new start has passed.
    - Under halving, rungs before its start compare the models as they are.
    """

    samples: Count = 10_000
    """Maximum number of training samples on which BatchNorm statistics are recomputed for the mean, after each of its
    epochs; rounded up to a batch for each rank. Image files are read as in evaluation. A BatchNorm in evaluation mode
    keeps its statistics.
    """
