"""New scalings for layers whose inputs have been cut or permuted (Wolinski 2020, section 3.4.2, step 3)."""

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.scala import Scaled, rescale
from structlearn.scala.scaled_layers import ScaledTiedHead
from structlearn.structure import Cut, Structure


def rescale_cut_layers(structure: Structure, cut: Cut, optimizer: Optimizer | None = None) -> None:
    """Compute new sigmas for the scaled layers whose inputs a cut has changed, preserving the model's function.

    A unit's position in the scaling sequence is its index in its set, so all its entries share one sigma: all positions
    of a flattened channel, both halves after MaxMin. The propositions of Wolinski 2020 require this. If several sets
    are concatenated, each starts at the beginning of the sequence, and the sum rule holds for the whole input. So no
    set is favored, and pruning one set does not change the positions or the sigma order in another, as it would if
    positions were counted through the concatenation. Inputs that are never pruned are numbered in their own order.

    Args:
        structure: The structure after the cut.
        cut: The cut. Its `factors` are filled with the factors applied to each layer's weights.
        optimizer: The optimizer whose state is adapted; see :func:`structlearn.scala.rescale`.
    """
    changed = set(cut.names)
    layers = {name: each for name, each in scaled_layers(structure.model).items() if _can_rescale(each)}
    ranks = _input_ranks(structure, {name for name in layers if f"{name}.scale" in changed})
    for name, input_ranks in ranks.items():
        layer = layers[name]
        before = layer.scale.clone()
        rescale(layer, layer.sigma(input_ranks), optimizer)
        cut.factors[f"{name}.{layer.weight_name}"] = layer.spread(before / layer.scale)
        cut.factors[f"{name}.scale"] = layer.scale / before


def scaled_layers(model: nn.Module) -> dict[str, Scaled]:
    """Return the scaled layers of a model, by name."""
    return {name: module for name, module in model.named_modules() if isinstance(module, Scaled)}


def _can_rescale(layer: Scaled) -> bool:
    """Return whether a layer's weight is its own, and was not removed with a block."""
    return not isinstance(layer, ScaledTiedHead) and layer.weight.numel() > 0


def _input_ranks(structure: Structure, names: set[str]) -> dict[str, Tensor]:
    """Return, for each of these layers, the index of each input within its set; int64, on the CPU."""
    found = {
        name: torch.full((len(structure.model.get_buffer(f"{name}.scale")),), -1, device="cpu")
        for name in sorted(names)
    }
    for coupled in structure.sets.values():
        for place in coupled.places:
            layer, _, leaf = place.tensor.rpartition(".")
            if leaf == "scale" and layer in names:
                units = place.units.cpu()
                found[layer] = torch.where(units >= 0, units, found[layer])
    for ranks in found.values():
        never = ranks < 0
        ranks[never] = torch.arange(int(never.sum()), device="cpu")
    return found
