"""The `targeted_dropout` method: dropout of each unit's smallest weights."""

from typing import TYPE_CHECKING, Literal

from structlearn.methods.method import Method, Setting, resolve_layer_names
from structlearn.methods.options import Fraction, Layers, section

if TYPE_CHECKING:
    from torch import nn

    from structlearn.regularizers import Regularizer


@section
class targeted_dropout(Method):
    """Set each unit's smallest weights to 0 with some probability, for each batch anew (Gomez and others 2019).

    The network learns to do without them, so that pruning by magnitude costs less. In evaluation nothing is set to 0.
    """

    name: Literal["targeted_dropout"] = "targeted_dropout"
    share: Fraction = 0.5
    """Share of a unit's incoming weights that are candidates: the smallest ones."""
    rate: Fraction = 0.5
    """Probability that a candidate is set to 0."""
    layers: Layers = None
    """Names of the layers, linear or convolutions; null: all of them."""

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer":
        """Attach the regularizer to the model."""
        from structlearn import regularizers

        return regularizers.TargetedDropout(
            model, self.share, self.rate, layers=resolve_layer_names(self.layers, model)
        )
