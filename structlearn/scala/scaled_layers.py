"""Layers with a fixed, untrained scaling of their inputs: linear ones, convolutions, those of transformers."""

from collections.abc import Callable, Mapping
from math import prod
from typing import Any, ClassVar, Final

import torch
from torch import Tensor, nn
from torch.nn.functional import linear

from structlearn.arguments import method_defaults as defaults
from structlearn.scala.many_outputs import sequence_shift
from structlearn.scala.scaling_sequences import scaling as factors
from structlearn.torch_utils.attention import PrunedMultiheadAttention
from structlearn.torch_utils.transposed_linear import TransposedLinear


class Scaled(nn.Module):
    """Base class of scaled layers: `y = W~ (S x) + b` with S = diag(scale), which is not trained.

    The layer's `weight` is W~: it starts as N(0, 1) and is what the optimizer sees. The equivalent plain layer has the
    weight W = W~ S (:meth:`effective`). One step of SGD on W~ moves W by sigma_k^2 times the gradient with respect to
    W. As the squares of sigma have a bounded sum, the learning rate 1 suits any width (Wolinski 2020, sections 3.3.2
    and 3.3.3).

    S multiplies the input or the weight, whichever is smaller; the function is the same. (In a grouped convolution that
    is not depthwise it multiplies the input.)

    Attributes:
        scale: sigma, [in_features] or [in_channels]; a buffer.
        scaling: Name of the sequence, as :func:`structlearn.scala.scaling` takes it.
        s2: Wanted variance of the pre-activations.
        tau_b2: Variance of the biases at the start.
        init_std: Standard deviation of W~ at the start, 1 unless :func:`structlearn.scala.adopt` sets another. sigma is
            divided by it, so W starts the same, and SGD moves it 1 / init_std^2 times as fast.
        model_outputs: The number of the model's outputs, if :func:`structlearn.scala.adopt` has drawn the weights.
        adapts_to_outputs: Whether the layer has our form for that many (:mod:`structlearn.scala.many_outputs`).
    """

    plain: type[nn.Module]
    """The corresponding layer without scaling."""
    weight_name: ClassVar[str] = "weight"
    """The name of W~ among the layer's parameters."""
    weight: Tensor
    scale: Tensor
    scaling: str
    s2: float
    tau_b2: float
    init_std: float = 1.0
    model_outputs: int = 1
    adapts_to_outputs: bool = False

    def __init__(
        self, *sizes: Any, scaling: str = defaults.SCALING, s2: float = 2.0, tau_b2: float = 0.0, **options: Any
    ) -> None:
        self.scaling, self.s2, self.tau_b2 = scaling, s2, tau_b2  # torch's __init__ calls reset_parameters
        super().__init__(*sizes, **options)
        self.register_buffer("scale", self.sigma().to(self.weight))

    def reset_parameters(self) -> None:
        """Draw the weights from N(0, init_std^2) and the biases from N(0, tau_b2)."""
        nn.init.normal_(self.weight, std=self.init_std)
        if isinstance(bias := self.bias, Tensor):  # else None
            nn.init.normal_(bias, std=self.tau_b2**0.5) if self.tau_b2 else nn.init.zeros_(bias)

    @property
    def weight_shape(self) -> tuple[int, ...]:
        """The sizes of the weight: (outputs, inputs of a group, *kernel)."""
        return self.weight.shape

    @torch.no_grad()
    def fold_scale(self) -> None:
        """Multiply the weight by the factors, which the caller then removes."""
        if self.weight.numel():  # else it was removed with its block
            self.weight.mul_(self.spread(self.scale))

    def sigma(self, ranks: Tensor | None = None) -> Tensor:
        """Return the factors for the layer's current inputs, float64, by :func:`structlearn.scala.scaling`.

        Args:
            ranks: See there; by default the inputs are units of one layer, in order.
        """
        groups = getattr(self, "groups", 1)
        inputs = self.weight_shape[1] * groups
        area = prod(self.weight.shape[2:])
        if self.adapts_to_outputs:
            ranks = torch.arange(inputs, device="cpu") if ranks is None else ranks
            ranks = ranks + sequence_shift(self.model_outputs)
        sigma = factors(
            self.scaling,
            inputs if ranks is None else ranks,
            kernel_area=area,
            s2=self.s2,
            tau_b2=self.tau_b2,
            groups=groups,
        )
        return sigma / self.init_std

    def effective(self) -> Tensor:
        """Return W = W~ S, the weight of the equivalent plain layer."""
        return self.weight * self.spread(self.scale)

    def spread(self, values: Tensor) -> Tensor:
        """Reshape one value per input, [in_channels], so that it broadcasts to the weight.

        A filter of a grouped convolution has weights for its own group's inputs only.
        """
        groups = getattr(self, "groups", 1)
        if groups > 1:
            rows = values.view(groups, 1, -1).expand(-1, len(self.weight) // groups, -1)
            values = rows.reshape(len(self.weight), -1)
        return values.view(-1, self.weight.shape[1], *[1] * (self.weight.dim() - 2))

    def extra_repr(self) -> str:
        """Return the sizes and the scaling."""
        init = "" if self.init_std == 1 else f", init_std={self.init_std:g}"
        return f"{super().extra_repr()}, scaling={self.scaling}, s2={self.s2:g}{init}"

    def _scaled_operands(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return the input and the weight, with the scaling applied to whichever is smaller."""
        # With several channels a group, the weight's columns are no inputs, and Structure could not follow the factors.
        grouped = self.weight.shape[1] not in {1, len(self.scale)}
        if self.weight.numel() <= x.numel() and not grouped:
            return x, self.effective()
        return x * self.scale.view(-1, *[1] * (self.weight.dim() - 2)), self.weight


class ScaledLinear(Scaled, nn.Linear):
    """A linear layer with scaled inputs. Takes torch's arguments, plus the keywords `scaling`, `s2` and `tau_b2`."""

    plain = nn.Linear

    def forward(self, input: Tensor) -> Tensor:  # noqa: A002  torch's name
        """Map (..., in_features) to (..., out_features)."""
        return linear(*self._scaled_operands(input), self.bias)


class _ScaledConvolution(Scaled):
    """Base class of the scaled convolutions."""

    _conv_forward: Callable[..., Tensor]

    def forward(self, input: Tensor) -> Tensor:  # noqa: A002  torch's name
        """Map (batch, in_channels, *spatial) to (batch, out_channels, *spatial); the batch axis is optional."""
        return self._conv_forward(*self._scaled_operands(input), self.bias)


class ScaledConv1d(_ScaledConvolution, nn.Conv1d):
    """A 1D convolution with scaled inputs; see :class:`ScaledLinear` for the arguments."""

    plain = nn.Conv1d


class ScaledConv2d(_ScaledConvolution, nn.Conv2d):
    """A 2D convolution with scaled inputs; see :class:`ScaledLinear` for the arguments."""

    plain = nn.Conv2d


class ScaledConv3d(_ScaledConvolution, nn.Conv3d):
    """A 3D convolution with scaled inputs; see :class:`ScaledLinear` for the arguments."""

    plain = nn.Conv3d


SCALED: Final[Mapping[type[nn.Module], type[Scaled]]] = {
    kind.plain: kind for kind in (ScaledLinear, ScaledConv1d, ScaledConv2d, ScaledConv3d)
}
"""The scaled form of each of torch's layers that has one."""


@torch.no_grad()
def rescale(layer: Scaled, sigma: Tensor, optimizer: torch.optim.Optimizer | None = None) -> None:
    """Give a layer new factors, and weights that keep its function: w~ <- w~ sigma / sigma'.

    This is step 3 of Wolinski 2020, section 3.4.2. The gradient with respect to w~ is sigma times that with respect to
    w, so the optimizer's state must follow: the gradient itself and momentum are multiplied by sigma' / sigma, means of
    squares by its square. Otherwise the next step would still belong to the old scaling. State that is made of steps
    stays: these are steps of w~, which an optimizer that divides gradients by their size makes alike under any scaling.
    An average of w~ changes as w~ does. (The publication has no momentum, and does not treat the state.)

    Args:
        layer: The layer; changed in place, the same parameters.
        sigma: The new factors, [in_features] or [in_channels], all above 0.
        optimizer: The optimizer whose state is adapted.

    Raises:
        ValueError: there is not one factor above 0 for each input, or the optimizer keeps state of an unknown kind.
            Then nothing has changed.
    """
    if sigma.shape != layer.scale.shape or not bool((sigma > 0).all()):
        raise ValueError(
            f"rescaling needs one factor above 0 for each of {len(layer.scale)} inputs, got the shape "
            f"{tuple(sigma.shape)}{'' if sigma.numel() and bool((sigma > 0).all()) else ' with some not above 0'}"
        )
    if optimizer is not None:
        check_optimizer_state(layer, optimizer)
    change = layer.spread(sigma.to(layer.scale) / layer.scale)
    layer.weight.div_(change)
    if layer.weight.grad is not None:
        layer.weight.grad.mul_(change)
    state = optimizer.state.get(layer.weight, {}) if optimizer is not None else {}
    for name, value in state.items():
        # RMSProp's momentum is of gradients over their size, which no scaling changes.
        if name in _GRADIENT_POWERS and value is not None and not (name == "momentum_buffer" and "square_avg" in state):
            value.mul_(change ** _GRADIENT_POWERS[name])
    layer.scale.copy_(sigma)


_GRADIENT_POWERS: Final = {
    "momentum_buffer": 1,  # SGD, Alrao's SGD
    "exp_avg": 1,  # Adam and its kin, and Alrao's
    "exp_avg_sq": 2,
    "max_exp_avg_sq": 2,
    "exp_inf": 1,  # Adamax: the largest |gradient|
    "sum": 2,  # Adagrad
    "square_avg": 2,  # RMSProp, Adadelta
    "grad_avg": 1,
    "acc_delta": 0,  # Adadelta: squares of steps
    "prev": 1,  # Rprop: the last gradient
    "step_size": 0,
    "lead": -1,  # Schedule-Free: w~ minus its average
    "ax": -1,  # ASGD: an average of w~
}
"""For each key of optimizer state, the power of the gradient that it scales with; -1 if it scales like the weights."""


def check_optimizer_state(layer: Scaled, optimizer: torch.optim.Optimizer) -> None:
    """Check that :func:`rescale` can adapt all state that an optimizer keeps for a layer's weight.

    Raises:
        ValueError: it cannot.
    """
    for name, value in optimizer.state.get(layer.weight, {}).items():
        if isinstance(value, Tensor) and value.numel() > 1 and name not in _GRADIENT_POWERS:
            raise ValueError(
                f"{type(optimizer).__name__} keeps {name!r} for each weight of a scaled layer, and it is not known how "
                f"that follows a new scaling; known are {', '.join(_GRADIENT_POWERS)}: use an optimizer that "
                f"keeps only these"
            )


class ScaledTransposedLinear(Scaled, TransposedLinear):
    """transformers' ``Conv1D`` with scaled inputs. Its weight is (inputs, outputs)."""

    weight: nn.Parameter
    bias: nn.Parameter

    @property
    def weight_shape(self) -> tuple[int, ...]:
        """(outputs, inputs)."""
        return self.weight.shape[::-1]

    def spread(self, values: Tensor) -> Tensor:
        """Reshape one value per input so that it broadcasts to the weight."""
        return values[:, None]

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., inputs) to (..., outputs)."""
        return linear(x * self.scale, self.weight.T, self.bias)

    def extra_repr(self) -> str:
        """Return the sizes and the scaling."""
        return f"nf={self.nf}, nx={self.nx}{super().extra_repr()}"


class ScaledAttention(Scaled, PrunedMultiheadAttention):
    """`nn.MultiheadAttention` whose queries, keys and values are projected from scaled inputs."""

    plain = PrunedMultiheadAttention
    weight_name = "in_proj_weight"

    @property
    def weight(self) -> Tensor:  # type: ignore[override]
        """The weight of the three projections."""
        return self.in_proj_weight

    @property
    def bias(self) -> Tensor | None:
        """Their bias."""
        return self.in_proj_bias

    def forward(self, query: Tensor, key: Tensor, value: Tensor, *options: Any, **named: Any) -> Any:
        """Return the output and the attention weights, as :class:`torch.nn.MultiheadAttention` does."""
        return super().forward(query * self.scale, key * self.scale, value * self.scale, *options, **named)


class ScaledTiedHead(ScaledLinear):
    """An output layer with scaled inputs whose weight is an embedding's.

    The embedding must not change, so the scaling is folded into the normalization before the layer.
    """

    norm: tuple[nn.Module]
    """That normalization; in a tuple, so that it is not a submodule."""

    @torch.no_grad()
    def fold_scale(self) -> None:
        """Multiply the normalization's scale and shift by the factors."""
        for parameter in vars(self).pop("norm")[0].parameters():
            parameter.mul_(self.scale)
