"""Convert a model's linear layers and convolutions to scaled layers, and back."""

import copy
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

import torch
from torch import Tensor, fx, nn

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_choice, check_positive
from structlearn.inspection.fx_graph import downstream_nodes, sequential_graph, trace_graph, trace_input_units
from structlearn.inspection.unit_table import NORM_LAYERS
from structlearn.scala.many_outputs import adapted_init_std, initial_logit_scale
from structlearn.scala.scaled_layers import SCALED, Scaled
from structlearn.scala.scaling_sequences import SEQUENCES
from structlearn.scala.scaling_sequences import scaling as factors
from structlearn.scala.target_variance import target_variance
from structlearn.torch_utils.attention import resize_attention

BATCH_NORMS: Final[Mapping[type[nn.Module], type[nn.Module]]] = {
    nn.Linear: nn.BatchNorm1d,
    nn.Conv1d: nn.BatchNorm1d,
    nn.Conv2d: nn.BatchNorm2d,
    nn.Conv3d: nn.BatchNorm3d,
}


def adopt(
    model: nn.Module,
    *,
    scaling: str = defaults.SCALING,
    keep_function: bool = False,
    batch_norm: bool = False,
    without_batch_norm: Collection[str] = (),
    s2: float | None = None,
    tau_b2: float = 0.0,
    init_std: float = 1.0,
    adapt_to_outputs: bool = False,
) -> nn.Module:
    """Scale the inputs of every linear layer and convolution, so that learning rate 1 suits any width.

    The layers are changed in place and stay the same objects, with the same parameters: an optimizer made before still
    holds them. Their inputs take positions in the sequence in the order of the units that they come from (`ranks` of
    :func:`structlearn.scala.scaling`).

    Layers that see the model's own inputs are always scaled uniformly (Wolinski 2020, section 3.4.3, case l = 0).
    Each layer's s^2 depends on the first activation that its values reach: 2 for ReLU, 1 if there is none before the
    next layer, 1 / E[phi(Z)^2] for others. (The publication has the first two; the models of this package are
    initialized in this way.) The output layer has s^2 = 1 whatever follows it. A forward pass that depends on values
    has no graph: then a layer is taken to be followed by the module registered after it, and each layer needs an
    activation that is a module, or `s2`.

    The method needs normalized inputs in all layers: data with mean 0 and variance 1, and a BatchNorm before or after
    each layer (Wolinski 2020, section 3.3.4). `batch_norm` adds these to a model that has none.

    Transposed convolutions, recurrent layers, attention and embeddings stay as they are, and so do layers that are not
    exactly torch's (subclasses, parametrized ones) and those inside a TransformerEncoderLayer, which reads their
    weights itself. :func:`structlearn.scala.adopt_transformer` scales all of a transformer.

    Args:
        model: Any model.
        scaling: Name of the sequence; see :func:`structlearn.scala.scaling`.
        keep_function: Keep the model's function, up to rounding: w~ = w / sigma. Otherwise weights are redrawn
            from N(0, 1), with torch's global generator, and biases are 0 (or have variance `tau_b2`).
        batch_norm: Put a BatchNorm right after each layer whose values reach another layer without one on the way.
            Layer and BatchNorm are then an `nn.Sequential` in the layer's place. Linear layers must then see
            (batch, features), and the loss must not differentiate by the inputs.
        without_batch_norm: Names of layers that get none all the same.
        s2: s^2 of all layers but the output layer, instead of the values for their activations.
        tau_b2: Variance of the biases at the start. It is a part of s^2. Layers without a bias have 0.
        init_std: Standard deviation of w~ in the layers whose outputs go straight into a BatchNorm; their sigma is
            divided by it, so the model starts with the same function. Such a layer depends only on the direction of a
            unit's weights, which SGD turns at a speed of lr / ||w~||^2. With the published value 1, ||w~||^2 is the
            number of weights, against 2 under He initialization, and the layer hardly moves. 0.1 is the same as a
            learning rate 100 times as high in these layers (with Adam, 10 times), whatever their width.
        adapt_to_outputs: With more than ten outputs, give these layers and the output layer smaller w~, and all layers
            a flatter sequence (:mod:`structlearn.scala.many_outputs`). No effect with `keep_function`.

    Returns:
        The model.

    Raises:
        ValueError: nothing can be scaled; a layer shares its weight with another; `batch_norm` with `keep_function`; it
            is not known which activation follows a layer, and `s2` is not given. Then nothing has changed.
    """
    check_choice("scaling", scaling, SEQUENCES)
    check_positive("init_std", init_std)
    if batch_norm and keep_function:
        raise ValueError("a new BatchNorm changes the function: give batch_norm or keep_function, not both")
    layers = _convertible_layers(model)
    graph = _LayerGraph(model)
    inputs = trace_input_units(model, {name: _output_ranks(module) for name, module in model.named_modules()})
    rules = {name: (graph.sequence(name, scaling), graph.variance(name, s2)) for name in layers}
    for sequence, variance in rules.values():
        factors(sequence, 1, s2=variance, tau_b2=tau_b2)  # raises errors before anything is changed
    unnormalized = [name for name in layers if batch_norm and graph.is_unnormalised(name)]
    unnormalized = [name for name in unnormalized if name not in without_batch_norm]
    last = {name: len(layer.get_parameter("weight")) for name, layer in layers.items() if graph.is_head(name)}
    outputs = 1 if keep_function else max(last.values(), default=1)
    adapts = adapt_to_outputs and outputs > defaults.FEW_OUTPUTS
    for name, layer in layers.items():
        is_normalized = name in unnormalized or graph.feeds_batch_norm(name)
        std = init_std if is_normalized else 1.0
        vars(layer).update(model_outputs=outputs, adapts_to_outputs=adapts)
        if adapts and (is_normalized or name in last):
            std = adapted_init_std(std, outputs, fan_in=layer.get_parameter("weight")[0].numel(), s2=rules[name][1])
        kind, ranks = SCALED[type(layer)], inputs.get(name)
        convert_layer(layer, kind, *rules[name], ranks, tau_b2=tau_b2, init_std=std, keep_function=keep_function)
        if adapts and name in last:
            smallest = std * float(layer.get_buffer("scale").min())
            layer.get_parameter("weight").detach().mul_(initial_logit_scale(outputs, smallest))
    for name in unnormalized:
        _append_batch_norm(model, name)
    return model


