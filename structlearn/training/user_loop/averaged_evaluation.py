"""Evaluation with the averaged weights that an optimizer holds, in any loop, without a call that switches them."""

from __future__ import annotations

import sys
import traceback
import warnings
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import nn

from structlearn.interfaces.averaging_optimizer import BATCH_NORM_SAMPLES
from structlearn.interfaces.replicas import Replicas
from structlearn.interfaces.step_hook import StepHook
from structlearn.structure.label_tracker import find_tensors
from structlearn.torch_utils.batch_norm_statistics import recompute_batch_norm_statistics, tracking_batch_norms
from structlearn.torch_utils.fsdp_modules import reshard
from structlearn.torch_utils.model_hooks import EagerHook, Handle, ModelHooks, TrainOverride, hookable_modules
from structlearn.torch_utils.restore_state import override_attribute
from structlearn.torch_utils.shards import full_tensor, has_shards, is_sharded
from structlearn.training.user_loop.recent_inputs import BatchNormInputs
from structlearn.training.user_loop.weight_swap import WeightSwap

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from structlearn.interfaces.weight_average import WeightAverage
    from structlearn.structure import Cut

_SAVING: Final[list[AveragedEvaluation]] = []
"""The hooks that hold an average for a `state_dict`. If two share parameters, the later one must end first."""
_COPYING: Final[list[AveragedEvaluation]] = []
"""Likewise for a copy or a pickle."""


