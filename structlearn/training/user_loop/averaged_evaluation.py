"""Evaluation with the averaged weights that an optimizer holds, in any loop, without a call that switches them.

The parameters hold the training weights in the state TRAINING, and the average in the other three.

| event | from | to |
|---|---|---|
| `evaluate`: `eval()`, or a call without gradients in that mode | any | EVALUATING |
| `restore`: `train()`, a training pass, a step or a load | any | TRAINING |
| a `state_dict` begins | TRAINING | SAVING |
| it ends, and keeps the average | SAVING | TRAINING |
| a copy or pickle begins | TRAINING | COPYING |
| it ends | COPYING | TRAINING |

In any other state an event does nothing, and so does each before the first step. ``model_uses.py`` detects the first
two events, ``weight_swap.py`` moves the tensors, and ``averaged_statistics.py`` fits the BatchNorms.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.interfaces.averaging_optimizer import BATCH_NORM_SAMPLES, OptimizerAverage
from structlearn.interfaces.step_hook import StepHook
from structlearn.structure import Cut
from structlearn.torch_utils.batch_norm_statistics import pool_batch_norm_statistics, tracking_batch_norms
from structlearn.torch_utils.fsdp_modules import reshard
from structlearn.torch_utils.model_hooks import EagerHook, Handle
from structlearn.torch_utils.shards import full_tensor, is_sharded
from structlearn.training.user_loop.averaged_statistics import ReadCounter, fit_or_restore_statistics
from structlearn.training.user_loop.model_uses import ModelUses, replaying
from structlearn.training.user_loop.recent_inputs import BatchNormInputs
from structlearn.training.user_loop.weight_swap import WeightSwap


class _State(Enum):
    TRAINING = auto()
    EVALUATING = auto()
    SAVING = auto()
    COPYING = auto()


_READERS: Final[dict[_State, list[AveragedEvaluation]]] = {_State.SAVING: [], _State.COPYING: []}
"""All that are in these states. If two share parameters, the later one must end first."""


class AveragedEvaluation(ModelUses, StepHook):
    """Gives a model the averaged weights from `eval()` until it trains again, and puts them into its `state_dict`.

    The parameters themselves hold the average, so `generate`, submodules and copies use it too. BatchNorm statistics
    are recomputed for it once after each step, on copies of the latest training inputs.

    Args:
        average: The average of the model's weights.
    """

    loads_average = True
    can_move = True

    def __init__(self, average: OptimizerAverage) -> None:
        super().__init__(average.model)
        self._average, self._swap = average, WeightSwap(average, self._refit)
        self._state = _State.TRAINING
        self._subject: nn.Module | None = None
        """The model, or the part of it, that is being evaluated, saved or copied."""
        self.inputs, self._reads = BatchNormInputs(self._model, BATCH_NORM_SAMPLES), ReadCounter()
        self._saved_statistics: dict[str, Tensor] = {}
        """The BatchNorm statistics of the average in the state that was loaded, by name."""
        self.writes = average.writes
        self._settle_writes = torch.compiler.disable(self.writes.settle)  # a step may be compiled
        self.has_loaded_weights = False
        """Whether the user has loaded other weights since the last step, such as those of the best epoch."""
        self.attach()

    def _register(self) -> list[Handle]:
        before_saving, after_saving = EagerHook(self._before_saving), EagerHook(self._after_saving)
        handles = super()._register()
        for module in self._averaged_modules():
            handles.append(module.register_state_dict_pre_hook(before_saving))
            handles.append(module.register_state_dict_post_hook(after_saving))
        if self._norms:
            self.inputs.attach()
            handles.append(self.inputs)
        return handles

    def remove(self) -> None:
        """Give the model its training weights, and remove the hooks."""
        self.restore()
        super().remove()

    @contextmanager
    def training_weights(self) -> Iterator[None]:
        """Give the model its training weights within the block, in any mode."""
        evaluated, was_requested = self.evaluated, self.is_average_requested
        self.restore()
        with self.muted(), self.writes.paused():
            yield
        if was_requested and self.is_active:
            self.request_average()
        elif evaluated is not None and not evaluated.training and self.is_active:
            self.evaluate(evaluated)
        self.load_if_evaluating()  # the block may have called eval()

    # --- the state and its transitions -----------------------------------------------------------------

    @property
    def evaluated(self) -> nn.Module | None:
        """The model, or the part of it, that is being evaluated."""
        return self._subject if self._state is _State.EVALUATING else None

    @property
    def holds_average(self) -> bool:
        """Whether the parameters hold the average."""
        return self._swap.holds_average

    def _enter(self, state: _State, subject: nn.Module | None = None) -> None:
        assert self.holds_average == (state is not _State.TRAINING)
        if self in _READERS.get(self._state, ()):
            _READERS[self._state].remove(self)
        if state in _READERS:
            _READERS[state].append(self)
        self._state, self._subject = state, subject
        if state is _State.TRAINING:
            self.is_average_requested = False

    def evaluate(self, evaluated: nn.Module) -> None:
        """Give the model the average, for an evaluation of itself or of a part."""
        if not self._average.steps:
            return
        if self._state is not _State.EVALUATING:
            self.restore()  # a read may have gone without fitted statistics
            self._swap.load_average()
        self._enter(_State.EVALUATING, evaluated)

    def request_average(self) -> None:
        """Give the model the average whatever its mode, as `optimizer.eval()` does."""
        self.evaluate(self._model)
        self.is_average_requested = self.holds_average

    def restore(self, *_: Any) -> None:
        """Give the model its training weights, until it is evaluated again."""
        self._swap.restore()
        if self._state is not _State.TRAINING:
            self._enter(_State.TRAINING)

    def keep_average(self) -> None:
        """Make the average, with its statistics, the training weights."""
        self.evaluate(self._model)
        self._swap.keep_average()
        self._enter(_State.TRAINING)

    def _begin_read(self, state: _State, module: nn.Module) -> bool:
        if not (self._is_users_call() and self._average.steps and self._state is _State.TRAINING):
            return False
        is_routine = self._has_statistics and self._reads.count(self._average.steps)
        self._swap.load_average(refits=not is_routine)
        self._enter(state, module)
        return True

    def _before_saving(self, module: nn.Module, _prefix: str, keep_vars: bool) -> None:
        if not keep_vars and self._begin_read(_State.SAVING, module):
            self._outermost = module

    def _after_saving(self, module: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
        if self._is_sharded and self._state in {_State.EVALUATING, _State.COPYING}:
            for name, parameter in module.named_parameters(prefix[:-1], recurse=False):
                if is_sharded(state.get(name)) and state[name] is not parameter:
                    self._swap.lent.append(state[name])
        while self._state is _State.SAVING and module is self._subject:
            _READERS[_State.SAVING][-1].end_saving(state)

    def end_saving(self, state: dict[str, Any]) -> None:
        """Leave the average to the state dict that was just filled."""
        if self._state is _State.SAVING:
            self._swap.hand_over(state)
            self._outermost = None
            self._enter(_State.TRAINING)

    def before_copying(self) -> bool:
        """Give the model the average until :func:`end_copying`, and return whether it had other weights."""
        return self._begin_read(_State.COPYING, self._model)

    def after_copying(self) -> None:
        """Give the model its training weights back, unless it has been trained or evaluated meanwhile."""
        if self._state is _State.COPYING:
            self.restore()

    # --- BatchNorm statistics --------------------------------------------------------------------------

    @property
    def _has_statistics(self) -> bool:
        return not self._norms.keys() <= set(self._average.frozen)

    def _refit(self) -> None:
        with self.muted():
            self._fit_statistics(self._model)
        reshard(self._model)

    def _fit_statistics(self, model: nn.Module) -> None:
        if not self._average.steps or not self._has_statistics:
            return
        if self.has_loaded_weights and not any(full_tensor(lead).any() for lead in self._average.leads().values()):
            return  # they are their own average, and came with their statistics
        with replaying():
            fit_or_restore_statistics(model, self.inputs, self._average.frozen, self._saved_statistics)

    def _fitted_statistics(self) -> dict[str, Tensor]:
        """Return the BatchNorm statistics of the average. This and the model's `state_dict` share one fit."""
        if not (self._average.steps and self._has_statistics and self.inputs.has_calls):
            return dict(self._saved_statistics)
        return self._read_statistics()

    def pool_statistics(self, total: Callable[[Tensor], Tensor]) -> None:
        """Evaluate with the BatchNorm statistics of all ranks' inputs, until new ones replace them. Collective."""
        if self._norms:
            self._swap.forget()
            self._saved_statistics = self._read_statistics(total)
            self.inputs.load_state_dict(self.inputs.state_dict())  # it has no inputs
            self._swap.forget()

    def _read_statistics(self, total: Callable[[Tensor], Tensor] | None = None) -> dict[str, Tensor]:
        with self.training_weights():
            self._swap.load_average()
            if total is not None:
                pool_batch_norm_statistics(self._model, total)
            statistics = {
                name: buffer.detach().clone()
                for prefix, norm in tracking_batch_norms(self._model).items()
                if prefix not in self._average.frozen
                for name, buffer in norm.named_buffers(prefix, recurse=False)
                if buffer is norm.running_mean or buffer is norm.running_var
            }
            self._swap.restore(keeps_edits=False)
        return statistics

    def _after_failed_call(self, module: nn.Module) -> None:
        self.inputs.drop_failed_call(module)

    # --- as a step hook --------------------------------------------------------------------------------

    def before_methods(self) -> None:
        """Give the model its training weights, and note in which modes the gradients were computed."""
        self.restore()
        self._settle_writes()
        self.inputs.before_step()
        self._note_step()
        self.after_restart()

    def after_cut(self, cut: Cut) -> None:
        """Discard the statistics in the old shapes. Saved ones are cut too, if no inputs have come to replace them."""
        saved = {} if self._saved_statistics and self.inputs.has_calls else self._saved_statistics
        self._saved_statistics = {
            name: values if (kept := cut.kept_entries(name, 0)) is None else values[kept]
            for name, values in saved.items()
        }
        self._swap.forget()

    def after_load(self, names: Collection[str], *, is_whole: bool) -> None:
        """Discard the saved statistics if the model has other weights now."""
        if is_whole:
            self._saved_statistics = {}

    def after_restart(self) -> None:
        """Discard the statistics of the old weights."""
        self.has_loaded_weights = False
        self._swap.forget()

    def finalize(self, model: nn.Module) -> None:
        """Recompute the BatchNorm statistics of the model, or of a copy, which holds the averaged weights."""
        self._average.replace_if_diverged(model)
        self._fit_statistics(model)

    def state_dict(self) -> dict[str, Any]:
        """Return the average's BatchNorm statistics, the latest reads, and whether the loop trains in eval mode."""
        state = self.inputs.state_dict()
        if statistics := self._fitted_statistics():
            state["statistics"] = statistics
        if self._trains_in_evaluation:
            state["trains_in_evaluation"] = True
        if self._reads.steps:
            state["reads"] = list(self._reads.steps)
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        self.inputs.load_state_dict(state)
        self._saved_statistics = dict(state.get("statistics", {}))
        self._reads.steps = list(state.get("reads", ()))
        self._expect_steps(in_evaluation=bool(state.get("trains_in_evaluation")))
        self.after_restart()


def end_copying() -> None:
    """Give all models that were copied or pickled their training weights back."""
    while _READERS[_State.COPYING]:
        _READERS[_State.COPYING][-1].after_copying()
