"""The sections ``evaluation`` and ``early_stopping``: when the model is evaluated, and when that ends a run."""

from structlearn.methods.options import Count, NonNegative, section


@section
class Evaluation:
    """Evaluations on the validation and the test set."""

    every_epochs: Count = 1
    """Number of epochs between two evaluations. There is always one after the last epoch. `early_stopping`,
    `schedule.name: plateau` and `pruning` that cuts need one after each epoch: `samples` makes theirs cheaper."""
    samples: Count | None = None
    """Largest number of validation samples, and of test samples, that the run uses; null: all. They are drawn once from
    the seed, with the classes in their shares. All scores of the run are of these, the last ones too, so that epochs
    can be compared. `structlearn evaluate` scores the trained network on all samples."""
    batch_size: Count | None = None
    """Samples in a batch of one rank; null: `data.batch_size`, for samples in memory 256 at least. It changes scores by
    rounding. With `data.carry` it is the largest number of stretches that a text is read in (null: 256)."""


@section
class EarlyStopping:
    """End the run when the validation loss has stopped improving.

    While a network is pruned, the method's penalty and the removal of units disturb that loss. Early stopping therefore
    begins with fine-tuning.
    """

    patience: Count = 10
    """Epochs without improvement after which the run ends."""
    min_delta: NonNegative = 0.0
    """Smallest improvement that counts: the loss must be lower than the best one by more than this."""
