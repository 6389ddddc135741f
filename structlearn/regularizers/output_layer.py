"""A model's output layer, plain or Alrao's."""

from dataclasses import dataclass

from torch import Tensor, nn

from structlearn.alrao import Alrao, Heads
from structlearn.alrao.array_backend import is_on_host
from structlearn.alrao.model_wrapper import is_pointwise
from structlearn.inspection.fx_graph import last_layer
from structlearn.scala import Scaled

Layer = nn.Linear | nn.Conv2d | Heads


@dataclass
class OutputLayer:
    """An output layer.

    Attributes:
        name: The layer's name within the model.
        layer: The layer.
        alrao: The Alrao module that the heads belong to; None for a plain layer.
    """

    name: str
    layer: Layer
    alrao: Alrao | None

    @property
    def convolution(self) -> bool:
        """Whether the classes are on axis 1, followed by the positions of a map."""
        return isinstance(self.layer, nn.Conv2d) or (isinstance(self.layer, Heads) and self.layer.convolution)

    @property
    def axis(self) -> int:
        """The axis of the classes in the model's output, and so in targets that are probabilities."""
        return 1 if self.convolution else -1

    @property
    def classes(self) -> int:
        """The number of classes."""
        return int(self.layer.weight.shape[-2 if isinstance(self.layer, Heads) else 0])

    def weight(self) -> Tensor:
        """Return the weight W_d that the layer applies, [C, D]; for Alrao's heads [K, C, D]."""
        layer = self.layer
        if isinstance(layer, Heads):
            return layer.weight
        weight: Tensor = layer.effective() if isinstance(layer, Scaled) else layer.weight
        return weight.flatten(1)


def are_probabilities(targets: Tensor, classes: int, axis: int) -> bool:
    """Return whether targets hold a probability for each class, on an axis, and not one class for each example.

    Regression targets of the same shape are recognized by negative values, but only on the CPU, to avoid a sync.
    """
    if not targets.is_floating_point() or targets.dim() < 2 or targets.shape[axis] != classes:
        return False
    return not is_on_host(targets) or bool((targets >= 0).all())


def find_output_layer(model: nn.Module, head: str | None = None) -> OutputLayer:
    """Return the output layer called `head`, or find it if no name is given.

    Raises:
        ValueError: it is not a linear layer, a 1x1 convolution or Alrao's heads within the model.
    """
    alrao = next((module for module in model.modules() if isinstance(module, Alrao)), None)
    layers = dict(model.named_modules())
    if head is None and alrao is not None:
        head = next(name for name, module in layers.items() if module is alrao.heads)
    found = last_layer(model, (nn.Linear, nn.Conv2d)) if head is None else head
    layer = layers.get(found or "")
    if found and isinstance(layer, Heads) and alrao is not None and layer is alrao.heads:
        return OutputLayer(found, layer, alrao)
    if not found or not (isinstance(layer, nn.Linear) or (isinstance(layer, nn.Conv2d) and is_pointwise(layer))):
        got = f"{found}: {type(layer).__name__}" if found else "a model in which none was found"
        raise ValueError(
            f"the output layer must be a Linear or a 1x1 Conv2d inside the model, got {got}; name it: "
            f"for example head='classifier.6'"
        )
    return OutputLayer(found, layer, None)
