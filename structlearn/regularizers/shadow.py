"""Base classes of regularizers that replace weights for one forward pass, with gradients to the real parameters."""

from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Any, ClassVar

from torch import Tensor, nn

from structlearn.alrao import Heads
from structlearn.regularizers.regularizer import Regularizer, has_hook_of, remove_hooks
from structlearn.regularizers.weight_replay import WeightReplay
from structlearn.sparse.prunable_layers import apply_layer_mask
from structlearn.torch_utils.model_traits import user_layer_name
from structlearn.torch_utils.recomputation import will_be_differentiated
from structlearn.torch_utils.transposed_linear import TransposedLinear

FULLY_CONNECTED_LAYERS = (nn.Linear, Heads, TransposedLinear)
WEIGHT_LAYERS = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d, Heads, TransposedLinear)
"""Layers whose `weight` can be replaced for a forward pass; scaled layers are among them."""


class Shadowed(Regularizer):
    """A regularizer that changes weights for each forward pass in training, and restores them afterwards.

    Each weight is changed once per call of the model, however many layers use it and however often.

    Args:
        model: The model.
        layers: Names of the layers.
        shadow: The object that changes their weights.

    Raises:
        ValueError: the model has this regularizer already.
    """

    def __init__(self, model: nn.Module, layers: Iterable[str], shadow: Shadow) -> None:
        super().__init__(model)
        self.layers = list(layers)
        if has_hook_of(model, type(shadow)):
            raise ValueError(f"this model has {type(self).__name__} already; attach it once, with all layers")
        for name in self.layers:
            shadow.layers.append(model.get_submodule(name))
        self._shadow = shadow
        self._replay = WeightReplay(model, shadow.layers)
        model.register_forward_pre_hook(shadow.cast)
        model.register_forward_hook(shadow.lift, always_call=True)

    def remove(self) -> None:
        """Remove the hooks."""
        remove_hooks(self.model, type(self._shadow))
        self._replay.remove(self.model)


class Shadow(ABC):
    """Forward hooks that shadow layers' weights: Python finds an instance attribute before a parameter of its name.

    The hooks are bound methods, so the object is copied and pickled with the model, and then refers to the copy.
    """

    structural: ClassVar = False

    def __init__(self) -> None:
        self.layers: list[nn.Module] = []

    def cast(self, model: nn.Module, _: Any) -> None:
        """Replace the weights when the model is called.

        If several regularizers change one weight, each changes the result of the one before. Without gradients weights
        are not replaced: then statistics are gathered or the structure is traced, and nothing is learned.
        """
        if not (model.training and will_be_differentiated()):
            return
        changed: dict[int, Tensor] = {}
        for layer in self.layers:
            weight = layer.weight
            assert isinstance(weight, Tensor)
            if layer.training and weight.numel():  # those of a removed block are empty
                if id(weight) not in changed:
                    changed[id(weight)] = apply_layer_mask(layer, self.changed(layer, weight))
                layer.__dict__["weight"] = changed[id(weight)]

    def lift(self, *_: Any) -> None:
        """Restore the weights after the forward pass, even if it failed."""
        for layer in self.layers:
            layer.__dict__.pop("weight", None)

    @abstractmethod
    def changed(self, layer: nn.Module, weight: Tensor) -> Tensor:
        """Return the layer's weight for this forward pass, as a new tensor."""


def chosen(
    model: nn.Module,
    names: Iterable[str] | None,
    kinds: tuple[type[nn.Module], ...],
    method: str,
    *,
    every: tuple[type[nn.Module], ...] = WEIGHT_LAYERS,
) -> list[str]:
    """Return the names of the layers that a method acts on: those given, or all of some kinds.

    Raises:
        ValueError: a name is unknown or repeated, a layer's weight cannot be changed, or there is no such layer.
    """
    layers = dict(model.named_modules())
    if names is None:
        found = [name for name, layer in layers.items() if isinstance(layer, kinds) and _has_weight_parameter(layer)]
        if not found:
            raise ValueError(
                f"{method} acts on {_format_types(kinds)}, and this model has none; name other layers, or leave it out"
            )
        return found
    found = [names] if isinstance(names, str) else list(names)
    for name in found:
        shown = user_layer_name(model, name)
        if not isinstance(layers.get(name), every):
            got = f"is a {type(layers[name]).__name__}" if name in layers else "is not in this model"
            raise ValueError(  # noqa: TRY004  what was given is the name
                f"{method} can act on {_format_types(every)}, but {shown!r} {got}; name others of its layers"
            )
        if not _has_weight_parameter(layers[name]):
            raise ValueError(
                f"{method} changes weights that are parameters, but that of {shown!r} is computed (a parametrization, "
                f"weight_norm or a mask); name others of its layers, or take that away"
            )
    if len(set(found)) < len(found):
        raise ValueError(f"{method}: layers names one twice: {', '.join(found)}; name each once")
    if not found:
        raise ValueError(f"{method}: layers is empty; name some, or leave it out for all")
    return found


def linear_layer_names(model: nn.Module) -> list[str]:
    """Return the names of all fully connected layers."""
    return [name for name, layer in model.named_modules() if isinstance(layer, FULLY_CONNECTED_LAYERS)]


def _has_weight_parameter(layer: nn.Module) -> bool:
    """Return whether the layer's weight is one of its own parameters."""
    return layer._parameters.get("weight") is not None  # noqa: SLF001  its attribute may be computed


def _format_types(kinds: tuple[type[nn.Module], ...]) -> str:
    return ", ".join(kind.__name__ for kind in kinds if kind is not TransposedLinear)
