"""The section ``loss``: a custom loss function."""

from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.methods.options import section


@section
class Loss(CustomSection):
    """A loss of your own; all keys but ``name`` are passed to it.

    A function is called with a batch of answers, its targets, and these keys. A class, such as `torch.nn:HuberLoss`, is
    made with the keys, and called with answers and targets. Either returns the loss as a scalar tensor: a mean, a
    weighted mean or a sum ([more](data-and-models.md#a-loss-of-your-own)).

    Targets are the numbers of the classes; regularisers and augmentations that change labels make them the
    probabilities of all classes. Those of a regression have the shape of the answers. They are as given, unless
    `data.standardize_targets` is true (the default for torch's MSE and L1): then the recorded loss is in those units.
    """
