"""Weights that the user gives a model after its optimizer was created."""

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.interfaces.averaging_optimizer import OptimizerAverage
from structlearn.interfaces.step_hook import StepHook
from structlearn.torch_utils.model_hooks import EagerHook, Handle, ModelHooks, hookable_modules
from structlearn.torch_utils.shards import copy_if_sharded, full_tensor, has_shards, is_sharded, shard_like
from structlearn.training.user_loop.given_parameters import BareParameters
from structlearn.training.user_loop.weight_swap import fitted_buffers, training_weight

Fingerprint = dict[str, list[float]]
"""The sum and the norm of each parameter, by name."""
CAST_TOLERANCE: Final = 0.02
"""A cast to 16 bits changes a fingerprint by less than this fraction of the norm."""
DEVICE_TOLERANCE: Final = 1e-5
"""Likewise for the order in which another device adds."""


def take_fingerprint(model: nn.Module) -> Fingerprint:
    """Return a fingerprint of a model's weights, which shows any way of replacing them. This waits for the device."""
    fingerprint = {}
    for name, parameter in model.named_parameters():
        is_ordinary = type(parameter) in {nn.Parameter, Tensor} or is_sharded(parameter)
        if is_ordinary and parameter.is_floating_point() and not parameter.is_meta:
            values = full_tensor(parameter).detach().float()
            fingerprint[name] = torch.stack([values.sum(), values.norm()]).tolist()
    return fingerprint


def are_different(one: Fingerprint, other: Fingerprint, tolerance: float = CAST_TOLERANCE) -> bool:
    """Return whether two fingerprints differ, by more than a fraction of the norm, in a parameter that both have."""
    return any(math.dist(one[name], other[name]) > tolerance * one[name][1] for name in one.keys() & other.keys())


