"""The section ``task``: a custom loss of a model and a batch."""

from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.methods.options import section


@section
class TaskSection(CustomSection):
    """A task of your own; all keys but ``name`` are passed to its class.

    The object has `loss(model, batch)`, which calls the model and returns the mean loss of the batch, or (sum, count)
    where batches differ in their number of tokens or labels. It may have `metrics(model, batch)`, which returns a dict
    of such values ([more](tasks.md#a-task-of-your-own)).
    """
