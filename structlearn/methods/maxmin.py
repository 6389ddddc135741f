"""The `maxmin` method: MaxMin activations in place of ReLUs."""

from typing import TYPE_CHECKING, Literal

from structlearn.arguments import method_defaults as defaults
from structlearn.methods.method import Method, Setting
from structlearn.methods.options import Flag, Text, section

if TYPE_CHECKING:
    from torch import nn


@section
class maxmin(Method):
    """MaxMin in place of each ReLU: layers see a unit's positive and its negative part. The model needs ReLUs."""

    name: Literal["maxmin"] = "maxmin"
    keep: Literal["width", "parameters"] = defaults.MAXMIN_KEEP
    """The quantity to preserve: the number of units in each layer (width), or the total number of parameters."""
    skip: tuple[Text, ...] = ()
    """Names of modules that stay as they are."""
    draw: Flag | None = None
    """Reinitialize all weights; null: only if the model's function cannot be preserved."""

    key = ""  # a run has model.activation: maxmin
    first = True  # it changes the sizes of layers

    def convert(self, model: "nn.Module", setting: Setting) -> "nn.Module":
        """Return a model with MaxMin."""
        from structlearn import maxmin

        return maxmin.convert(model, setting.example, keep=self.keep, skip=self.skip, draw=self.draw).model