def adapted_outputs(model: nn.Module) -> int:
    """Return the number of outputs to which a model's scaled layers are adapted; 0 if they are not."""
    layers = (each for each in model.modules() if isinstance(each, Scaled) and each.adapts_to_outputs)
    return max((layer.model_outputs for layer in layers), default=0)


def unscaled(model: nn.Module) -> nn.Module:
    """Return a copy of the model with plain layers that compute the same, up to rounding."""
    plain = copy.deepcopy(model)
    layers = [each for each in plain.modules() if isinstance(each, Scaled)]
    for layer in layers:
        fold(layer)
    if layers:
        resize_attention(plain)
    return plain


@torch.no_grad()
def fold(layer: Scaled) -> nn.Module:
    """Fold a layer's scaling into its weight, in place. Its function and its parameter objects are preserved."""
    layer.fold_scale()
    del layer.scale
    for name in ("scaling", "s2", "tau_b2"):
        delattr(layer, name)
    for name in ("init_std", "model_outputs", "adapts_to_outputs"):
        vars(layer).pop(name, None)
    layer.__class__ = vars(layer).pop("plain", None) or layer.plain  # type: ignore[assignment]
    return layer


class _LayerGraph:
    """Each layer's neighbors by the flow of values, or by the order of registration where the flow is not known."""

    def __init__(self, model: nn.Module) -> None:
        self.modules = dict(model.named_modules())
        found = trace_graph(model)
        graphs = [graph for graph in (found, sequential_graph(model)) if graph is not None]
        self._known = {str(node.target) for node in found.nodes if node.op == "call_module"} if found else set()
        self._calls: dict[str, list[fx.Node]] = {}
        self._first: set[str] = set()
        for graph in graphs:
            calls: dict[str, list[fx.Node]] = {}
            for node in graph.nodes:
                if node.op == "call_module":
                    calls.setdefault(str(node.target), []).append(node)
            new = calls.keys() - self._calls.keys()
            inputs = [node for node in graph.nodes if node.op == "placeholder"]
            self._first |= new & {
                str(node.target) for node in downstream_nodes(inputs, self.is_layer) if self.is_layer(node)
            }
            self._calls |= {name: calls[name] for name in new}

    def is_layer(self, node: fx.Node) -> bool:
        """Return whether a node is a layer with a weight matrix or kernel, other than a normalization."""
        module = self.modules[str(node.target)] if node.op == "call_module" else None
        return (
            module is not None and not isinstance(module, NORM_LAYERS) and any(p.dim() > 1 for p in module.parameters())
        )

    def sequence(self, name: str, hidden: str) -> str:
        """Return the sequence of a layer's factors: uniform if the layer sees the model's inputs, else `hidden`."""
        return "uniform" if name in self._first else hidden

    def is_last(self, name: str) -> bool:
        """Return whether a layer's values reach the model's output with no other layer in between."""
        return any(node.op == "output" for node in downstream_nodes(self._calls[name], self.is_layer))

    def is_head(self, name: str) -> bool:
        """Return whether a layer's values reach only the output. Features that a model also returns reach a layer."""
        return self.is_last(name) and not any(map(self.is_layer, downstream_nodes(self._calls[name], self.is_layer)))

    def variance(self, name: str, hidden: float | None) -> float:
        """Return s^2 of a layer: 1 if it is the last one.

        Otherwise it is `hidden`, or if that is None the value for the next activation; 1 if there is no activation.

        Raises:
            ValueError: `hidden` is None, no activation was found, and the flow of values is not known. Only the flow
                shows activations that are functions.
        """
        if self.is_last(name):
            return 1.0
        if hidden is not None:
            return hidden
        found = target_variance(downstream_nodes(self._calls[name], self.is_layer), self.modules)
        if found is None and name not in self._known:
            raise ValueError(
                f"it is not known which activation follows the layer {name}: the forward pass has no graph there (it "
                f"depends on values, or is torch's own), and none is registered right after the layer; make the "
                f"activation a module and register it after the layer, or give s2 to scala.adopt (2 for ReLU, 1 for "
                f"none)"
            )
        return 1.0 if found is None else found

    def is_unnormalised(self, name: str) -> bool:
        """Return whether a layer's values reach another layer with no normalization in between."""
        nodes = downstream_nodes(self._calls[name], lambda node: self.is_layer(node) or self._is_norm(node))
        return any(self.is_layer(node) for node in nodes)

    def feeds_batch_norm(self, name: str) -> bool:
        """Return whether a layer's values go into BatchNorms only, so that the size of its weights has no effect."""
        users = [user for call in self._calls[name] for user in call.users]
        kinds = (*BATCH_NORMS.values(), nn.SyncBatchNorm)
        return bool(users) and all(
            user.op == "call_module" and isinstance(self.modules[str(user.target)], kinds) for user in users
        )

    def _is_norm(self, node: fx.Node) -> bool:
        norm = node.op == "call_module" and isinstance(self.modules[str(node.target)], NORM_LAYERS)
        return norm and not isinstance(self.modules[str(node.target)], nn.PReLU)


