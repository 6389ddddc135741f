"""Keep a script's copies of a model usable while it is pruned: target networks and averages.

Only a copy that the script updates in place is cut. One that loads the model's state dict may be the best model so far,
so it changes only in a load. Rejected: cutting every copy, since it may be a teacher or a baseline.
"""

from __future__ import annotations

import gc
import weakref
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn

from structlearn.rebuild.pruned_shape import PrunedShape
from structlearn.rebuild.pruned_state import METADATA_KEY, resize_model
from structlearn.torch_utils.model_hooks import EagerHook
from structlearn.training.user_loop.given_model import ModuleGroup
from structlearn.training.user_loop.pruned_weights import weak_hook

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from structlearn.training.core import TrainingCore

RESUMED_DISTANCE: Final = 0.5
"""In a resumed average, at most this share of the weights differs from the model's by more than this fraction."""


class TwinModels:
    """Finds the copies in a process' first step, and registers those that are to be cut."""

    def __init__(self, core: TrainingCore, *, is_resumed: bool) -> None:
        self._core = core
        self._samples = weakref.WeakKeyDictionary[nn.Module, Tensor]()
        """The copies that may yet follow, each with the weights that it had at first, or has loaded from the model."""
        if is_resumed:  # the load has left trial copies behind
            gc.collect()
        for model in core.model if isinstance(core.model, ModuleGroup) else [core.model]:
            twins = _find_twins(model, RESUMED_DISTANCE if is_resumed else 0.0)
            if not twins:
                continue
            for twin in twins:
                twin.register_load_state_dict_pre_hook(EagerHook(_resize_for_load))
            updates = "Updates in place will fail after the next cut"
            if model is core.model and not _is_any_trained(twins):  # the others may be averages of that one
                self._samples.update({twin: _sample(twin.parameters()) for twin in twins})
                updates = "Updates in place must begin before the next cut, and then it is pruned with the model"
            core.warn(
                f"another {type(model).__name__} has {'similar' if is_resumed else 'the same'} weights. It stays whole "
                f"unless it is updated: load_state_dict gives it the pruned shapes. {updates}"
            )
        self._handles = [twin.register_load_state_dict_post_hook(weak_hook(self._after_load)) for twin in self._samples]

    @contextmanager
    def cutting(self) -> Iterator[None]:
        """Let the copies that were updated in place follow the cut within the block, and all later ones."""
        for twin, before in list(self._samples.items()):
            now = _sample(twin.parameters())
            if _shapes(twin) != _shapes(self._core.model) or now.equal(before.to(now)):
                continue
            if now.shape != before.shape:  # `load_pruned` has resized it
                continue
            if not _is_any_trained(self._samples):
                del self._samples[twin]
                self._core.copies.add(twin)
                self._core.warn(f"the script updates another {type(twin).__name__}, so it is pruned with the model")
        yield
        while self._handles and self._core.next_pause is None:
            self._handles.pop().remove()

    def _after_load(self, twin: nn.Module, *_: Any) -> None:
        if twin in self._samples:
            state, loaded = self._core.model.state_dict(), _sample(twin.parameters())
            if loaded.equal(_sample(state[name] for name in _shapes(twin)).to(loaded)):  # no mixture of the two
                self._samples[twin] = loaded


def _resize_for_load(twin: nn.Module, state: dict[str, Any], prefix: str, metadata: dict[str, Any], *_: Any) -> None:
    cuts = metadata.get(METADATA_KEY, {})
    given = {name.removeprefix(prefix): value for name, value in state.items() if name.startswith(prefix)}
    differs = any(given.get(name, own).shape != own.shape for name, own in twin.named_parameters())
    if differs and "shape" in cuts and not _is_any_trained([twin]):  # its optimizer's state would not follow
        resize_model(twin, PrunedShape(**cuts["shape"]), cuts["buffers"] | given)


def _find_twins(model: nn.Module, distance: float) -> list[nn.Module]:
    twins, shapes = [], _shapes(model)
    for other in gc.get_referrers(type(model)):
        if type(other) is not type(model) or not hasattr(other, "training"):  # its constructor may have failed
            continue
        if shapes and _shapes(other) == shapes and set(other.parameters()).isdisjoint(model.parameters()):
            ours, theirs = _sample(model.parameters()), _sample(other.parameters())
            if torch.isclose(theirs, ours.to(theirs), rtol=distance, atol=0).double().mean() >= 1 - distance:
                twins.append(other)
    return twins


def _shapes(model: nn.Module) -> dict[str, torch.Size]:
    """Return the shapes of the parameters, or nothing if one is lazy, sharded or without values."""
    if any(type(parameter) is not nn.Parameter or parameter.is_meta for parameter in model.parameters()):
        return {}
    return {name: parameter.shape for name, parameter in model.named_parameters()}


def _sample(tensors: Iterable[Tensor]) -> Tensor:
    """Return up to 1,000 entries of each tensor. A sum would hide the first updates of a slow average."""
    return torch.cat([tensor.detach().flatten()[:: tensor.numel() // 1000 + 1].cpu() for tensor in tensors])


def _is_any_trained(models: Iterable[nn.Module]) -> bool:
    parameters = {parameter for model in models for parameter in model.parameters()}
    optimizers = [value for value in gc.get_objects() if issubclass(type(value), torch.optim.Optimizer)]
    groups = [group for optimizer in optimizers for group in vars(optimizer).get("param_groups", [])]
    return any(not parameters.isdisjoint(group["params"]) for group in groups)
