"""Switches attached to layers, whose parameters keep their names."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from torch import nn

from structlearn.shrinknets.switch import Switch

if TYPE_CHECKING:
    from torch import Tensor

NAME: Final = "switch"
"""Name of the switch in its layer: `features.0` has `features.0.switch.theta`."""

_UNBATCHED: Final = (
    (nn.Conv1d, nn.InstanceNorm1d),
    (nn.Conv2d, nn.InstanceNorm2d),
    (nn.Conv3d, nn.InstanceNorm3d),
)
"""Layers that also accept a single sample without a batch axis; a row each for samples of 2, 3 and 4 axes."""


def attach(layer: nn.Module, switch: Switch) -> None:
    """Pass a layer's output through a switch, registered as the submodule `SWITCH_NAME` and called by a forward hook.

    Unlike a wrapper or an inserted layer, this keeps the names of the model's modules and parameters.
    """
    layer.add_module(NAME, switch)
    layer.register_forward_hook(_through)


def attached(layer: nn.Module) -> Switch | None:
    """Return the layer's switch, or None if it has none."""
    part = getattr(layer, NAME, None)
    return part if isinstance(part, Switch) and _through in layer._forward_hooks.values() else None


def detach(layer: nn.Module) -> None:
    """Remove the layer's switch."""
    delattr(layer, NAME)
    for number, hook in list(layer._forward_hooks.items()):
        if hook is _through:
            del layer._forward_hooks[number]


def _through(layer: nn.Module, _inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
    """Apply the switch. This forward hook is a plain function, so that it is copied and pickled with the layer."""
    switch = layer.get_submodule(NAME)
    single = any(isinstance(layer, kinds) and output.dim() == axes for axes, kinds in enumerate(_UNBATCHED, 2))
    passed: Tensor = switch(output.unsqueeze(0)).squeeze(0) if single else switch(output)
    return passed