class WeightLoads(ModelHooks):
    """Tells what a call of `load_state_dict`, on a model or on a part of it, means for the training.

    - After the optimizer's state has been loaded, weights belong to it until the model has all of its own.
    - Weights that the model has already, as its `state_dict` shows them, change nothing.
    - Any others are new, and the step hooks are told.

    Args:
        model: The model.
        hooks: Returns the step hooks.
        before: Called before a load, to give the model its training weights.
        after: Called after a load, with whether the weights are new.

    Attributes:
        has_stepped: Whether the training has taken a step, in this process or before it was resumed.
        has_replaced_model: Whether a load since the last step or resume has changed most of the trained weights.
    """

    def __init__(
        self,
        model: nn.Module,
        hooks: Callable[[], Sequence[StepHook]],
        before: Callable[[], None],
        after: Callable[[bool], None],
    ) -> None:
        super().__init__(model)
        self._hooks, self._before, self._after = hooks, before, after
        self.has_stepped = self.has_replaced_model = False
        self._outermost: nn.Module | None = None
        self._earlier: dict[Tensor, Tensor] = {}
        """Copies of the parameters that are being loaded."""
        self._resumed: Mapping[str, Tensor | None] | None = None
        """The :meth:`training_values` of the optimizer's state that was loaded since the last step, if any."""
        self._expected: Fingerprint | None = None
        """That state's fingerprint of the training weights, if it has one."""

    def _register(self) -> list[Handle]:
        before, after = EagerHook(self._before_load), EagerHook(self._after_load)
        handles: list[Handle] = []
        for module in hookable_modules(self._model):
            if next(chain(module.parameters(), module.buffers()), None) is not None:
                handles.append(module.register_load_state_dict_pre_hook(before))
                handles.append(module.register_load_state_dict_post_hook(after))
        return handles

    @property
    def _average(self) -> OptimizerAverage | None:
        return next((hook for hook in self._hooks() if isinstance(hook, OptimizerAverage)), None)

    def before_step(self) -> None:
        """Note that the training has moved on from any state that was loaded."""
        self.has_stepped, self._resumed, self._outermost = True, None, None
        self.has_replaced_model = False

    # --- resuming --------------------------------------------------------------------------------------

    def training_values(self) -> dict[str, Tensor]:
        """Return the tensors for which the model's `state_dict` has averages, by name. Call it with hooks detached."""
        average = self._average
        if average is None or not (average.steps or has_shards(self._model)):
            return {}
        parameters = dict(self._model.named_parameters())
        tensors = {name: parameters[name] for name in average.leads()} | fitted_buffers(average)
        if has_shards(self._model):  # the keys must not depend on the steps so far: see packed_state.py
            tensors |= {name: parameter for name, parameter in parameters.items() if parameter.requires_grad}
        return {name: copy_if_sharded(tensor.detach()) for name, tensor in tensors.items()}

    @property
    def is_resuming(self) -> bool:
        """Whether a state has been loaded since the last step, and the weights that belong to it may follow."""
        return self._resumed is not None

    def resume(self, values: Mapping[str, Tensor | None] | None, expected: Fingerprint | None = None) -> None:
        """Turn averaged weights into those of a saved training, whether the user has loaded them or is about to.

        Args:
            values: Its :meth:`training_values`. None: the weights are complete, and any that follow are new.
            expected: Its fingerprint. Without one, all weights that are loaded before the next step belong to it.
        """
        self._resumed, self._expected, self.has_replaced_model = values, expected, False
        self._continue_resuming(self._model)
        if self._resumed is not None:  # they may be the model's own tensors, which the coming load overwrites
            self._resumed = {name: None if value is None else value.clone() for name, value in self._resumed.items()}

    def follow_unseen_load(self) -> None:
        """Continue to resume bare parameters, whose model may have loaded its weights after the optimizer's state."""
        if self._resumed is not None:
            self._continue_resuming(self._model)

    def _continue_resuming(self, loaded: nn.Module) -> None:
        self._restore_training_values(loaded)
        if self._expected and not are_different(take_fingerprint(self._model), self._expected, DEVICE_TOLERANCE):
            self._resumed = None
        self._watch_writes()

    def _watch_writes(self) -> None:
        """Count changes from now on as the script's writes, unless the weights of a saved training may follow."""
        if (average := self._average) is not None:
            average.writes.forget()
            if self._resumed is None and self.has_stepped:
                average.writes.watch()

    @torch.no_grad()
    def _restore_training_values(self, loaded: nn.Module) -> None:
        if not self._resumed or (average := self._average) is None:
            return
        tensors = dict(self._model.named_parameters()) | dict(self._model.named_buffers())
        leads, chosen = average.leads(), {*loaded.parameters(), *loaded.buffers()}
        for name, value in self._resumed.items():
            tensor = tensors.get(name)
            if tensor is None or tensor not in chosen:
                continue
            if value is None and name in leads:  # its shards were not loaded, so the last bit may differ
                tensor.add_(leads[name])
            if value is None or tensor.shape != value.shape:
                continue
            saved = shard_like(value, tensor)
            if isinstance(self._model, BareParameters):  # no hook tells whether these are the saved weights yet
                if name in leads and tensor.equal(saved.to(tensor) - leads[name]):
                    tensor.copy_(saved)
                continue
            # A pickle or a copy of the model has the training weights themselves.
            is_average = name in leads and not tensor.equal(saved.to(tensor))
            tensor.copy_(training_weight(tensor, leads[name], saved) if is_average else saved)

    # --- the model's hooks -----------------------------------------------------------------------------

    def _before_load(self, module: nn.Module, state: dict[str, Any], *_: Any) -> None:
        if not self.is_active or (self._outermost is not None and module is not self._model):
            return
        self._outermost = module
        # Given whole tensors, torch's set_state_dict overwrites the parameters, and then loads these themselves.
        own = set(map(id, module.parameters())) if has_shards(module) else set()
        overwritten = {name: value for name, value in state.items() if id(value) in own}
        state.update({name: value.detach().clone() for name, value in overwritten.items()})
        self._before()
        if (average := self._average) is not None:
            average.writes.apply()
            average.writes.forget()
        if self.has_stepped and self._resumed is None:
            self._earlier = {parameter: parameter.detach().clone() for parameter in module.parameters()}
            for parameter in overwritten.values():
                self._earlier[parameter].fill_(math.nan)

    @torch.no_grad()
    def _after_load(self, module: nn.Module, *_: Any) -> None:
        if module is not self._outermost:
            return
        self._outermost, earlier, self._earlier = None, self._earlier, {}
        is_new = True
        if self._resumed is not None:
            self._continue_resuming(module)
        elif not self.has_stepped:
            for hook in self._hooks():
                hook.after_init()
        else:
            is_new = self._settle(earlier)
            self._watch_writes()
        self._after(is_new)

    def _settle(self, earlier: Mapping[Tensor, Tensor]) -> bool:
        """Continue from the weights that were loaded in mid-training, and return whether trained ones are new."""
        average, parameters = self._average, dict(self._model.named_parameters())
        leads = {} if average is None else average.leads()
        loaded, unchanged = [], []
        for name, parameter in parameters.items():
            before = earlier.get(parameter)
            if before is None or parameter.equal(before):
                unchanged.append(name)
            elif name in leads and parameter.equal(before - leads[name]):
                parameter.copy_(before)
                unchanged.append(name)
            else:
                loaded.append(name)
        if not loaded:
            return False
        # A target network gets no gradients, so it has no lead.
        trained = {
            name for name, parameter in parameters.items() if name in leads or (parameter.requires_grad and not leads)
        }
        sizes = [sum(parameters[name].numel() for name in trained.intersection(names)) for names in (loaded, unchanged)]
        is_whole = sizes[0] > sizes[1]
        self.has_replaced_model |= is_whole
        if is_whole:  # a new average begins, in which the rest of the model keeps what it has learned
            for name in leads.keys() & set(unchanged):
                parameters[name].sub_(leads[name])
        for hook in self._hooks():
            hook.after_load(loaded, is_whole=is_whole)
        return sizes[0] > 0
