"""The `dropconnect` method: dropout of single weights."""

from typing import TYPE_CHECKING, Annotated, Literal

from structlearn.arguments.used_values import IfNull
from structlearn.methods.method import LayerRegularizer, Setting, resolve_layer_names
from structlearn.methods.options import Flag, Fraction, Layers, section

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from torch import nn

    from structlearn.regularizers import Regularizer


@section
class dropconnect(LayerRegularizer):
    """Set each weight of a linear layer to 0 with some probability, with a new mask for each batch.

    The others are scaled up, so that their expectation stays the same. In evaluation nothing is set to 0.

    In a custom task, the loss must call the whole model, not only its parts.
    """

    name: Literal["dropconnect"] = "dropconnect"
    rate: Fraction | None = None
    """Probability that a weight is set to 0. null: 0.5, or 0.1 in a model with an embedding table (``nn.Embedding``),
    such as a language model."""
    layers: Annotated[Layers, IfNull(rule="the linear layers")] = None
    """Names of the layers, linear or convolutions; null: all linear layers."""
    first_layer: Flag = False
    """With `layers: null`, act on the first linear layer, too, if there are others."""

    depends_on_length = False

    def unused_options(self, trained: "Callable[[], bool]") -> "Iterator[tuple[str, str]]":
        """Yield `first_layer` if `layers` are named, too."""
        if self.first_layer and self.layers is not None:
            yield "first_layer", "got true beside layers, which overrides it; name the first layer in layers instead"

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer":
        """Attach the regularizer to the model."""
        from structlearn import regularizers

        layers = resolve_layer_names(self.layers, model)
        return regularizers.DropConnect(model, self.rate, layers=layers, first=self.first_layer)
