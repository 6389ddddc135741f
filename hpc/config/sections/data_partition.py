"""The section ``data.partition``: which rank trains on which samples."""

from typing import Annotated, Final, Literal

from pydantic import Tag

from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.hpc.config.sections.named_unions import CUSTOM_TAG, name_discriminator
from structlearn.methods.options import Positive, section

PARTITION_ARGUMENTS: Final = ("indices", "labels", "ranks")
"""What the run passes to a user's function."""


@section
class DirichletPartition:
    """Shares of equal size with skewed labels (Hsu et al. 2019). It needs one known class for each sample.

    Each rank draws its class proportions from Dir(`alpha` p), where p holds the proportions of all training samples.
    The ranks then draw their samples without replacement, one rank after the other in a random order. When a class runs
    out, a rank continues with its proportions of the other classes, and the last rank takes what remains. Every sample
    gets a rank, so few ranks have several classes each, however small `alpha` is.

    The classes of a custom data set must be known at the start. If they are not read then, as for dicts that are
    over 20,000 or whose data set declares `classes`, list them in its attribute `targets`.
    """

    name: Literal["dirichlet"] = "dirichlet"
    alpha: Positive
    """The concentration. Near 0, a rank has as few classes as fill its share; large values approach `random`. It is the
    sum over the classes: for a paper that gives each of 10 classes the parameter 0.1, write 1."""


@section
class RandomPartition:
    """Shares of equal size, drawn without regard to the labels. This is the control for `dirichlet`."""

    name: Literal["random"] = "random"


@section
class CustomPartition(CustomSection):
    """A function of your own that returns each training sample's rank. All keys but `name` are passed to it.

    It is called as `function(indices, labels, ranks, **keys)`, with these arguments by name:

    - `indices`: an int64 array with each training sample's position in your data, or in their training split. Samples
      that were held out are missing. Use it to look up what else you know of a sample, such as its author.
    - `labels`: an int64 array with each one's class number; None unless each sample has one known class.
    - `ranks`: the number of ranks that train.

    It returns an array, tensor or list with an integer from 0 to `ranks - 1` for each of the `indices`. Every rank
    calls it at each start, and must get the same result. The global generators of numpy, torch and Python are seeded
    from `seed` for the call, so draw from those.

    Shares may differ in size, but each must fill one step. They do not change a rank's number of steps or its weight in
    a mean: a rank with half of the average share passes over it twice in an epoch, and one with twice the average needs
    two epochs for a pass. So each rank counts equally, and a sample of a small share counts more. Image files and
    map-style data sets are augmented by epoch, so a sample that comes twice in one looks the same both times.
    """


PartitionConfig = Annotated[
    Annotated[DirichletPartition, Tag("dirichlet")]
    | Annotated[RandomPartition, Tag("random")]
    | Annotated[CustomPartition, Tag(CUSTOM_TAG)],
    name_discriminator("dirichlet", custom=True),
]


def may_be_skewed(partition: PartitionConfig | None) -> bool:
    """Return whether the ranks' shares may differ by more than chance."""
    return partition is not None and not isinstance(partition, RandomPartition)