def _convertible_layers(model: nn.Module) -> dict[str, nn.Module]:
    """Return the layers that have a scaled form, by name."""
    modules = dict(model.named_modules())
    encoders = [name for name, module in modules.items() if isinstance(module, nn.TransformerEncoderLayer)]
    read = tuple(f"{name}." if name else "" for name in encoders)
    layers = {
        name: module
        for name, module in modules.items()
        if type(module) in SCALED and not name.startswith(read) and "weight" in dict(module.named_parameters())
    }
    if not layers:
        raise ValueError(
            "the network has no layer that can be scaled; there must be an nn.Linear, nn.Conv1d, nn.Conv2d or "
            "nn.Conv3d (layers that are scaled already do not count)"
        )
    users = Counter(parameter for module in modules.values() for parameter in module.parameters(recurse=False))
    for name, layer in layers.items():
        if users[layer.weight] > 1:
            raise ValueError(
                f"the layer {name} shares its weight with another one, but each would need its own scaling; give it a "
                f"weight of its own"
            )
    return layers


def _output_ranks(module: nn.Module) -> Tensor | None:
    """Return the unit index of each output channel, or None if the module does not produce units."""
    if isinstance(module, nn.RNNBase):
        return torch.arange(module.proj_size or module.hidden_size, device="cpu").repeat(1 + module.bidirectional)
    names = ("out_features", "out_channels", "embedding_dim", "embed_dim")
    count = next((getattr(module, name) for name in names if hasattr(module, name)), None)
    return None if count is None else torch.arange(count, device="cpu")


@torch.no_grad()
def convert_layer(
    layer: nn.Module,
    kind: type[Scaled],
    sequence: str,
    s2: float,
    ranks: Tensor | None,
    *,
    tau_b2: float = 0.0,
    init_std: float = 1.0,
    keep_function: bool,
) -> None:
    """Turn a plain layer into a scaled one, in place.

    The layer gets another class and a buffer, so its parameters, their names, its hooks and optimizers stay valid, and
    `isinstance` still holds. Rejected alternatives: a new layer; a separate scaling layer, which could not scale the
    weight when that is smaller than the input; torch's parametrization, which renames the trained weight.
    """
    if type(layer) not in SCALED:
        vars(layer)["plain"] = type(layer)
    layer.__class__ = kind
    assert isinstance(layer, Scaled)
    layer.scaling, layer.s2, layer.tau_b2 = sequence, s2, tau_b2 if layer.bias is not None else 0.0
    layer.init_std = init_std
    inputs = layer.weight_shape[1] * getattr(layer, "groups", 1)
    if ranks is not None and len(ranks) and inputs % len(ranks) == 0:
        ranks = ranks.repeat_interleave(
            inputs // len(ranks)
        )  # a flattened map: all positions of its first channel first
    else:
        ranks = None
    layer.register_buffer("scale", layer.sigma(ranks).to(layer.weight))
    if keep_function:
        layer.weight.div_(layer.spread(layer.scale))
    else:
        layer.reset_parameters()


def _append_batch_norm(model: nn.Module, name: str) -> None:
    """Insert a BatchNorm after a layer."""
    layer = model.get_submodule(name)
    assert isinstance(layer, Scaled)
    norm = BATCH_NORMS[layer.plain](len(layer.weight)).to(layer.weight)
    model.set_submodule(name, nn.Sequential(layer, norm.train(layer.training)))
