"""The `reve` method: a regularizer that compresses the last features, given the class."""

from typing import TYPE_CHECKING, Literal

from structlearn.arguments import method_defaults as defaults
from structlearn.methods.method import Method, Setting
from structlearn.methods.options import Count, NonNegative, OneOrTwo, Positive, section
from structlearn.methods.task_kinds import refuse_tasks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from torch import nn

    from structlearn.regularizers import Regularizer


@section
class reve(Method):
    """REVE: reduce the information in the output layer's input that is not about the class. For classification.

    It is refused for regression, multi-label and custom tasks; a segmentation needs a 1x1 output layer. With a model of
    transformers, pass the unshifted labels: ``run.loss(output, labels)``. A strength above about 1 / (number of
    features) stops all learning.
    """

    name: Literal["reve"] = "reve"
    strength: NonNegative = defaults.REVE_STRENGTH
    """Factor of this term in the loss of a mini-batch. Choose it on validation samples."""
    variance: Positive = defaults.REVE_VARIANCE
    """Variance of the noise on the output layer's input, in this term."""
    samples: Count = defaults.REVE_SAMPLES
    """Number of draws of the noise for each example."""
    refresh: Count = defaults.REVE_REFRESH
    """Number of batches between two decompositions of the output layer's weights."""
    on: Literal["z", "y"] = defaults.REVE_ON
    """z: only the part of the input that affects the output layer; y: all of the input."""
    modes: OneOrTwo = 2
    """Number of Gaussians in the density of each coordinate: a mixture of two, or one."""

    changes_loss = True
    depends_on_length = False

    def unused_options(self, trained: "Callable[[], bool]") -> "Iterator[tuple[str, str]]":
        """Yield `refresh` if no weights are decomposed."""
        if self.on == "y" and self.refresh != defaults.REVE_REFRESH:
            yield "refresh", "it has no effect with on: y, which decomposes no weights; leave it out"

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer":
        """Attach the regularizer to the model."""
        from torch.nn import Identity

        from structlearn import regularizers

        self.check_task(setting)
        return regularizers.Reve(
            model, strength=self.strength, variance=self.variance, samples=self.samples, refresh=self.refresh,
            on=self.on, mixture=self.modes == 2, after=Identity() if setting.task == "segmentation" else None,
        )  # fmt: skip

    def check_task(self, setting: Setting) -> None:
        """Refuse a task without one class for each sample."""
        refuse_tasks(setting, "it is for classes", "regression", "custom")
        refuse_tasks(setting, "it needs one class for each sample", "multilabel")
