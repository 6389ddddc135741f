"""Loading the ``state_dict`` of a pruned model into one that is still whole."""

import warnings
import weakref
from collections.abc import Callable
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.rebuild.pruned_shape import all_tensors, resized_buffers, tied_names
from structlearn.rebuild.pruned_state import METADATA_KEY, describe_state
from structlearn.structure.uncut_sizes import was_cut
from structlearn.torch_utils.model_hooks import EagerHook, Handle, ModelHooks, hookable_modules
from structlearn.training.user_loop.given_model import ModuleGroup

_NOT_YET_CUT: Final = (
    "cannot {} this model yet: it takes the pruned weights that were loaded when its optimizer's state is loaded, or "
    "when it is first called. Do one of these first, or load them with structlearn.load_pruned"
)
_LARGER_WEIGHTS: Final = (
    "the model has been pruned since these weights were saved. Choose among the checkpoints after the last cut, or "
    "load them into a new model with structlearn.load_pruned(state_dict, model)."
)


class _Guard(EagerHook):
    """A hook on a model whose weights are waiting. A copy of the model would never get them."""

    def __reduce__(self) -> tuple[Any, ...]:
        raise RuntimeError(_NOT_YET_CUT.format("copy or pickle"))


class PrunedWeights(ModelHooks):
    """Holds weights with smaller shapes back, until the model has been cut to them.

    A script loads the weights before the optimizer's state, which has the cuts; Lightning even before there is an
    optimizer. The model cannot be cut at once, because a pruner must see it whole. If the model is used first, no
    training is being resumed, and the cuts come from the metadata of the state dict.

    Args:
        model: The model.
        describe_cuts: Returns the model's cuts as plain data; nothing if it is whole.
        make_cuts: Cuts the model, given that data and the weights.
        before_load: Called before the model loads any state dict.
    """

    def __init__(
        self,
        model: nn.Module,
        describe_cuts: Callable[[], dict[str, Any]],
        make_cuts: Callable[..., None],
        before_load: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(model)
        self._describe_cuts, self._make_cuts = describe_cuts, make_cuts
        self._announce_load = before_load
        self._waiting: dict[str, Any] = {}
        self._cuts: dict[str, Any] = {}
        """The cuts of the waiting weights, if their metadata has survived."""
        self._left_out: set[str] = set()
        """The names that the waiting weights lack, and that should be empty after the cuts."""
        self._guards: list[Handle] = []

    def _register(self) -> list[Handle]:
        self._guard_calls()
        handles: list[Handle] = [self._model.register_state_dict_post_hook(weak_hook(self._after_saving))]
        # A script may save only the network inside its LightningModule, and saves the members of a group one by one.
        parts = set(self._model.children()).intersection(hookable_modules(self._model))
        handles += [part.register_state_dict_post_hook(weak_hook(self._after_saving_part)) for part in parts]
        before_loading = weak_hook(self._before_loading)
        handles += [module.register_load_state_dict_pre_hook(before_loading) for module in self._loaded_modules()]
        return handles

    def _loaded_modules(self) -> dict[nn.Module, str]:
        """Return the modules whose `load_state_dict` a script calls, each with the prefix of its names in the model."""
        if isinstance(self._model, ModuleGroup):
            return {member: f"{name}." for name, member in self._model.named_children()}
        return {self._model: ""}

    def _unregister(self) -> None:
        super()._unregister()
        self._remove_guards()

    def _guard_calls(self) -> None:
        if self._waiting:
            guard = _Guard(self._before_call)
            self._guards = [module.register_forward_pre_hook(guard, prepend=True) for module in self._model.modules()]

    def _before_call(self, *_: Any) -> None:
        is_traced = torch.jit.is_tracing()  # type: ignore[attr-defined, no-untyped-call]  # documented, but not typed
        if is_traced or torch.compiler.is_compiling():
            raise RuntimeError(_NOT_YET_CUT.format("trace"))
        if self.is_active:
            self.load_now()

    def _remove_guards(self) -> None:
        while self._guards:
            self._guards.pop().remove()

    def hold(self, weights: dict[str, Any]) -> None:
        """Let these weights wait, unless loaded ones do. Call it with the hooks detached."""
        self._waiting = weights | self._waiting

    def discard(self) -> None:
        """Drop the waiting weights."""
        self._waiting, self._cuts, self._left_out = {}, {}, set()
        self._remove_guards()

    def _after_saving(self, _model: nn.Module, state: dict[str, Any], prefix: str, metadata: dict[str, Any]) -> None:
        if not self.is_active:
            return
        for name, value in self._waiting.items():
            if not isinstance(state.get(prefix + name), nn.Parameter):  # with keep_vars, the caller needs the objects
                state[prefix + name] = value
        cuts = self._cuts if self._waiting else self._describe_cuts() | describe_state(self._model)
        if cuts:
            metadata[METADATA_KEY] = cuts

    def _after_saving_part(self, part: nn.Module, _state: Any, _prefix: str, metadata: dict[str, Any]) -> None:
        if self.is_active and any(True for _ in part.children()) and was_cut(part):
            metadata[METADATA_KEY] = describe_state(part)

    def _before_loading(
        self, module: nn.Module, state: dict[str, Any], prefix: str, metadata: dict[str, Any], *others: Any
    ) -> None:
        if not self.is_active:
            return
        self._announce_load()
        own_prefix, errors = self._loaded_modules()[module], others[-1]
        given = {own_prefix + key.removeprefix(prefix): value for key, value in state.items() if key.startswith(prefix)}
        different = self._different_shapes(given)
        for name, own in _left_out_tensors(module, state, prefix).items():
            if different or not own.numel():
                state[prefix + name] = own
                self._left_out.add(own_prefix + name)
        if not different or not all(_is_smaller(given[name], own) for name, own in different.items()):
            if different and was_cut(module):
                errors.append(_LARGER_WEIGHTS)
            self._waiting.update({name: given[name] for name in given.keys() & self._waiting.keys()})
            if self._waiting and not self._different_shapes(self._waiting):
                self.discard()
            return
        self._remove_guards()
        if own_prefix:
            self._waiting |= given
        else:
            self._waiting, self._cuts = given, metadata.get(METADATA_KEY, {})
        self._guard_calls()
        for name, own in different.items():
            state[prefix + name.removeprefix(own_prefix)] = own

    def _different_shapes(self, given: dict[str, Any]) -> dict[str, Tensor]:
        """Return the model's tensors for which one of another shape is given, by name."""
        model = self._model
        tensors = dict(model.named_parameters(remove_duplicate=False)) | dict(
            model.named_buffers(remove_duplicate=False)
        )
        return {
            name: own
            for name, own in tensors.items()
            if isinstance(given.get(name), Tensor) and not nn.parameter.is_lazy(own) and given[name].shape != own.shape
        }

    def take_if_fitting(self) -> dict[str, Any]:
        """Return the waiting weights for the caller to load, if the model has their shapes by now."""
        if self._different_shapes(self._waiting):
            return {}
        weights = self._waiting
        missing = [name for name, own in all_tensors(self._model).items() if name in self._left_out and own.numel()]
        if missing:
            warnings.warn(f"the pruned weights lack {', '.join(missing)}, which keep their values", stacklevel=2)
        for name, buffer in resized_buffers(self._model).items():  # a load skips those that are not persistent
            if name in weights:
                buffer.copy_(weights[name])
        self.discard()
        return weights

    def load_now(self) -> None:
        """Cut the model to the waiting weights, if there are any, and load them.

        Raises:
            RuntimeError: their cuts are not known.
        """
        if not self._waiting:
            return
        with torch.inference_mode(mode=False):
            if self._cuts:
                self._make_cuts(self._cuts, self._waiting)
            if different := self._different_shapes(self._waiting):
                name, own = next(iter(different.items()))
                raise RuntimeError(
                    f"the loaded {name} has the shape {tuple(self._waiting[name].shape)}, and the model's "
                    f"{tuple(own.shape)}. If these weights are those of a pruned model, also load the state_dict of "
                    f"its optimizer, which has the cuts; for inference, use structlearn.load_pruned(state_dict, model)"
                )
            self._model.load_state_dict(self.take_if_fitting(), strict=False)


def weak_hook(method: Callable[..., None]) -> EagerHook:
    """Return a hook that does not keep the training alive: the guard against other optimizers asks whether it is."""
    reference = weakref.WeakMethod(method)

    def call(*arguments: Any) -> None:
        if (alive := reference()) is not None:
            alive(*arguments)

    return EagerHook(call)


def _left_out_tensors(module: nn.Module, state: dict[str, Any], prefix: str) -> dict[str, Tensor]:
    """Return the untied tensors that a state with removed blocks lacks.

    accelerate takes the empty tensors of these blocks for one shared tensor, and saves only the first.
    """
    if not any(type(value) is Tensor and not value.numel() for value in state.values()):
        return {}
    tensors = all_tensors(module)
    tied = tied_names(tensors)
    saved = module.state_dict(keep_vars=True).keys() - tied.keys() - set(tied.values())
    return {name: own for name, own in tensors.items() if name in saved and prefix + name not in state}


def _is_smaller(given: Tensor, own: Tensor) -> bool:
    return given.dim() == own.dim() and all(size <= limit for size, limit in zip(given.shape, own.shape, strict=True))
