"""Find what a cut could break beyond the example: a second head, an optional input, a decoder that is called directly.

Calls with other arguments show exactly what they need (``other_calls.py``). For the layers that none of them reaches,
it is guessed (``unreached_layers.py``). Both depend only on the model and the example, so all ranks and a resumed
training find the same. The sets themselves stay those of the example, so a stored plan applies whatever is found here.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from structlearn.structure.label_tracker import find_tensors
from structlearn.structure.size_attributes import names_in_code
from structlearn.structure.unreached.other_calls import Trials, try_other_calls
from structlearn.structure.unreached.protection import Evidence, Protection
from structlearn.structure.unreached.unreached_layers import guess_protections, numbered_blocks

if TYPE_CHECKING:
    from torch import nn

    from structlearn.structure.coupled_sets import Layout

_DECODING_METHODS: Final = ("decode", "sample", "generate")


def find_protections(trials: Trials, arguments: tuple[Any, ...]) -> list[Protection]:
    """Return the uses of an uncut model that the example does not show, with the sets and blocks that they need."""
    model, layout = trials.model, trials.layout
    if not layout.sets:
        return []
    tried, reached = try_other_calls(trials, arguments)
    unreached = [name for name in layout.traced.unreached if name not in reached]
    return [
        *tried,
        *guess_protections(model, layout, unreached),
        *numbered_blocks(model, layout, trials.blocks),
        *_latents(model, layout, arguments),
    ]


def _latents(model: nn.Module, layout: Layout, arguments: tuple[Any, ...]) -> list[Protection]:
    """Return the inputs of decoders. People call these with random latents of the size that they have chosen."""
    calls, entries = layout.traced.calls, {}
    for name in dict.fromkeys(call.name for call in calls):
        module, prefix = model.get_submodule(name), f"{name}." if name else ""
        if hasattr(module, "main_input_name"):  # transformers generates through `forward`
            continue
        for method in _DECODING_METHODS:
            if hasattr(type(module), method):
                names = names_in_code(type(module).__mro__, method)
                entries[prefix + method] = [prefix + key for key, _ in module.named_children() if key in names]
    sizes = {tensor.numel() for tensor in find_tensors(*arguments)[:1]}
    if any(shape.numel() in sizes for shape in layout.traced.outputs):  # an autoencoder
        entries["the decoder"] = [key for key, _ in model.named_children() if key.startswith("dec")]
    found = []
    for user, layers in entries.items():
        starts = tuple(f"{layer}." for layer in layers)
        inputs = next((call.inputs for call in calls if f"{call.name}.".startswith(starts)), [])
        sets = [name for labels in inputs for name in layout.sets_of(labels)]
        if latent := tuple(name for name in sets if "normalized" not in layout.traits[name]):  # no transformer's width
            found.append(Protection(f"a direct call of {user}", latent, Evidence.KNOWN))
    return found