class AveragedEvaluation(ModelHooks, StepHook):
    """Gives a model the averaged weights from `eval()` until it trains again, and puts them into its `state_dict`.

    The parameters themselves hold the average, so `generate`, submodules and copies use it too. BatchNorm statistics
    are recomputed for it once after each step, on copies of the latest training inputs.

    Some loops train in evaluation mode, and some put only a part of the model into it. Then the mode does not show what
    a call is for, and the average is only used without gradients.

    Args:
        average: The average of the model's weights.
    """

    loads_average = True
    can_move = True

    def __init__(self, average: WeightAverage) -> None:
        super().__init__(average.model)
        self._average, self._swap = average, WeightSwap(average, self._refit)
        self._norms = tracking_batch_norms(self._model)
        self._is_sharded = has_shards(self._model)
        self.inputs = BatchNormInputs(self._model, BATCH_NORM_SAMPLES)
        self._evaluated: nn.Module | None = None
        """The model, or the part of it, whose evaluation mode the average is loaded for."""
        self._outermost: nn.Module | None = None
        """The module whose `forward`, `train` or `state_dict` the user has called, until that returns."""
        self._is_calling = self._is_saving = self._is_copying = self._watches_parts = False
        self._switched_parts: set[nn.Module] = set()
        """The parts on which the user has called `eval()`. Those in `_trained_parts` stayed so in the last step."""
        self._trained_parts: set[nn.Module] = set()
        self._part_hooks: list[Handle] = []
        self._has_evaluation_gradients = False
        """Whether a backward pass has gone through a call in evaluation mode since the last one in training mode."""
        self._trains_in_evaluation = False
        """Whether the gradients of the last step were computed in evaluation mode."""
        self._has_begun = False
        """Whether there may be an average. torch.compile would compile again for each new count of steps."""
        self.has_loaded_weights = False
        """Whether the user has loaded other weights since the last step, such as those of the best epoch."""
        self.attach()

    def _register(self) -> list[Handle]:
        before_saving, after_saving = EagerHook(self._before_saving), EagerHook(self._after_saving)
        handles = self._watch_calls([self._model], self._is_needed)
        for module in self._averaged_modules():
            handles.append(TrainOverride(module, self._switch_mode))
            handles.append(module.register_state_dict_pre_hook(before_saving))
            handles.append(module.register_state_dict_post_hook(after_saving))
        self._watch_parts(enabled=self._watches_parts)
        if self._norms:
            self.inputs.attach()
            handles.append(self.inputs)
        return handles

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

    def remove(self) -> None:
        """Give the model its training weights, and remove the hooks."""
        self.restore()
        super().remove()

    @contextmanager
    def training_weights(self) -> Iterator[None]:
        """Give the model its training weights within the block, in any mode."""
        evaluated = self._evaluated
        self.restore()
        with self.muted():
            yield
        if evaluated is not None and not evaluated.training and self.is_active:
            self.evaluate(evaluated)
        self.load_if_evaluating()  # the block may have called eval()

    def load_if_evaluating(self) -> None:
        """Give the model the average if it is in evaluation mode, and does not train in that."""
        if self.is_active and not self._model.training and not self._trains_in_evaluation:
            self.evaluate(self._model)

    # --- swapping --------------------------------------------------------------------------------------

    def evaluate(self, evaluated: nn.Module) -> None:
        """Give the model the average, for an evaluation of itself or of a part."""
        if self._average.steps:
            if not self._swap.holds_average:
                self._swap.load_average()
            self._evaluated, self._is_copying = evaluated, False

    def keep_average(self) -> None:
        """Make the average, with its statistics, the training weights."""
        self.evaluate(self._model)
        self._swap.keep_average()
        self._evaluated = None

    def _refit(self) -> None:
        with self.muted():
            self._fit_statistics(self._model)
        reshard(self._model)

    def restore(self, *_: Any) -> None:
        """Give the model its training weights, until it is evaluated again."""
        self._swap.restore()
        self._evaluated, self._is_copying = None, False

    # --- the model's hooks -----------------------------------------------------------------------------

    def _is_users_call(self) -> bool:
        """Return whether a hook is to act, because no `forward`, `train` or `state_dict` is running around it."""
        if self._is_calling and not _is_running(self._outermost):  # a KeyboardInterrupt has skipped the forward hook
            self._outermost, self._is_calling = None, False
        return self.is_active and self._outermost is None

    def _switch_mode(self, module: nn.Module, training: bool, switch: Callable[[], Any]) -> Any:
        if not self._is_users_call():
            return switch()
        # A model's own train() may merge an adapter into its weights, so it always finds the average.
        if not training and module is self._model:
            if hasattr(module, "training_step"):  # Lightning resets the flags without train(), and may call only parts
                self._watch_parts(enabled=True)
            self.evaluate(module)
        elif not training and self._evaluated is not self._model:
            self._switched_parts.add(module)
            if module not in self._trained_parts and self._average.steps:
                self._watch_parts(enabled=True)
                self.evaluate(module)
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
            return self._swap.holds_average
        if torch.is_grad_enabled():
            return self._swap.holds_average and self._trains_in_evaluation
        return not self._swap.holds_average and self._has_begun

    def _is_inside(self) -> bool:
        return self._outermost is not None

    def _before_call(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any] | None = None) -> None:
        if kwargs is None:  # an earlier hook of this call has removed this one
            return
        # The model itself always counts as outermost: after a KeyboardInterrupt, torch does not call the forward hook.
        if not self.is_active or (self._outermost is not None and module is not self._model):
            return
        self._outermost, self._is_calling = module, True
        if not torch.is_grad_enabled():
            if module is self._model and module.training:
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
            self.inputs.drop_failed_call(module)
        if torch.is_grad_enabled():
            hook = partial(self._before_backward, self._swap.holds_average, self._model.training)
            for output in find_tensors(outputs):
                if output.grad_fn is not None and self._is_sharded:  # before FSDP's hook gathers the weights
                    output.register_hook(hook)
                elif output.grad_fn is not None:
                    output.grad_fn.register_prehook(hook)

    def _before_backward(self, used_average: bool, was_training: bool, _gradients: Any) -> None:
        if not used_average:  # the loop may have evaluated the model since this graph's forward pass
            self.restore()
        self._has_evaluation_gradients |= not was_training

    def _lacks_average(self) -> bool:
        return self._is_users_call() and self._average.steps > 0 and not self._swap.holds_average

    def _before_saving(self, module: nn.Module, _prefix: str, keep_vars: bool) -> None:
        if not keep_vars and self._lacks_average():
            self._swap.load_average()
            self._outermost, self._is_saving = module, True
            _SAVING.append(self)

    def _after_saving(self, module: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
        if self._is_sharded and self._swap.holds_average and not self._is_saving:
            for name, parameter in module.named_parameters(prefix[:-1], recurse=False):
                if is_sharded(state.get(name)) and state[name] is not parameter:
                    self._swap.lent.append(state[name])
        while self._is_saving and module is self._outermost:
            _SAVING.pop().end_saving(state)

    def end_saving(self, state: dict[str, Any]) -> None:
        """Leave the average to the state dict that was just filled."""
        if self._is_saving:
            self._swap.hand_over(state)
            self._outermost, self._is_saving = None, False

    def before_copying(self) -> bool:
        """Give the model the average until :func:`end_copying`, and return whether it had other weights."""
        if not self._lacks_average():
            return False
        self._swap.load_average()
        self._is_copying = True
        _COPYING.append(self)
        return True

    def after_copying(self) -> None:
        """Give the model its training weights back, unless it has been trained or evaluated meanwhile."""
        if self._is_copying:
            self.restore()

    # --- as a step hook --------------------------------------------------------------------------------

    def before_step(self) -> None:
        """Give the model its training weights, and note in which modes the gradients were computed."""
        self.restore()
        self.inputs.before_step()
        self._has_begun, self.has_loaded_weights = True, False
        self._outermost, self._is_calling, self._is_saving = None, False, False
        self._trains_in_evaluation = self._has_evaluation_gradients or not self._model.training
        self._has_evaluation_gradients = False
        self._trained_parts = {part for part in self._switched_parts if not part.training}
        self._watch_parts(enabled=self._trains_in_evaluation)
        self._swap.forget()

    def follow(self, cut: Cut) -> None:
        """Discard the statistics in the old shapes."""
        self._swap.forget()

    def start_again(self) -> None:
        """Discard the statistics of the old weights."""
        self.has_loaded_weights = False
        self._swap.forget()

    def answer(self, model: nn.Module) -> None:
        """Recompute the BatchNorm statistics of the model, or of a copy, which holds the averaged weights."""
        self._average.replace_if_diverged(model)
        self._fit_statistics(model)

    def _calls_for(self, model: nn.Module) -> list[Any]:
        calls = self.inputs.calls()
        if has_shards(model):  # each call is collective, and the ranks' batches may differ in size
            calls = calls[len(calls) - min(Replicas(model).gather(len(calls))) :]
        return calls

    def _fit_statistics(self, model: nn.Module) -> None:
        if not self._average.steps or self._norms.keys() <= set(self._average.frozen):
            return
        if self.has_loaded_weights and not any(full_tensor(lead).any() for lead in self._average.leads().values()):
            return  # they are their own average, and came with their statistics
        if not (inputs := self._calls_for(model)):
            warnings.warn(
                "the BatchNorm statistics are those of the training weights, not of their average, because no module "
                "around them was called as a whole in training; train with model(inputs)",
                stacklevel=2,
            )
        with ExitStack() as stack:
            for module in model.modules():
                for value in vars(module).values():
                    if type(value) is list:  # a forward pass may collect its outputs, as a policy does
                        stack.callback(value.__setitem__, slice(None), list(value))
            for name, norm in tracking_batch_norms(model).items():
                if inputs and name not in self._average.frozen:
                    norm.running_mean.nan_to_num_()
                    norm.running_var.nan_to_num_()
                if isinstance(norm, nn.SyncBatchNorm):  # one rank may evaluate or save alone
                    stack.callback(vars(norm).pop, "forward")
                    vars(norm)["forward"] = partial(nn.BatchNorm2d.forward, norm)
            recompute_batch_norm_statistics(model, inputs, frozen=self._average.frozen, forward=self.inputs.replay)

    def state_dict(self) -> dict[str, Any]:
        """Return the latest training inputs, and whether the loop trains in evaluation mode."""
        state = self.inputs.state_dict()
        if self._trains_in_evaluation:
            state["trains_in_evaluation"] = True
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        self.inputs.load_state_dict(state)
        self._has_begun, self.has_loaded_weights = True, False
        self._trains_in_evaluation = bool(state.get("trains_in_evaluation"))
        self._watch_parts(enabled=self._trains_in_evaluation)
        self._swap.forget()


def end_copying() -> None:
    """Give all models that were copied or pickled their training weights back."""
    while _COPYING:
        _COPYING.pop().after_copying()


def _is_running(module: nn.Module | None) -> bool:
    frames = (frame for frame, _ in traceback.walk_stack(None) if frame.f_code is nn.Module.__call__.__code__)
    return any(frame.f_locals.get("self") is module for frame in frames)
