"""Weights that the user gives a model after its optimizer was created."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from structlearn.schedule_free import ScheduleFreeAverage
from structlearn.torch_utils.model_hooks import EagerHook, Handle, ModelHooks
from structlearn.training.user_loop.weight_swap import fitted_buffers, training_weight

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from structlearn.step_hook import StepHook


class WeightSums:
    """A fingerprint of a model's weights, which shows any way of replacing them. Taking one waits for the device."""

    def __init__(self, model: nn.Module) -> None:
        self._sums: dict[str, tuple[float, float]] = {}
        """The sum and the norm of each parameter."""
        for name, parameter in model.named_parameters():
            if type(parameter) is nn.Parameter and parameter.is_floating_point() and not parameter.is_meta:
                values = parameter.detach().float()
                self._sums[name] = float(values.sum()), float(values.norm())

    def differs_from(self, other: WeightSums) -> bool:
        """Return whether the weights differ by more than a cast to 16 bits would round."""
        pairs = [(self._sums[name], other._sums[name]) for name in self._sums.keys() & other._sums.keys()]
        return any(math.dist(own, others) > 0.02 * own[1] for own, others in pairs)


class WeightLoads(ModelHooks):
    """Tells what a call of `load_state_dict`, on a model or on a part of it, means for the training.

    - After the optimizer's state has been loaded, and until the next step, the weights belong to that state.
    - Weights that the model has already, as its `state_dict` shows them, change nothing.
    - Any others are new, and the step hooks are told.

    Args:
        model: The model.
        hooks: Returns the step hooks.
        before: Called before a load, to give the model its training weights.
        after: Called after a load, with whether the weights are new.

    Attributes:
        has_stepped: Whether the training has taken a step, in this process or before it was resumed.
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
        self.has_stepped = False
        self._outermost: nn.Module | None = None
        self._earlier: dict[Tensor, Tensor] = {}
        """Copies of the parameters that are being loaded."""
        self._resumed: Mapping[str, Tensor] | None = None
        """The :meth:`training_values` of the optimizer's state that was loaded since the last step, if any."""

    def _register(self) -> list[Handle]:
        before, after = EagerHook(self._before_load), EagerHook(self._after_load)
        handles: list[Handle] = []
        for module in self._model.modules():
            if next(module.parameters(), None) is not None:
                handles.append(module.register_load_state_dict_pre_hook(before))
                handles.append(module.register_load_state_dict_post_hook(after))
        return handles

    @property
    def _average(self) -> ScheduleFreeAverage | None:
        return next((hook for hook in self._hooks() if isinstance(hook, ScheduleFreeAverage)), None)

    def before_step(self) -> None:
        """Note that the training has moved on from any state that was loaded."""
        self.has_stepped, self._resumed, self._outermost = True, None, None

    # --- resuming --------------------------------------------------------------------------------------

    def training_values(self) -> dict[str, Tensor]:
        """Return the tensors for which the model's `state_dict` has averages, by name. Call it with hooks detached."""
        average = self._average
        if average is None or not average.steps:
            return {}
        parameters = dict(self._model.named_parameters())
        tensors = {name: parameters[name] for name in average.leads()} | fitted_buffers(average)
        return {name: tensor.detach() for name, tensor in tensors.items()}

    @property
    def is_resuming(self) -> bool:
        """Whether a state has been loaded since the last step, and the weights that belong to it may follow."""
        return self._resumed is not None

    def resume(self, values: Mapping[str, Tensor] | None) -> None:
        """Turn averaged weights into those of a saved training, whether the user has loaded them or is about to.

        Args:
            values: Its :meth:`training_values`. None: the weights are complete, and any that follow are new.
        """
        self._resumed = None if values is None else {name: value.clone() for name, value in values.items()}
        self._restore_training_values(self._model)

    @torch.no_grad()
    def _restore_training_values(self, loaded: nn.Module) -> None:
        if not self._resumed or (average := self._average) is None:
            return
        tensors = dict(self._model.named_parameters()) | dict(self._model.named_buffers())
        leads, chosen = average.leads(), {*loaded.parameters(), *loaded.buffers()}
        for name, saved in self._resumed.items():
            tensor = tensors.get(name)
            if tensor is None or tensor not in chosen or tensor.shape != saved.shape:
                continue
            # A pickle or a copy of the model has the training weights themselves.
            is_average = name in leads and not tensor.equal(saved.to(tensor))
            tensor.copy_(training_weight(tensor, leads[name], saved) if is_average else saved)

    # --- the model's hooks -----------------------------------------------------------------------------

    def _before_load(self, module: nn.Module, *_: Any) -> None:
        if self._outermost is not None and module is not self._model:
            return
        self._outermost = module
        self._before()
        if self.has_stepped and self._resumed is None:
            self._earlier = {parameter: parameter.detach().clone() for parameter in module.parameters()}

    @torch.no_grad()
    def _after_load(self, module: nn.Module, *_: Any) -> None:
        if module is not self._outermost:
            return
        self._outermost, earlier, self._earlier = None, self._earlier, {}
        is_new = True
        if self._resumed is not None:
            self._restore_training_values(module)
        elif not self.has_stepped:
            for hook in self._hooks():
                hook.inspect_weights()
        else:
            is_new = self._settle(earlier)
        self._after(is_new)

    def _settle(self, earlier: Mapping[Tensor, Tensor]) -> bool:
        """Continue from the weights that were loaded in mid-training, and return whether they are new."""
        leads: dict[Tensor, Tensor] = {}
        if (average := self._average) is not None:
            leads = {self._model.get_parameter(name): lead for name, lead in average.leads().items()}
        loaded = {parameter for parameter, before in earlier.items() if not parameter.equal(before)}
        if all(parameter in leads and parameter.equal(earlier[parameter] - leads[parameter]) for parameter in loaded):
            for parameter in loaded:
                parameter.copy_(earlier[parameter])
            return False
        for parameter, lead in leads.items():
            if parameter not in loaded:  # the rest of the model keeps what it has learned
                parameter.sub_(lead)
        for hook in self._hooks():
            hook.after_load()
        return True
