"""The switch layer, a learned gate on every channel (ShrinkNets draft, section 3.2), and its attachment to layers.

Switches attached to layers, whose parameters keep their names.
"""

from collections.abc import Callable, Mapping
from typing import ClassVar, Final

import torch
from torch import Tensor, nn

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_choice, check_count

ALIVE_THRESHOLD: Final = 0.999
"""A channel is alive if its entry of `alive` is above this. The mean over ranks falls below it as soon as any rank with
a weight above 1/1000 has killed the channel.
"""

SWITCH_INITS: Final[Mapping[str, Callable[[int], Tensor]]] = {
    "positive": lambda channels: 1 - torch.rand(channels),
    "uniform": lambda channels: torch.rand(channels) * 2 - 1,
    "normal": torch.randn,
}
"""U(0, 1], U(-1, 1) and N(0, 1), drawn from torch's global generator."""


class Switch(nn.Module):
    """A layer `y = theta * x` with one theta per channel; dead channels give 0 (ShrinkNets draft, equation 1).

    A channel is killed by a rule of :mod:`structlearn.shrinknets.kill_rules`, and never comes back. The draft calls
    channels with `theta <= 0` off, but its equation 1, its penalty and proposition A.4 treat both signs alike (negating
    a theta and the weights after it changes nothing), and so does this layer. With the default start, U(0, 1], and a
    rule that kills when the sign changes, a channel is off once `theta <= 0`, as in the draft.

    The killing rules keep their state of each channel in buffers, which are saved, mixed between ranks and cut with it.

    Args:
        channels: Number of channels.
        axis: Axis of the channels in x: 1 (after a convolution or a BatchNorm), or -1 (after a linear layer). With 1
            there must be a batch axis; a switch that :func:`structlearn.shrinknets.adopt` has attached to a layer
            accepts whatever the layer accepts.
        init: "positive": U(0, 1]; "uniform": U(-1, 1), as in some of the authors' experiments; "normal": N(0, 1), as in
            the ShrinkNets draft, section 3.3.
    """

    follows: ClassVar = True
    """Channels are units of other layers (`inspection.unit_table`): each theta has its unit's learning rate."""
    beside: ClassVar = {"theta": ("alive", "mean", "variance")}
    """Buffers that are pruned like this parameter, whether or not the forward pass uses them."""

    alive: Tensor
    """[channels]: 1, or 0 for dead. It is a float so that ranks average it with their weights: a channel that one rank
    has killed is then dead for all (below `ALIVE_THRESHOLD`).
    """
    mean: Tensor
    """[channels]: running mean of theta's sign; at first the initial sign."""
    variance: Tensor
    """[channels]: running variance of theta's sign; at first 0."""
    held: Tensor
    """A scalar: 1 if the last channel was kept alive although the rule would have killed it, else 0."""

    def __init__(self, channels: int, *, axis: int = 1, init: str = defaults.SHRINKNETS_INIT) -> None:
        super().__init__()
        check_count("channels", channels)
        check_choice("init of switches", init, SWITCH_INITS)
        if axis not in {1, -1}:
            raise ValueError(f"axis must be 1 (after a convolution) or -1 (after a linear layer), got {axis!r}")
        self.axis = axis
        self.theta = nn.Parameter(SWITCH_INITS[init](channels))
        self.register_buffer("alive", torch.ones(channels))
        self.register_buffer("mean", self.theta.detach().sign())
        self.register_buffer("variance", torch.zeros(channels))
        self.register_buffer("held", torch.zeros(()))

    @property
    def living(self) -> Tensor:
        """Whether each channel is alive, [channels], bool."""
        return self.alive > ALIVE_THRESHOLD

    @property
    def factor(self) -> Tensor:
        """Factor of each channel, [channels]; 0 for dead ones."""
        return self.theta * self.living

    def forward(self, x: Tensor) -> Tensor:
        """Multiply each channel of x by its factor."""
        if x.dim() < (1 if self.axis == -1 else 2) or x.shape[self.axis] != len(self.theta):
            raise ValueError(
                f"a switch of {len(self.theta)} channels on axis {self.axis} got the shape {tuple(x.shape)}; it needs "
                f"(..., {len(self.theta)})"
                if self.axis == -1
                else f"a switch of {len(self.theta)} channels on axis 1 got the shape {tuple(x.shape)}; it needs "
                f"(batch, {len(self.theta)}, ...)"
            )
        return x * (self.factor if self.axis == -1 else self.factor.view(-1, *[1] * (x.dim() - 2)))

    def extra_repr(self) -> str:
        """Return the number of channels and their axis."""
        return f"{len(self.theta)}, axis={self.axis}"


class HeadSwitch(Switch):
    """A switch with one theta for each attention head, on the input (..., heads x channels) of the next layer."""

    def forward(self, x: Tensor) -> Tensor:
        """Multiply all channels of each head by its factor."""
        return (torch.unflatten(x, -1, (len(self.theta), -1)) * self.factor[:, None]).flatten(-2)


HEAD_SWITCH_NAME: Final = "head_switch"
"""Name of the heads' switch in the layer that reads them."""
SWITCH_NAME: Final = "switch"
"""Name of the switch in its layer: `features.0` has `features.0.switch.theta`."""

_UNBATCHED_LAYERS: Final = (
    (nn.Conv1d, nn.InstanceNorm1d),
    (nn.Conv2d, nn.InstanceNorm2d),
    (nn.Conv3d, nn.InstanceNorm3d),
)
"""Layers that also accept a single sample without a batch axis; a row each for samples of 2, 3 and 4 axes."""


def attach_switch(layer: nn.Module, switch: Switch) -> None:
    """Pass a layer's output through a switch, registered as the submodule `SWITCH_NAME` and called by a forward hook.

    Unlike a wrapper or an inserted layer, this keeps the names of the model's modules and parameters.
    """
    layer.add_module(SWITCH_NAME, switch)
    layer.register_forward_hook(_through)


def attached_switch(layer: nn.Module) -> Switch | None:
    """Return the layer's switch, or None if it has none."""
    part = getattr(layer, SWITCH_NAME, None)
    return part if isinstance(part, Switch) and _through in layer._forward_hooks.values() else None


def detach_switch(layer: nn.Module) -> None:
    """Remove the layer's switch."""
    delattr(layer, SWITCH_NAME)
    for number, hook in list(layer._forward_hooks.items()):
        if hook is _through:
            del layer._forward_hooks[number]


def attach_head_switch(layer: nn.Module, switch: HeadSwitch) -> None:
    """Pass a layer's input through a switch, registered as the submodule `HEAD_SWITCH_NAME`."""
    layer.add_module(HEAD_SWITCH_NAME, switch)
    layer.register_forward_pre_hook(_through_heads)


def detach_head_switch(layer: nn.Module) -> None:
    """Remove the switch on the layer's input."""
    delattr(layer, HEAD_SWITCH_NAME)
    for number, hook in list(layer._forward_pre_hooks.items()):
        if hook is _through_heads:
            del layer._forward_pre_hooks[number]


def _through_heads(layer: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    return layer.get_submodule(HEAD_SWITCH_NAME)(inputs[0]), *inputs[1:]


def _through(layer: nn.Module, _inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
    """Apply the switch. This forward hook is a plain function, so that it is copied and pickled with the layer."""
    switch = layer.get_submodule(SWITCH_NAME)
    single = any(isinstance(layer, kinds) and output.dim() == axes for axes, kinds in enumerate(_UNBATCHED_LAYERS, 2))
    passed: Tensor = switch(output.unsqueeze(0)).squeeze(0) if single else switch(output)
    return passed
