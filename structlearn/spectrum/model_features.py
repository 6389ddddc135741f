"""The activations and the per-sample gradients of any network, one row for each sample.

All of it is computed on a copy in evaluation mode, so the network and torch's random state stay as they are.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import count
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.modules.conv import _ConvNd

from structlearn.arguments.checks import check_choice
from structlearn.torch_utils.backend_precision import allow_rnn_gradients
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_rng_state
from structlearn.torch_utils.seeding import seed_for

_UNITS_LAST: Final = (nn.Linear, nn.RNNBase, nn.Embedding, nn.MultiheadAttention)
_BLOCK_NUMEL: Final = 2**20
"""Elements in a block of gradients, unless one sample has more."""


class Layer(NamedTuple):
    """A module that a network calls."""

    kind: str
    units: int
    """Number of its activations; 0 if it has none: it is called twice, or its first axis is not the batch."""
    values: int
    """The same, with each position of a map or a sequence apart."""
    parameters: int
    """Number of its parameters that require gradients, with those of the modules in it."""


@dataclass(frozen=True)
class FeatureRows:
    """Blocks (samples, features) on the CPU, which are recomputed in each pass over the batches."""

    network: nn.Module
    batches: Iterable[Any]
    blocks: Callable[[Any], Iterable[Tensor]]

    def __post_init__(self) -> None:
        if isinstance(self.batches, Tensor):  # each sample would be taken for a batch
            raise ValueError(  # noqa: TRY004
                f"batches must be a collection of batches, got one tensor of the shape {tuple(self.batches.shape)}; "
                f"give inputs.split(100), say"
            )

    def __iter__(self) -> Iterator[Tensor]:
        devices = {each.device.index for each in self.network.parameters() if each.is_cuda}
        if not devices and torch.cuda.is_initialized():  # a model without parameters draws where its inputs are
            devices.add(torch.cuda.current_device())
        generators = [torch.default_generator, *(torch.cuda.default_generators[each] for each in devices)]
        blocks = self._all()
        for index in count():
            # Seed each block, so that the model and the loader draw the same in each pass; keep the caller's RNG.
            with torch.random.fork_rng(devices):
                for each in generators:
                    each.manual_seed(seed_for(0, "spectrum", 3, index))
                block = next(blocks, None)
            if block is None:
                return
            yield block

    def _all(self) -> Iterator[Tensor]:
        for batch in self.batches:
            yield from self.blocks(batch)


def layers(network: nn.Module, inputs: Tensor) -> dict[str, Layer]:
    """Return the modules that a batch passes, by name, in the order in which they finish; "" is the network."""
    trial = copy_model(network)
    modules, found = dict(trial.named_modules()), {}
    with preserve_rng_state(trial):
        seen = _capture_outputs(trial, inputs, modules, lambda output, axis: (output.shape[axis], output[0].numel()))
    for name, calls in seen.items():
        units, values = calls[0] if len(calls) == 1 and calls[0] else (0, 0)
        parameters = sum(each.numel() for each in modules[name].parameters() if each.requires_grad)
        found[name] = Layer(type(modules[name]).__name__, units, values, parameters)
    return found


def activations(network: nn.Module, batches: Iterable[Any], layer: str = "", *, flat: bool = False) -> FeatureRows:
    """Return the outputs of a layer. Each sample gives one row, because the estimators need independent rows.

    Args:
        network: Any module that takes one tensor.
        batches: Inputs, or pairs of inputs and targets.
        layer: A name of `named_modules`; "" is the network. Of several outputs, the first counts.
        flat: Take each position of a map or a sequence as features of its own, not each unit's mean over them. Units
            are on axis 1 after a convolution, and on the last after a linear, recurrent, embedding or attention layer,
            or a LayerNorm of one axis.

    Raises:
        ValueError: there is no such layer; in a pass, it is not called once, or the batch is not its first axis.
    """
    trial = copy_model(network)
    module = _get_module(trial, layer)

    def rows(output: Tensor, axis: int) -> Tensor:
        output = output.to(torch.promote_types(output.dtype, torch.float32), copy=True)  # before a ReLU in place
        if flat or output.dim() == 2:
            return output.flatten(1).cpu()
        return output.movedim(axis, 1).flatten(2).mean(2).cpu()

    def blocks(batch: Any) -> Iterator[Tensor]:
        inputs = batch[0] if isinstance(batch, tuple | list) else batch
        calls = _capture_outputs(trial, inputs, {layer: module}, rows).get(layer, [])
        if len(calls) != 1:
            raise ValueError(
                f"the layer {layer!r} is called {len(calls)} times for a batch; name one that is called once"
            )
        if calls[0] is None:
            raise ValueError(f"the output of the layer {layer!r} is no tensor with the batch first; name another layer")
        yield calls[0]

    return FeatureRows(trial, batches, blocks)


def gradients(
    network: nn.Module,
    batches: Iterable[Any],
    layer: str = "",
    *,
    loss: Callable[[Any, Tensor], Tensor] = cross_entropy,
    sparse: bool = False,
) -> FeatureRows:
    """Return the gradient of each sample's loss, with the parameters in the order of `parameters()`.

    Each sample has a backward pass of its own. `torch.func.vmap` would be quicker for small networks, but fails on
    recurrent layers, on branches by value, and on most functions with a backward pass of their own. For a network
    with millions of parameters, name a layer or take a few hundred samples. ``torch.cat(list(rows))`` is the matrix.

    Args:
        network: Any module that takes one tensor.
        batches: Pairs of inputs and targets.
        layer: A name of `named_modules`; "" is the network. Its parameters that require gradients count.
        loss: Returns one number for the outputs and the targets of a batch of one sample.
        sparse: Give 0 for weights that are exactly 0: they are pruned, and not trained. Biases are not affected.

    Raises:
        ValueError: there is no such layer, or it has no parameters; in a pass, the loss does not depend on them.
    """
    trial, parameters = copy_for_gradients(network, layer)
    pruned = pruned_weights(parameters) if sparse else None
    size = max(1, _BLOCK_NUMEL // sum(each.numel() for each in parameters))

    def one(inputs: Tensor, targets: Tensor) -> Tensor:
        value = loss(trial(inputs.clone()), targets.clone())
        if not isinstance(value, Tensor) or value.numel() != 1 or not value.requires_grad:
            raise ValueError(f"the loss must be one number that depends on the parameters of {layer or 'the network'}")
        found = torch.autograd.grad(value, parameters, materialize_grads=True)
        return torch.cat([each.to_dense().flatten() for each in found])

    def blocks(batch: Any) -> Iterator[Tensor]:
        if not isinstance(batch, tuple | list) or len(batch) != 2:
            raise ValueError(f"gradients need batches that are pairs (inputs, targets), got {type(batch).__name__}")
        inputs, targets = (_to_model_device(trial, each) for each in batch)
        if len(inputs) != len(targets):
            raise ValueError(f"a batch has {len(inputs)} inputs and {len(targets)} targets; give one for each")
        for start in range(0, len(inputs), size):
            with torch.inference_mode(mode=False), torch.enable_grad(), allow_rnn_gradients(trial):
                places = range(start, min(start + size, len(inputs)))
                block = torch.stack([one(inputs[at : at + 1], targets[at : at + 1]) for at in places]).cpu()
            yield block if pruned is None else block.masked_fill_(pruned, 0)

    return FeatureRows(trial, batches, blocks)


def copy_for_gradients(network: nn.Module, layer: str) -> tuple[nn.Module, list[nn.Parameter]]:
    """Return a copy in which only a layer's trained parameters require gradients, and these parameters."""
    with torch.inference_mode(mode=False):
        trial = copy_model(network)
    parameters = [each for each in _get_module(trial, layer).parameters() if each.requires_grad]
    if not parameters:
        raise ValueError(f"the layer {layer!r} has no parameters that require gradients; name one that has")
    trial.requires_grad_(requires_grad=False)
    for each in parameters:
        each.requires_grad_()
    return trial, parameters


