"""The `scala` method: scaling layers that make the learning rate independent of the width."""

from typing import TYPE_CHECKING, Literal

from structlearn import method_defaults as defaults
from structlearn.methods.method import Method, Setting
from structlearn.methods.options import Flag, section

if TYPE_CHECKING:
    from torch import nn


def add_scaling(model: "nn.Module", scaling: str, setting: Setting, *, batch_norm: bool) -> "nn.Module":
    """Insert a scaling of the inputs before each layer of a model.

    The weights are reinitialized as the method requires, and BatchNorms are added. A pretrained model keeps its
    function instead, and gets no BatchNorm.
    """
    from structlearn import scala

    keep = setting.keeps(model)
    return scala.adopt(model, scaling=scaling, keep_function=keep, batch_norm=batch_norm and not keep)


@section
class Scaled(Method):
    """Keys common to methods with scaling layers (ScaLa).

    A fixed scaling before each layer makes learning rate 1 suit models of any width: train with
    ``optimizer: {name: sgd, lr: 1, momentum: 0}``.
    """

    scaling: Literal["uniform", "sqrt_log", "inverse"] = defaults.SCALING
    """Scaling factor of a layer's k-th input: the same for all (uniform), falling as 1/(sqrt(k) log k) (sqrt_log), or
    falling as 1/k (inverse). In the first layer it is the same for all."""
    batch_norm: Flag = True
    """Add a BatchNorm after each layer that has none before the next layer; the scaling relies on it."""

    key = "pruning"

    def convert(self, model: "nn.Module", setting: Setting) -> "nn.Module":
        """Insert a scaling of the inputs before each layer."""
        return add_scaling(model, self.scaling, setting, batch_norm=self.batch_norm)


@section
class scala(Scaled):
    """ScaLa: scaling layers, which make learning rate 1 suit any width. Nothing is pruned.

    Train with ``optimizer: {name: sgd, lr: 1, momentum: 0}``.
    """

    name: Literal["scala"] = "scala"
