"""A report on how activations and gradients propagate through a model, measured on one batch."""

from collections.abc import Iterator
from dataclasses import asdict, dataclass
from functools import partial
from math import inf, isfinite, nan
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.initialisation.find_layers import LINEAR_LAYERS, NORM_LAYERS
from structlearn.models.base import Block
from structlearn.sparse.prunable_layers import MASK_ATTRIBUTE, apply_layer_mask, masked_weight
from structlearn.structure.label_tracker import find_tensors
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, example_arguments
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_rng_state

MAX_GROWTH: Final = 100.0
"""Ratio of mean squares between the first and the last hidden layer above which a report warns."""
MAX_GROWTH_NORMALIZED: Final = 1e6
"""The same for gradients in normalized models. Common models with BatchNorm reach thousands, and still train."""
MAX_CORRELATION: Final = 0.99
"""Correlation of two inputs in the last hidden layer above which a report warns."""
_ADVICE: Final = (
    "the usual remedies are the edge initialisation, less dropout, and with shortcuts the residual scale stable"
)
_ADVICE_SPARSE: Final = "rescale the weights that are kept, or keep more of them"


@dataclass
class Row:
    """Measurements at the output of one call of a layer; nan where there is none."""

    name: str
    linear: bool
    """Whether it is a linear layer or a convolution."""
    q: float
    """Mean square of the outputs."""
    correlation: float
    """Mean cosine between the outputs for two samples."""
    backward: float = nan
    """Squared norm of the gradient at the outputs; in a scaled residual branch, divided by the squared factor."""
    chi: float = nan
    """`backward` divided by that of the next layer. With shortcuts, only products over whole blocks are meaningful."""
    gradient: float = nan
    """Norm of the gradient of the layer's weights."""
    normalised: bool = False
    """Whether a normalization layer is called between this layer and the next."""


@dataclass(frozen=True)
class Report:
    """Result of :func:`report`. It prints as a table, followed by its warnings."""

    layers: tuple[Row, ...]
    """A row for each call of a layer, in order. The last one is taken as the output layer."""
    sparse: bool = False
    """Whether weights of the network are pruned."""

    @property
    def hidden(self) -> tuple[Row, ...]:
        """Rows of the linear layers and convolutions before the output layer; without any, of the other layers."""
        return tuple(row for row in self.layers[:-1] if row.linear) or self.layers[:-1] or self.layers

    @property
    def growth(self) -> float:
        """Factor on the squared gradient from the last hidden layer back to the first: the product of their chi."""
        return _ratio_or_nan(self.hidden[0].backward, self.hidden[-1].backward)

    @property
    def normalised(self) -> bool:
        """Whether half of the hidden layers or more are normalised."""
        return 2 * sum(row.normalised for row in self.hidden) >= len(self.hidden)

    @property
    def warnings(self) -> tuple[str, ...]:
        """One message for each sign that the model will train poorly from this initialization."""
        return tuple(self._warnings())

    def _warnings(self) -> Iterator[str]:
        if broken := next((row for row in self.layers if not isfinite(row.q)), None):
            yield f"values are not finite from the layer {broken.name} on; check the inputs; {_ADVICE}"
            return
        if self.hidden[0].linear:  # recurrent layers shrink values at their default init, and still train
            yield from self._trends(self.hidden[0], self.hidden[-1])
        if stuck := [row.name for row in self.layers if not 0 < row.gradient < inf]:
            more = f" and {len(stuck) - 1} more layers" if len(stuck) > 1 else ""
            yield f"the gradient is 0 or not finite in {stuck[0]}{more}, so training has no effect there"

    def _trends(self, first: Row, last: Row) -> Iterator[str]:
        remedy = _ADVICE_SPARSE if self.sparse else _ADVICE
        if not self.normalised and (change := _describe_growth(_ratio_or_nan(last.q, first.q), MAX_GROWTH)):
            yield f"values {change}: q goes from {first.q:.3g} in {first.name} to {last.q:.3g} in {last.name}; {remedy}"
        if change := _describe_growth(self.growth, MAX_GROWTH_NORMALIZED if self.normalised else MAX_GROWTH):
            advice = (
                "no initialisation fixes that: take fewer layers, or scaled shortcuts" if self.normalised else remedy
            )
            yield (
                f"gradients {change}: their square changes by a factor of {self.growth:.3g} from {last.name} back to "
                f"{first.name}; {advice}"
            )
        if last.correlation > MAX_CORRELATION:
            yield (
                f"all inputs look alike in {last.name}: their correlation is {last.correlation:.4f}; try fewer layers, "
                f"normalisation, or tanh or elu with the edge initialisation"
            )

    def as_dict(self) -> dict[str, Any]:
        """Return the report as plain values for JSON; numbers that are not finite are None."""
        return {
            "layers": [{key: _finite_or_none(value) for key, value in asdict(row).items()} for row in self.layers],
            "growth": _finite_or_none(self.growth),
            "normalised": self.normalised,
            "warnings": list(self.warnings),
        }

    def __str__(self) -> str:
        width = max(len(name) for name in ("layer", *(row.name for row in self.layers)))
        columns = {"q": ".3g", "chi": ".3g", "correlation": ".4f", "gradient": ".3g"}
        lines = [f"{'layer':<{width}}" + "".join(f"{key:>13}" for key in columns)]
        for row in self.layers:
            cells = (format(getattr(row, key), form).replace("nan", "-") for key, form in columns.items())
            lines.append(f"{row.name:<{width}}" + "".join(f"{cell:>13}" for cell in cells))
        lines += ["", f"squared gradient, first hidden layer over last: {self.growth:.3g}"]
        if self.normalised:
            count = sum(row.normalised for row in self.hidden)
            lines.append(
                f"{count} of {len(self.hidden)} hidden layers are normalised: the initial scale hardly matters"
            )
        return "\n".join([*lines, *([f"warning: {text}" for text in self.warnings] or ["no warnings"])])


