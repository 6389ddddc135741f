"""What training needs to know about a model that a method may have wrapped."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer


class ModelTraits:
    """The answers for a plain model. A method's wrapper inherits this beside ``nn.Module``, and gives its own.

    Ask through :func:`model_traits`. It ignores a user's attributes that happen to have these names.
    """

    model: "nn.Module"
    """The user's model, in which layers have their original names."""
    name_prefix = ""
    """What precedes these names in the wrapper."""
    batch_axis = 0
    """The axis of the samples in the outputs, in training."""
    has_heads = False
    """Whether the output layer is replaced by copies, its heads. In training the outputs are then those of each."""
    head: str | None = None
    """The name of that layer in :attr:`model`."""
    needs_unit_rates = False
    """Whether the optimizer must have a learning rate for each unit."""

    @property
    def own_loss(self) -> "Callable[[Tensor, Tensor], Tensor] | None":
        """The function of outputs and targets that replaces, in training, the loss of the task and of :attr:`model`."""
        return None

    @property
    def head_dimensions(self) -> int:
        """The spatial dimensions of the heads; 0 for linear ones, and without heads."""
        return 0

    @property
    def kept_head(self) -> int | None:
        """The index of the only remaining head; None unless the others were removed."""
        return None

    def predict(self, outputs: "Tensor") -> "Tensor":
        """Return the prediction for the outputs of a training step."""
        return outputs

    def best_head(self) -> int:
        """Return the index of the head that predicts best. This may wait for the device."""
        return 0

    def best_head_weight(self) -> float:
        """Return the weight of that head in a prediction. This may wait for the device."""
        return 1.0

    def head_parameters(self) -> "dict[str, Tensor]":
        """Return the parameters of the heads, named as in :attr:`model`. Each head learns from a loss of its own."""
        return {}

    def keep_head(self, head: int, optimizer: "Optimizer | None" = None) -> Any:
        """Remove all other heads, also from the optimizer's state. Return the :class:`structlearn.structure.Cut`."""
        raise ValueError(f"cannot keep the head {head}, because this model has a single output layer")

    def resize_for(self, state_dict: dict[str, Any]) -> None:
        """Remove the heads that a saved state no longer has, so that it can be loaded."""

    def single_model(self) -> "nn.Module":
        """Return a model of the user's class with one output layer, the best. A plain model is not copied."""
        return self.model

    def summed_tensors(self) -> "list[Tensor]":
        """Return the tensors that synchronous ranks must all-reduce before each step, beside the gradients."""
        return []


def model_traits(model: "nn.Module") -> ModelTraits:
    """Return the traits that a model declares, or those of a plain one."""
    if isinstance(model, ModelTraits):
        return model
    traits = ModelTraits()
    traits.model = model
    return traits


def user_layer_name(model: "nn.Module", name: str) -> str:
    """Return the name that a layer has in the user's model, for a message."""
    return name.removeprefix(model_traits(model).name_prefix)
