"""Convert a transformer's layers to scaled layers.

A transformer has no torch.fx graph, so what ScaLa must know of it comes from one forward pass of an example.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.modules.linear import NonDynamicallyQuantizableLinear
from torch.overrides import TorchFunctionMode

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_choice
from structlearn.models.activations import gain_of
from structlearn.scala.layer_conversion import convert_layer
from structlearn.scala.scaled_layers import (
    SCALED,
    Scaled,
    ScaledAttention,
    ScaledLinear,
    ScaledTiedHead,
    ScaledTransposedLinear,
)
from structlearn.scala.scaling_sequences import SEQUENCES
from structlearn.scala.target_variance import ACTIVATION_NAMES, module_activation
from structlearn.structure import Structure
from structlearn.torch_utils.attention import PrunedMultiheadAttention, resize_attention, use_prunable_attention
from structlearn.torch_utils.custom_activations import custom_rectifier
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, example_arguments, place_arguments
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_rng_state
from structlearn.torch_utils.transposed_linear import TransposedLinear

_PRODUCTS: Final = frozenset({"matmul", "bmm", "einsum"})


def has_attention(model: nn.Module, example: Example | None) -> bool:
    """Return whether a model computes attention for the example. Without one, the names of its classes decide."""
    if example is None:
        return any("Attention" in type(each).__name__ for each in model.modules())
    try:
        return observe_example(model, example).has_attention
    except ValueError:
        return False


def adopt_transformer(
    model: nn.Module, example: Example, *, scaling: str = defaults.SCALING, keep_function: bool = False
) -> nn.Module:
    """Do what :func:`structlearn.scala.adopt` does, for a transformer, in place.

    Linear layers, convolutions, transformers' ``Conv1D`` and the projections of `nn.MultiheadAttention` are scaled.
    Hidden units and attention heads take positions in the sequence; all channels of a head share one. The embedding
    width is scaled uniformly: every layer reads and writes it, so no order of its channels suits all. A layer's s^2 is
    that of the activation which gets its output, or 1. No BatchNorm is added, as the model has its own normalizations.

    Without `keep_function`, embeddings are redrawn from N(0, 1): their one-hot inputs need no scaling. An output layer
    that is tied to one stays tied, and is scaled if a normalization right before it can take the scaling in the end.
    Otherwise, and with `keep_function`, tied weights stay as they are.

    Args:
        model: A model with attention.
        example: A batch for it, or a tuple or dict of its arguments.
        scaling: Name of the sequence; see :func:`structlearn.scala.scaling`.
        keep_function: Keep the model's function, up to rounding. Otherwise weights are redrawn.

    Raises:
        ValueError: the model cannot be run with the example, or nothing can be scaled.
    """
    check_choice("scaling", scaling, SEQUENCES)
    modules, seen = dict(model.named_modules()), observe_example(model, example)
    users = Counter(parameter for module in modules.values() for parameter in module.parameters(recurse=False))
    kinds = {name: kind for name, module in modules.items() if (kind := _scaled_kind(module))}
    own = {name: kind for name, kind in kinds.items() if users[modules[name].get_parameter(kind.weight_name)] == 1}
    if not own:
        raise ValueError("the network has no layer that can be scaled; layers that are scaled already do not count")
    ranks = _input_ranks(Structure(model, example, ["channels", "heads"]))
    for name, kind in own.items():
        order = ranks.get(f"{name}.{kind.weight_name}")
        sequence, s2 = "uniform" if order is None else scaling, seen.variances.get(name, 1.0)
        convert_layer(modules[name], kind, sequence, s2, order, keep_function=keep_function)
    for embedding in () if keep_function else [each for each in modules.values() if type(each) is nn.Embedding]:
        heads = [name for name in kinds if getattr(modules[name], "weight", None) is embedding.weight]
        norms = [_norm_before(name, modules, seen) for name in heads]
        if embedding.weight.requires_grad and None not in norms:
            for name, norm in zip(heads, norms, strict=True):
                if norm is not None and not isinstance(modules[name], Scaled):  # several embeddings may share a weight
                    _convert_tied_head(modules[name], norm)
            embedding.reset_parameters()
    resize_attention(model)
    return model


@torch.no_grad()
def _convert_tied_head(layer: nn.Module, norm: nn.Module) -> None:
    """Scale a tied output layer, and give the channels of the normalization before it random signs.

    Without these, the logit of the current token starts at about sqrt(width), and the first steps erase the tokens.
    """
    convert_layer(layer, ScaledTiedHead, "uniform", 1.0, None, keep_function=False)
    vars(layer)["norm"] = (norm,)
    signs = torch.randint(2, layer.get_buffer("scale").shape, device="cpu") * 2 - 1
    for parameter in norm.parameters():
        parameter.mul_(signs.to(parameter))


def _scaled_kind(module: nn.Module) -> type[Scaled] | None:
    """Return the scaled form of a layer, or None if it has none."""
    kind = SCALED.get(type(module))
    if type(module) is NonDynamicallyQuantizableLinear:
        kind = ScaledLinear
    elif type(module) in (nn.MultiheadAttention, PrunedMultiheadAttention):
        kind = ScaledAttention
    elif isinstance(module, TransposedLinear) and not isinstance(module, Scaled):
        kind = ScaledTransposedLinear
    weight = None if kind is None else dict(module.named_parameters(recurse=False)).get(kind.weight_name)
    return kind if weight is not None and weight.numel() else None


def _input_ranks(structure: Structure) -> dict[str, Tensor]:
    """Return, for each weight whose inputs can all be pruned, the index of each input's unit within its set."""
    found: dict[str, Tensor] = {}
    for coupled in structure.sets_on(torch.device("cpu")).values():
        for place in (each for each in coupled.places if each.role == "in"):
            found[place.tensor] = torch.maximum(place.units, found.get(place.tensor, place.units))
    return {name: ranks for name, ranks in found.items() if (ranks >= 0).all()}


