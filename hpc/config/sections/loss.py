"""The section ``loss``: a custom loss function."""

from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.methods.options import section


@section
class Loss(CustomSection):
    """A custom loss; all keys but ``name`` are passed to it.

    A function is called with a batch of model outputs, its targets, and these keys. A class, such as
    `torch.nn:HuberLoss`, is constructed with the keys and called with outputs and targets. Either returns the loss as a
    scalar tensor: a mean, a weighted mean or a sum ([more](data-and-models.md#a-loss-of-your-own)).

    Targets are class indices; regularizers and augmentations that change labels turn them into class probabilities.
    Regression targets have the shape of the outputs. They are passed as given unless `data.standardize_targets` is true
    (the default for torch's MSE and L1), in which case the recorded loss is in standardized units.
    """
