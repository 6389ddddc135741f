"""The methods that add noise: to inputs, weights, BatchNorm outputs and targets."""

from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import Field, Strict

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.option_error import OptionError
from structlearn.arguments.used_values import IfNull
from structlearn.methods.method import LayerRegularizer, Method, Setting, resolve_layer_names
from structlearn.methods.options import Fraction, Layers, NonNegative, Positive, section
from structlearn.methods.task_kinds import class_options, refuse_tasks

if TYPE_CHECKING:
    from torch import nn

    from structlearn.regularizers import Regularizer


@section
class input_noise(Method):
    """Gaussian noise on the model's inputs during training.

    Not for tokens. In a custom task, the loss must call the whole model, not only its parts.
    """

    name: Literal["input_noise"] = "input_noise"
    deviation: Positive = 0.1
    """Standard deviation of the noise, where inputs have standard deviation 1."""

    can_shard = True
    depends_on_length = False

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer":
        """Attach the regularizer to the model."""
        from structlearn import regularizers

        if setting.inputs is not None and not regularizers.has_numbers(setting.inputs):
            raise ValueError(
                "it is for numbers, and this model is given tokens; use dropout or noise on weights instead"
            )
        return regularizers.InputNoise(model, self.deviation)


@section
class weight_noise(LayerRegularizer):
    """Gaussian noise on weights during training, drawn for each batch.

    In a custom task, the loss must call the whole model, not only its parts.
    """

    name: Literal["weight_noise"] = "weight_noise"
    deviation: Positive = 0.05
    """Standard deviation of the noise, as a fraction of the root mean square of each layer's weights."""
    layers: Annotated[Layers, IfNull(rule="all linear layers and convolutions")] = None
    """Names of the layers, linear or convolutions; null: all of them."""

    depends_on_length = False

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer":
        """Attach the regularizer to the model."""
        from structlearn import regularizers

        return regularizers.WeightNoise(model, self.deviation, layers=resolve_layer_names(self.layers, model))


@section
class norm_noise(Method):
    """A random shift and scale after each BatchNorm during training, from a different distribution in each step.

    It is a control for experiments (Santurkar et al. 2018): it removes the stable means and variances of BatchNorm's
    outputs, and leaves its other effects.
    """

    name: Literal["norm_noise"] = "norm_noise"
    shift: NonNegative = defaults.NORM_NOISE_SHIFT
    """In each step, a unit's mean shift is drawn uniformly between minus this and this."""
    scale: Annotated[float, Strict(), Field(ge=1, allow_inf_nan=False)] = defaults.NORM_NOISE_SCALE
    """In each step, a unit's mean scale is drawn uniformly between 1 and this."""
    spread: NonNegative = defaults.NORM_NOISE_SPREAD
    """How far the samples of a batch differ from these means: at most in the shift, as a deviation in the scale."""

    depends_on_length = False

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer":
        """Attach the regularizer to the model."""
        from structlearn import regularizers

        return regularizers.NormNoise(model, self.shift, self.scale, self.spread)


@section
class label_noise(Method):
    """Random errors in the targets during training, drawn for each batch. Not for a custom task."""

    name: Literal["label_noise"] = "label_noise"
    rate: Annotated[Fraction | None, IfNull(reason="a regression takes deviation")] = None
    """In a classification, the probability that a label is replaced by one of the other classes; in a
    multi-label task, that a label is flipped. null: 0.1."""
    deviation: Annotated[Positive | None, IfNull(reason="it is for a regression")] = None
    """In a regression, the standard deviation of Gaussian noise on the targets, in their own units; null: a tenth of
    their own deviation where the run standardizes them, else 0.1."""

    changes_loss = True
    can_shard = True
    depends_on_length = False

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer":
        """Attach the regularizer to the model."""
        from structlearn import regularizers

        self.check_task(setting)
        _, amount = self.amount(setting)
        if setting.task == "regression":
            unit = 1.0 if self.deviation is None or setting.deviation is None else setting.deviation
            return regularizers.LabelNoise(model, deviation=amount / unit)
        if setting.task == "multilabel":
            return regularizers.BinaryLabelNoise(model, amount)
        return regularizers.LabelNoise(model, amount, **class_options(model, setting))

    def amount(self, setting: Setting) -> tuple[str, float]:
        """Return the option that the task takes, and its value or default."""
        option, given = ("deviation", self.deviation) if setting.task == "regression" else ("rate", self.rate)
        return option, _DEFAULT_LABEL_NOISE if given is None else given

    def check_task(self, setting: Setting) -> None:
        """Refuse a custom task, and the option that is for the other kind of targets."""
        refuse_tasks(setting, "it changes the targets of a built-in loss", "custom")
        wrong, wanted = ("rate", "deviation") if setting.task == "regression" else ("deviation", "rate")
        value = getattr(self, wrong)
        if value is not None:
            raise OptionError(
                wrong, f"got {value:g}, but this is a {setting.task}, which takes {wanted} and no {wrong}; leave it out"
            )


_DEFAULT_LABEL_NOISE = 0.1
"""Default rate, or deviation, of noise on targets."""