@torch.no_grad()
def _norm_before(name: str, modules: dict[str, nn.Module], seen: ExamplePass) -> nn.Module | None:
    """Return the module that feeds a linear layer and no other, if multiplying its parameters multiplies its output."""
    layer, (source, *others) = modules[name], seen.sources.get(name, [""])
    if not isinstance(layer, nn.Linear) or not source or others or seen.readers[source] != {name}:
        return None
    norm = copy_model(modules[source])
    if any(each.shape != (layer.in_features,) for each in norm.parameters()):
        return None
    x = torch.linspace(-1, 1, layer.in_features, device="cpu").to(layer.weight).view(1, 1, -1)
    before = norm(x)
    for parameter in norm.parameters():
        parameter.mul_(2)
    return modules[source] if torch.allclose(norm(x), 2 * before) else None


@dataclass
class ExamplePass:
    """What a forward pass has shown."""

    has_attention: bool = False
    variances: dict[str, float] = field(default_factory=dict)
    """s^2 of the modules whose output goes straight into an activation, by name."""
    sources: dict[str, list[str]] = field(default_factory=dict)
    """For each call of a module with parameters, the module whose output is its input; "" if there is none."""
    readers: dict[str, set[str]] = field(default_factory=dict)
    """For each module with parameters, the others that get its output."""


def observe_example(model: nn.Module, example: Example) -> ExamplePass:
    """Run a copy of a model in evaluation mode.

    Raises:
        ValueError: the model cannot be copied, or cannot be run with the example.
    """
    trial, observer = copy_model(model), _Observer()
    use_prunable_attention(trial)
    for name, module in trial.named_modules():
        if activation := module_activation(module) or custom_rectifier(module):
            module.register_forward_pre_hook(partial(observer.activation_module, activation))
        elif list(module.parameters(recurse=False)) and not any(module.children()):
            module.register_forward_hook(partial(observer.layer, name))
    device = next((each.device for each in trial.parameters()), torch.device("cpu"))
    arguments = place_arguments(model, example_arguments(model, example), device)
    try:
        with preserve_rng_state(device), torch.no_grad(), observer:
            call_with_arguments(trial, arguments)
    except Exception as error:
        raise ValueError(f"the model cannot be run with the example: {error}; give a batch as it takes it") from error
    observer.found.has_attention |= any(isinstance(each, nn.MultiheadAttention) for each in model.modules())
    return observer.found


class _Observer(TorchFunctionMode):
    def __init__(self) -> None:
        super().__init__()
        self.found = ExamplePass()
        self._makers: dict[Tensor, str] = {}
        self._has_softmax = False

    def layer(self, name: str, _: nn.Module, inputs: tuple[Any, ...], output: Any) -> None:
        source = self._maker(inputs)
        self.found.sources.setdefault(name, []).append(source)
        self.found.readers.setdefault(source, set()).add(name)
        if isinstance(output, Tensor):
            self._makers[_viewed(output)] = name

    def activation_module(self, function: Callable[[Tensor], Tensor], _: nn.Module, inputs: tuple[Any, ...]) -> None:
        self._activation(function, inputs)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = kwargs or {}, getattr(func, "__name__", "").replace("_", "")
        if name in ACTIVATION_NAMES:
            self._activation(lambda z: func(z.clone(), *args[1:], **kwargs), args)
        self._has_softmax |= name == "softmax"
        self.found.has_attention |= name == "scaleddotproductattention" or (self._has_softmax and name in _PRODUCTS)
        return func(*args, **kwargs)

    def _activation(self, function: Callable[[Tensor], Tensor], inputs: tuple[Any, ...]) -> None:
        if (name := self._maker(inputs)) and name not in self.found.variances:
            self.found.variances[name] = gain_of(function) ** 2

    def _maker(self, inputs: tuple[Any, ...]) -> str:
        return self._makers.get(_viewed(inputs[0]), "") if inputs and isinstance(inputs[0], Tensor) else ""


def _viewed(tensor: Tensor) -> Tensor:
    """Return the tensor that a view is of."""
    base = tensor._base  # noqa: SLF001  the address of the storage would not do on the meta device
    return tensor if base is None else base
