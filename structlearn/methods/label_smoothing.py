"""The `label_smoothing` method."""

from typing import TYPE_CHECKING, Literal

from structlearn.arguments import method_defaults as defaults
from structlearn.methods.method import Method, Setting
from structlearn.methods.options import Fraction, section
from structlearn.methods.task_kinds import class_options, refuse_tasks

if TYPE_CHECKING:
    from torch import nn

    from structlearn.regularizers import Regularizer


@section
class label_smoothing(Method):
    """Label smoothing: spread a fraction of each target evenly over all classes.

    In a multi-label task each label has two classes, yes and no. Not for a regression or a custom task.
    """

    name: Literal["label_smoothing"] = "label_smoothing"
    rate: Fraction = defaults.LABEL_SMOOTHING_RATE
    """Fraction of each target that is spread over all classes, the correct one included."""

    changes_loss = True
    can_shard = True
    depends_on_length = False

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer":
        """Attach the regularizer to the model."""
        from structlearn import regularizers

        self.check_task(setting)
        if setting.task == "multilabel":
            return regularizers.BinaryLabelSmoothing(model, self.rate)
        return regularizers.LabelSmoothing(model, self.rate, **class_options(model, setting))

    def check_task(self, setting: Setting) -> None:
        """Refuse a task without classes."""
        refuse_tasks(setting, "it is for classes", "regression", "custom")