def pruned_weights(parameters: Iterable[Tensor]) -> Tensor:
    """Return a flat mask, on the CPU, of the weights that are exactly 0. Biases never are pruned."""
    return torch.cat([((each == 0) & (each.dim() > 1)).flatten() for each in parameters]).cpu()


def _get_module(network: nn.Module, name: str) -> nn.Module:
    modules: dict[str, nn.Module] = dict(network.named_modules(remove_duplicate=False))
    if name:
        check_choice("layer", name, filter(None, modules))
    return modules[name]


def _to_model_device(network: nn.Module, values: Any) -> Tensor:
    """Return a tensor on the network's device."""
    if not isinstance(values, Tensor) or not values.dim():
        raise ValueError(f"inputs and targets must be tensors with the batch first, got {type(values).__name__}")
    return values.to(next(network.parameters(), values).device)


@torch.no_grad()
def _capture_outputs(
    network: nn.Module, inputs: Any, modules: dict[str, nn.Module], take: Callable[[Tensor, int], Any]
) -> dict[str, list[Any]]:
    """Return ``take(output, channel axis)`` for each call of these modules.

    A call whose output is not batch-first gives None.
    """
    inputs = _to_model_device(network, inputs)
    found: dict[str, list[Any]] = {}
    names, axis = {module: name for name, module in modules.items()}, 1 if inputs.dim() > 3 else -1

    def look(module: nn.Module, _: Any, output: Any) -> None:
        nonlocal axis
        if isinstance(module, _ConvNd):
            axis = 1
        elif isinstance(module, _UNITS_LAST) or (type(module) is nn.LayerNorm and len(module.normalized_shape) == 1):
            axis = -1
        if module in names:
            first = output[0] if isinstance(output, tuple | list) and output else output
            fits = isinstance(first, Tensor) and first.shape[:1] == inputs.shape[:1]
            found.setdefault(names[module], []).append(
                take(first if first.dim() > 1 else first[:, None], axis) if fits else None
            )

    hooks = [each.register_forward_hook(look) for each in network.modules()]
    try:
        network(inputs.clone())
    finally:
        for hook in hooks:
            hook.remove()
    return found
