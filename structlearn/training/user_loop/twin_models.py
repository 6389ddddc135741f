"""Keep a script's copies of a model usable while it is pruned: target networks and averages.

This search is the fallback for a script that does not declare them (``declared_copies.py``).

Only a copy that the script updates in place is cut. One that loads the model's state dict may be the best model so far,
so it changes only in a load. Rejected: cutting every copy, since it may be a teacher or a baseline.
"""

import gc
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.torch_utils.model_hooks import Handle
from structlearn.training.core import TrainingCore
from structlearn.training.user_loop.copy_states import attach_state_hooks
from structlearn.training.user_loop.given_model import ModuleGroup
from structlearn.training.user_loop.pruned_weights import weak_hook

RESUMED_DISTANCE: Final = 0.5
"""In a resumed average, at most this share of the weights differs from the model's by more than this fraction."""
_UPDATED_KEY: Final = "structlearn_updated"
"""In the metadata of a copy's state dict: the script has updated it in place."""


class TwinModels:
    """Finds the copies before a load and in a process' first step, and registers those that are to be cut."""

    def __init__(self, core: TrainingCore) -> None:
        self._core = core
        self._models = list(core.model) if isinstance(core.model, ModuleGroup) else [core.model]
        self._found = weakref.WeakSet[nn.Module]()
        self._samples = weakref.WeakKeyDictionary[nn.Module, Tensor]()
        """The copies that may yet follow, each with the weights that it had at first, or has loaded from the model."""
        self._updated = weakref.WeakSet[nn.Module]()
        """The copies that follow, or were updated before a resume: a cut may come before their next update."""
        self._handles: list[Handle] = []
        self._has_stepped = False

    def find_before_load(self) -> None:
        """Let the copies that have the model's weights load pruned ones."""
        for model in self._models:
            for twin in _find_twins(model, 0.0):
                self._attach_hooks(twin, model)

    def find_in_first_step(self, *, is_resumed: bool) -> None:
        """Say which copies there are, and watch whether the script updates them."""
        core, self._has_stepped = self._core, True
        if is_resumed:  # the load has left trial copies behind
            gc.collect()
        else:
            self._updated.clear()
        for model in self._models:
            twins = [*_find_twins(model, RESUMED_DISTANCE if is_resumed else 0.0), *self._updated]
            if not twins:
                continue
            for twin in twins:
                self._attach_hooks(twin, model)
            updates = "Updates in place will fail after the next cut"
            if model is core.model and not _is_any_trained(twins):  # the others may be averages of that one
                self._samples.update({twin: _sample(twin.parameters()) for twin in twins})
                updates = "Updates in place must begin before the next cut, and then it is pruned with the model"
            core.warn(
                f"another {type(model).__name__} has {'similar' if is_resumed else 'the same'} weights. It stays whole "
                f"unless it is updated: load_state_dict gives it the pruned shapes. {updates}. To name the copies that "
                f"follow the cuts, give budget(copies=[...])"
            )
        self._handles += [
            twin.register_load_state_dict_post_hook(weak_hook(self._after_load)) for twin in self._samples
        ]

    def _attach_hooks(self, twin: nn.Module, model: nn.Module) -> None:
        if twin in self._found:
            return
        self._found.add(twin)
        attach_state_hooks(twin, model, lambda other: not _is_any_trained([other]))  # its optimizer would not follow
        if model is self._core.model:
            self._handles.append(twin.register_state_dict_post_hook(weak_hook(self._mark_if_updated)))
            self._handles.append(twin.register_load_state_dict_pre_hook(weak_hook(self._read_mark)))

    def _mark_if_updated(self, twin: nn.Module, _state: Any, _prefix: str, metadata: dict[str, Any]) -> None:
        if self._is_updated(twin):
            metadata[_UPDATED_KEY] = True

    def _read_mark(self, twin: nn.Module, _state: Any, _prefix: str, metadata: dict[str, Any], *_: Any) -> None:
        if metadata.get(_UPDATED_KEY) and not self._has_stepped:  # later, it may be a snapshot of the average
            self._updated.add(twin)

    def _is_updated(self, twin: nn.Module) -> bool:
        if twin in self._updated:
            return True
        if twin not in self._samples:
            return False
        before, now = self._samples[twin], _sample(twin.parameters())
        return now.shape == before.shape and not now.equal(before.to(now))  # `load_pruned` may have resized it

    @contextmanager
    def cutting(self) -> Iterator[None]:
        """Let the copies that were updated in place follow the cut within the block, and all later ones."""
        for twin in list(self._samples):
            if _shapes(twin) != _shapes(self._core.model) or not self._is_updated(twin):
                continue
            if not _is_any_trained(self._samples):
                del self._samples[twin]
                self._updated.add(twin)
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
