"""The `targeted_dropout` method: dropout of each unit's smallest weights."""

from typing import TYPE_CHECKING, Annotated, Literal

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.used_values import IfNull
from structlearn.methods.method import LayerRegularizer, Setting, resolve_layer_names
from structlearn.methods.options import Fraction, Layers, section

if TYPE_CHECKING:
    from torch import nn

    from structlearn.regularizers import Regularizer


@section
class targeted_dropout(LayerRegularizer):
    """Set each unit's smallest weights to 0 with some probability, with a new mask for each batch (Gomez et al. 2019).

    The model learns to do without them, so that magnitude pruning costs less. In evaluation nothing is set to 0. In a
    custom task, the loss must call the whole model, not only its parts.
    """

    name: Literal["targeted_dropout"] = "targeted_dropout"
    share: Fraction = defaults.TARGETED_DROPOUT_SHARE
    """Fraction of a unit's incoming weights that are candidates: the smallest ones."""
    rate: Fraction = defaults.TARGETED_DROPOUT_RATE
    """Probability that a candidate is set to 0."""
    layers: Annotated[Layers, IfNull(rule="all linear layers and convolutions")] = None
    """Names of the layers, linear or convolutions; null: all of them."""

    depends_on_length = False

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer":
        """Attach the regularizer to the model."""
        from structlearn import regularizers

        return regularizers.TargetedDropout(
            model, self.share, self.rate, layers=resolve_layer_names(self.layers, model)
        )