def report(network: nn.Module, batch: Example) -> Report:
    """Measure how a batch propagates through a model in training mode, forward and backward.

    A copy is measured, so the model, its gradients and running statistics, and torch's RNG state are unchanged.
    No targets are needed. The loss is the batch mean of each output's projection on a random unit vector, whose
    gradient is about as large as that of the cross-entropy at initialization.

    Args:
        network: Any module. Each submodule with a weight matrix is a layer: linear, convolution, recurrent, attention.
        batch: Typical inputs, with the samples on the first axis; or a tuple or dict of the model's arguments.

    Raises:
        ValueError: the model calls no such layer, or its output has no gradient.
    """
    with preserve_rng_state(network), torch.inference_mode(False), torch.enable_grad():
        trial = copy_model(network, training=True)
        for each in trial.parameters():
            each.grad = None
            each.requires_grad_(each.is_floating_point())
        rows: list[Row] = []
        for name, module in trial.named_modules():
            if isinstance(module, NORM_LAYERS):
                module.register_forward_pre_hook(partial(_mark_normalized, rows))
            elif _is_layer(module):
                module.register_forward_hook(partial(_measure_output, rows, name))
        outputs = [
            each
            for each in find_tensors(call_with_arguments(trial, example_arguments(network, batch)))
            if each.requires_grad
        ]
        if not rows or not outputs:
            lacks = "returns no output that has a gradient" if rows else "calls no layer with a matrix of weights"
            raise ValueError(f"the network {lacks}, so there is nothing to measure; give the module that is trained")
        directions = [torch.randn_like(each) / (each.numel() * len(torch.atleast_1d(each))) ** 0.5 for each in outputs]
        torch.autograd.backward(outputs, directions)
    for name, block in trial.named_modules():
        for row in rows if isinstance(block, Block) else ():
            if f"{row.name}.".startswith(f"{name}.branch.".lstrip(".")):
                row.backward /= block.factor**2
    for row, after in zip(rows, [*rows[1:], None], strict=True):
        layer = trial.get_submodule(row.name)
        gradients = [
            apply_layer_mask(part, each.grad)
            if MASK_ATTRIBUTE in vars(part) and each is masked_weight(part)
            else each.grad
            for part in layer.modules()
            for each in part.parameters(recurse=False)
            if each.dim() > 1 and each.grad is not None
        ]
        row.gradient = sum(map(_sum_of_squares, gradients)) ** 0.5
        row.chi = nan if after is None else _ratio_or_nan(row.backward, after.backward)
    return Report(tuple(rows), sparse=any(MASK_ATTRIBUTE in vars(each) for each in trial.modules()))


def _is_layer(module: nn.Module) -> bool:
    if isinstance(module, nn.utils.parametrize.ParametrizationList):
        return False
    if isinstance(module, (*LINEAR_LAYERS, nn.MultiheadAttention)):
        return True
    own = any(each.dim() > 1 for each in module.parameters(recurse=False))
    return own and not any(_is_layer(each) for each in module.modules() if each is not module)  # a position embedding


def _mark_normalized(rows: list[Row], *_: Any) -> None:
    if rows:
        rows[-1].normalised = True


def _measure_output(rows: list[Row], name: str, module: nn.Module, _given: Any, output: Any) -> Any:
    """Add a row for a layer's output, which the backward pass completes."""
    values = next((each for each in find_tensors(output) if each.is_floating_point()), None)
    if values is None:
        return None
    if not values.numel():
        raise ValueError(f"the layer {name} has no outputs for this batch; give a batch with samples")
    row = Row(
        name, isinstance(module, LINEAR_LAYERS), _sum_of_squares(values) / values.numel(), _mean_cosine(values.detach())
    )
    rows.append(row)
    if values.requires_grad:
        values.register_hook(lambda gradient: setattr(row, "backward", _sum_of_squares(gradient)))
    return output.clone() if output is values else None  # what follows may work in place


def _sum_of_squares(values: Tensor) -> float:
    """Return the sum of squares, in float64: gradients that vanish have squares below float32's range."""
    return float(values.detach().to_dense().cpu().double().square().sum())


def _mean_cosine(values: Tensor) -> float:
    """Return the mean cosine between the values of each sample and those of the next."""
    if values.dim() < 2 or len(values) < 2:
        return nan
    samples = values.flatten(1).cpu().double()
    samples = samples / samples.norm(dim=1, keepdim=True)
    return float((samples[1:] * samples[:-1]).sum(1).nanmean())


def _ratio_or_nan(above: float, below: float) -> float:
    return above / below if below else nan


def _describe_growth(factor: float, far: float) -> str:
    return "explode" if factor > far else "vanish" if factor < 1 / far else ""


def _finite_or_none(value: Any) -> Any:
    return None if isinstance(value, float) and not isfinite(value) else value
