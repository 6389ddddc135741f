"""The layers of any model for layer-wise learning rate decay, numbered as in BEiT (Bao 2022)."""

from collections import Counter
from collections.abc import Iterator

from torch import nn


def layers_above(model: nn.Module) -> dict[nn.Parameter, int]:
    """Return, for each parameter, the number of layers between its own and the model's output.

    Each repeated block is a layer. All that precedes the first block (embeddings, a stem) is one more, and so is all
    that follows the last (the final normalization, the head). What lies between two blocks belongs to the earlier one.
    In a model without such blocks, each module with a weight matrix or filters begins a layer. The order is that in
    which the modules were registered.
    """
    blocks = _find_blocks(model)
    layers = blocks or [each for each in model.modules() if any(p.dim() > 1 for p in each.parameters(recurse=False))]
    numbers: dict[nn.Parameter, int] = {}
    for number, layer in enumerate(layers, 1):
        for parameter in layer.parameters(recurse=bool(blocks)):
            numbers.setdefault(parameter, number)
    depths, depth = {}, 0
    for parameter in model.parameters():
        is_head = bool(blocks) and depth >= len(blocks) and parameter not in numbers
        depths[parameter] = depth = len(blocks) + 1 if is_head else numbers.get(parameter, depth)
    top = max(depths.values(), default=0)
    return {parameter: top - depth for parameter, depth in depths.items()}


def _find_blocks(model: nn.Module) -> list[nn.Module]:
    """Return the outermost repeated blocks, or the blocks within them if they are stages of different widths."""
    outer = _repeated_modules(model)
    inner = [_repeated_modules(each) for each in outer]
    shapes = {tuple(parameter.shape for parameter in each.parameters()) for each in outer}
    are_stages = len(shapes) > 1 and sum(map(bool, inner)) > len(outer) / 2
    if not are_stages:
        return outer
    return [block for stage, blocks in zip(outer, inner, strict=True) for block in blocks or [stage]]


def _repeated_modules(model: nn.Module) -> list[nn.Module]:
    """Return the outermost numbered modules that are in a ModuleList, or whose class occurs more than once."""
    found = dict(_numbered_modules(model))
    counts = Counter(map(type, found))
    return [each for each, listed in found.items() if listed or counts[type(each)] > 1]


def _numbered_modules(parent: nn.Module) -> Iterator[tuple[nn.Module, bool]]:
    """Yield the outermost modules that consist of layers and are named like ``3`` or ``block3``, without containers.

    Each comes with whether it is in a ModuleList.
    """
    for name, child in parent.named_children():
        has_layers = any(True for each in child.children() for _ in each.parameters())
        if name[-1].isdigit() and has_layers and not isinstance(child, nn.Sequential | nn.ModuleList | nn.ModuleDict):
            yield child, isinstance(parent, nn.ModuleList)
        else:
            yield from _numbered_modules(child)
