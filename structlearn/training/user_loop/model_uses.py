"""Hooks that tell from a script's calls whether it is training its model or evaluating it.

Some loops train in evaluation mode, and some put only a part of the model into it. Then the mode does not show what a
call is for, and only a call without gradients is an evaluation.
"""

import sys
import traceback
from abc import abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

import torch
from torch import nn

from structlearn.structure.label_tracker import find_tensors
from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms
from structlearn.torch_utils.model_hooks import EagerHook, Handle, ModelHooks, TrainOverride, hookable_modules
from structlearn.torch_utils.restore_state import override_attribute
from structlearn.torch_utils.shards import has_shards

_IS_REPLAYING: Final = ContextVar("is_replaying", default=False)


@contextmanager
def replaying() -> Iterator[None]:
    """Let no training take the calls within the block for the script's. Several may share a module."""
    token = _IS_REPLAYING.set(True)
    try:
        yield
    finally:
        _IS_REPLAYING.reset(token)


class ModelUses(ModelHooks):
    """Turns `train()`, `eval()`, forward and backward passes into the events :meth:`evaluate` and :meth:`restore`."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model)
        self._norms = tracking_batch_norms(model)
        self._is_sharded = has_shards(model)
        self._outermost: nn.Module | None = None
        """The module whose `forward`, `train` or `state_dict` the user has called, until that returns."""
        self._is_calling = self._watches_parts = False
        self._switched_parts: set[nn.Module] = set()
        """The parts on which the user has called `eval()`. Those in `_trained_parts` stayed so in the last step."""
        self._trained_parts: set[nn.Module] = set()
        self._part_hooks: list[Handle] = []
        self._has_evaluation_gradients = False
        """Whether a backward pass has gone through a call in evaluation mode since the last one in training mode."""
        self._trains_in_evaluation = False
        """Whether the gradients of the last step were computed in evaluation mode."""
        self.is_average_requested = False
        """Whether `optimizer.eval()` is in force: calls without gradients then use the average in any mode."""
        self._has_begun = False
        """Whether there may be an average. torch.compile would compile again for each new count of steps."""

    @property
    @abstractmethod
    def evaluated(self) -> nn.Module | None:
        """The model, or the part of it, that is being evaluated."""

    @property
    @abstractmethod
    def holds_average(self) -> bool:
        """Whether the parameters hold the average."""

    @abstractmethod
    def evaluate(self, evaluated: nn.Module) -> None:
        """Give the model the average, if there is one yet."""

    @abstractmethod
    def restore(self) -> None:
        """Give the model its training weights."""

    @abstractmethod
    def _after_failed_call(self, module: nn.Module) -> None:
        """Follow a forward pass that has raised an error."""

    def _register(self) -> list[Handle]:
        self._watch_parts(enabled=self._watches_parts)
        overrides = [TrainOverride(module, self._switch_mode) for module in self._averaged_modules()]
        return [*self._watch_calls([self._model], self._is_needed), *overrides]

    def _unregister(self) -> None:
        super()._unregister()
        self._remove_part_hooks()

    def _averaged_modules(self) -> list[nn.Module]:
        norms = set(self._norms.values())
        return [
            module
            for module in hookable_modules(self._model)
            if module in norms or any(True for _ in module.parameters())
        ]

    def _watch_calls(self, modules: list[nn.Module], condition: Callable[[], bool]) -> list[Handle]:
        before, after = EagerHook(self._before_call, condition), EagerHook(self._after_call, self._is_inside)
        handles: list[Handle] = []
        for module in modules:
            handles.append(module.register_forward_pre_hook(before, with_kwargs=True, prepend=True))
            handles.append(module.register_forward_hook(after, always_call=True, prepend=self._is_sharded))
        return handles

    def _watch_parts(self, *, enabled: bool) -> None:
        """Add or remove hooks on the calls of submodules. They slow a step down, so ordinary training has none."""
        self._watches_parts = enabled
        if not enabled:
            self._remove_part_hooks()
        elif self.is_active and not self._part_hooks:
            parts = [module for module in self._averaged_modules() if module is not self._model]
            self._part_hooks = self._watch_calls(parts, lambda: not torch.compiler.is_compiling())

    def _remove_part_hooks(self) -> None:
        while self._part_hooks:
            self._part_hooks.pop().remove()

    def load_if_evaluating(self) -> None:
        """Give the model the average if it is in evaluation mode, and does not train in that."""
        if self.is_active and not self._model.training and not self._trains_in_evaluation:
            self.evaluate(self._model)

    def _is_users_call(self) -> bool:
        """Return whether a hook is to act, because no `forward`, `train` or `state_dict` is running around it."""
        if self._is_calling and not _is_running(self._outermost):  # a KeyboardInterrupt has skipped the forward hook
            self._outermost, self._is_calling = None, False
        return self.is_active and self._outermost is None and not _IS_REPLAYING.get()

    def _switch_mode(self, module: nn.Module, training: bool, switch: Callable[[], Any]) -> Any:
        if not self._is_users_call():
            return switch()
        # A model's own train() may merge an adapter into its weights, so it always finds the average.
        if not training and module is self._model:
            if hasattr(module, "training_step"):  # Lightning resets the flags without train(), and may call only parts
                self._watch_parts(enabled=True)
            self.evaluate(module)
        elif not training and self.evaluated is not self._model:
            self._switched_parts.add(module)
            if module not in self._trained_parts:
                self.evaluate(module)
                if self.holds_average:
                    self._watch_parts(enabled=True)
        with override_attribute(self, "_outermost", module):
            result = switch()
        if training:
            self.restore()
        return result

    def _is_needed(self) -> bool:
        """Return whether to call the hook. It must not break a compiled graph if the model has the right weights."""
        if not torch.compiler.is_compiling():
            return True
        if self._model.training:
            return self.holds_average and (torch.is_grad_enabled() or not self.is_average_requested)
        if torch.is_grad_enabled():
            return self.holds_average and self._trains_in_evaluation
        return not self.holds_average and self._has_begun

    def _is_inside(self) -> bool:
        return self._outermost is not None

    def _before_call(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any] | None = None) -> None:
        if kwargs is None:  # an earlier hook of this call has removed this one
            return
        # The model itself always counts as outermost: after a KeyboardInterrupt, torch does not call the forward hook.
        if not self.is_active or _IS_REPLAYING.get() or (self._outermost is not None and module is not self._model):
            return
        self._outermost, self._is_calling = module, True
        if not torch.is_grad_enabled():
            if module is self._model and module.training and not self.is_average_requested:
                self.restore()
            elif not self._model.training:
                self.evaluate(self._model)
            return
        if self._model.training or self._trains_in_evaluation:
            self.restore()
        if self._model.training:
            self._has_evaluation_gradients = False

    def _after_call(self, module: nn.Module, _args: Any, outputs: Any) -> None:
        if module is not self._outermost or not self.is_active:
            return
        self._outermost, self._is_calling = None, False
        if outputs is None and sys.exception() is not None:
            self._after_failed_call(module)
        if torch.is_grad_enabled():
            hook = partial(self._before_backward, self.holds_average, self._model.training)
            for output in find_tensors(outputs):
                if output.grad_fn is not None and self._is_sharded:  # before FSDP's hook gathers the weights
                    output.register_hook(hook)
                elif output.grad_fn is not None:
                    output.grad_fn.register_prehook(hook)

    def _before_backward(self, used_average: bool, was_training: bool, _gradients: Any) -> None:
        if not used_average:  # the loop may have evaluated the model since this graph's forward pass
            self.restore()
        self._has_evaluation_gradients |= not was_training

    def _note_step(self) -> None:
        """Note in which modes the gradients of this step were computed."""
        self._outermost, self._is_calling = None, False
        self._expect_steps(in_evaluation=self._has_evaluation_gradients or not self._model.training)
        self._has_evaluation_gradients = False
        self._trained_parts = {part for part in self._switched_parts if not part.training}

    def _expect_steps(self, *, in_evaluation: bool) -> None:
        self._has_begun, self._trains_in_evaluation = True, in_evaluation
        self._watch_parts(enabled=in_evaluation)


def _is_running(module: nn.Module | None) -> bool:
    frames = (frame for frame, _ in traceback.walk_stack(None) if frame.f_code is nn.Module.__call__.__code__)
    return any(frame.f_locals.get("self") is module for frame in frames)
