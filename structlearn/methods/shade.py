"""The `shade` method: a regularizer on the conditional entropy of units."""

from typing import TYPE_CHECKING, Annotated, Literal

from structlearn.arguments.used_values import IfNull
from structlearn.methods.facts import Context, MethodFacts, OptionProblems
from structlearn.methods.method import Method, Setting, resolve_layer_names
from structlearn.methods.options import Flag, LayerFactors, NonNegative, section

if TYPE_CHECKING:
    from torch import nn

    from structlearn.regularizers import Regularizer


@section
class shade(Method):
    """SHADE: reduce each unit's variance, given whether it has found its pattern. For rectifiers (ReLU, MaxMin).

    In a transformer it acts on the inputs of the feed-forward activation, not on attention. `prepare` needs an
    `example`. The rectifiers' inputs stay in memory, also under activation checkpointing.
    """

    name: Literal["shade"] = "shade"
    strength: NonNegative | Literal["auto"] = 1e-3
    """Factor of this term in the loss of a mini-batch. The term is the sum of the units' variances, given whether the
    pattern was found. `auto` sets it from the validation loss, and lowers it while the validation score is below its
    best. With N training samples (500 if unknown) and d > N / 10 inputs to a unit of the first layer, `auto` is
    weaker by the factor (N / 10 d)^2."""
    logits: Flag = False
    """Whether the term has the outputs of the last layer, too (before the softmax; Blot 2018, section 4.3.2). Not with
    Alrao, which has several last layers."""
    factors: Annotated[LayerFactors | None, IfNull(rule="1 for all layers")] = None
    """``{LAYER: factor, ...}``: a factor on `strength` for each layer (Blot 2018, equation 4.4), and layers that are
    not named are left out; null: 1 for all. Name the linear layer or convolution before a rectifier, and with `logits`
    the output layer. Across a normalization or a residual sum, a rectifier belongs to the last layer before it.
    Names are those of the converted model: where `scala` adds a BatchNorm, `features.1` becomes `features.1.0`."""

    changes_loss = True
    depends_on_length = False

    @property
    def has_auto_strength(self) -> bool:
        """Whether `strength` is `auto`."""
        return self.strength == "auto"

    def problems_beside(self, other: MethodFacts, context: Context) -> OptionProblems:
        """Refuse `logits` beside several output layers."""
        if self.logits and other.has_heads:
            yield "logits", f"true covers one output layer, but {context.label(other)} has several; leave logits out"

    def check_task(self, setting: Setting) -> None:
        """Refuse `logits` in a regression."""
        if self.logits and setting.task == "regression":
            raise ValueError("logits are the scores of classes, and this is a regression; leave logits out")

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer":
        """Attach the regularizer to the model."""
        from structlearn import regularizers

        self.check_task(setting)
        factors = self.factors and dict(
            zip(resolve_layer_names(list(self.factors), model) or (), self.factors.values(), strict=True)
        )
        strength = 1.0 if self.strength == "auto" else self.strength  # `auto` sets Shade.multiplier
        return regularizers.Shade(model, setting.example, strength=strength, logits=self.logits, factors=factors)
