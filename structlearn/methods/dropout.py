"""The `dropout` method: dropout before the linear layers of any model."""

from typing import TYPE_CHECKING, Annotated, Literal

from structlearn.arguments.used_values import IfNull
from structlearn.methods.method import LayerRegularizer, Setting, resolve_layer_names
from structlearn.methods.options import Fraction, Layers, section

if TYPE_CHECKING:
    from torch import nn

    from structlearn.regularizers import Regularizer


@section
class dropout(LayerRegularizer):
    """Set each input of a linear layer to 0 with some probability, independently for each example.

    The others are scaled up, so that their expectation stays the same. In evaluation nothing is set to 0.
    For different fixed rates, list `dropout` several times, each with its own `layers`.
    """

    name: Literal["dropout"] = "dropout"
    rate: Fraction | Literal["auto"] | None = None
    """Probability that an input is set to 0. `auto` sets it from the validation loss, up to 0.7. null: 0.5, or 0.1 in a
    model with an embedding table (``nn.Embedding``), such as a language model."""
    layers: Annotated[Layers, IfNull(rule="all linear layers but those that see the input")] = None
    """Names of the layers whose inputs are dropped; null: all linear layers except those that see the model's
    input."""

    can_shard = True
    depends_on_length = False

    @property
    def has_auto_strength(self) -> bool:
        """Whether `rate` is `auto`."""
        return self.rate == "auto"

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer":
        """Attach the regularizer to the model."""
        from structlearn import regularizers

        rate = 0.0 if self.rate == "auto" else self.rate
        return regularizers.Dropout(model, rate, layers=resolve_layer_names(self.layers, model))
