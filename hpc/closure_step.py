"""The closure of ``optimizer.closure: true``: it repeats the passes of a step, at the weights that the optimizer sets.

The first pass is made as in any step, so the gradients exist when `step` is called, as SAM expects. An
optimizer that begins by calling the closure, as torch's do, gets the result of that pass.

Every further pass starts from the state in which the first one started, and leaves the state that the first one left.
So the closure is a function of the weights alone, which a line search needs, and BatchNorm counts a batch once.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor

from structlearn.hpc.comm.communicator import sum_over_ranks_
from structlearn.hpc.methods.optim.closure_optimizer import Closure, ClosureOptimizer
from structlearn.hpc.methods.penalty_terms import penalty_terms
from structlearn.hpc.methods.scored_regularizers import is_custom
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.state.components import Components
from structlearn.hpc.state.run_state import RunState
from structlearn.hpc.task.gradient_accumulation import GradientAccumulator
from structlearn.tasks.batch_tree import Batch, map_tensors
from structlearn.torch_utils.restore_state import preserve_attributes, trial_pass
from structlearn.torch_utils.state_tree import flatten_state, unflatten_state


class ClosureStep:
    """One step of an optimizer with a closure: :meth:`first_pass`, :meth:`step`, and always :meth:`close`.

    Args:
        components: those of the run.
        state: its state.
        forward_backward: sets the gradients of a step's batches.
    """

    _first_losses: GradientAccumulator

    def __init__(
        self,
        components: Components,
        state: RunState,
        forward_backward: Callable[[Iterator[Batch]], GradientAccumulator],
    ) -> None:
        assert isinstance(components.optimizer, ClosureOptimizer)
        self._components, self._state, self._forward_backward = components, state, forward_backward
        self._optimizer, self._parameters = components.optimizer, components.optimizer.parameters
        self._batches: list[Batch] = []
        self._start = ExitStack()
        """Closing it returns to the state before the first pass."""
        self._first_values: list[Tensor] = []
        """Copies of the weights and gradients of the first pass, until the closure is called."""
        self._first_versions: list[tuple[int, int]] = []

    def first_pass(self, batches: Iterator[Batch]) -> GradientAccumulator:
        """Set the gradients at the present weights, and return the losses to record. Collective."""
        self._first_losses = self._forward_backward(self._record(batches))
        return self._first_losses

    def _record(self, batches: Iterator[Batch]) -> Iterator[Batch]:
        """Yield the batches of the first pass, and keep copies: a model may change its inputs in place."""
        for batch in batches:
            if not self._batches:
                self._start.enter_context(self._preserve_state())
            self._batches.append(map_tensors(torch.clone, batch))
            yield batch

    @contextmanager
    def refusing_changes(self) -> Iterator[None]:
        """Raise RunError if the callbacks in this block change gradients, which the next pass would discard."""
        gradients = self._gradients()  # held, so that no new tensor gets the id of one
        before = _versions(gradients)
        yield
        if _versions(self._gradients()) != before:
            raise RunError(
                "callbacks: one changes the gradients in on_after_backward, but with optimizer.closure they are "
                "computed again after that; change them in the optimizer, or in before_step of a method's step hook"
            )

    def step(self) -> None:
        """Let the optimizer take its step. Collective."""
        self._optimizer.step(lambda: None, self._make_closure)
        self._state.scaler.overflowed = False  # the step counts, whatever a further pass has met

    def close(self) -> None:
        """Discard the saved start, and keep the present state."""
        with self._preserve_state():
            self._start.close()

    def _make_closure(self, apply_methods: Closure) -> Closure:
        apply_methods()
        self._hand_over_gradients()
        tensors = [*self._parameters, *self._gradients()]
        self._first_versions = _versions(tensors)
        self._first_values = [tensor.detach().clone() for tensor in tensors]
        return partial(self._evaluate, apply_methods)

    def _evaluate(self, apply_methods: Closure) -> Tensor:
        """Set the gradients at the present weights, and return the loss. Collective."""
        if self._can_reuse_first_pass():
            return self._global_loss(self._first_losses)
        scaler = self._state.scaler
        with self._preserve_state():
            loss = self._repeat_pass()
            # The optimizer is in mid-step, so the step cannot be skipped. Each overflow halves the scale.
            while scaler.overflowed and not scaler.exhausted and loss.isfinite():
                loss = self._repeat_pass()
            apply_methods()
        self._hand_over_gradients()
        return loss

    def _can_reuse_first_pass(self) -> bool:
        """Return whether this is the first call of the closure, and weights and gradients are still the same."""
        values, self._first_values = self._first_values, []
        tensors = [*self._parameters, *self._gradients()]
        if not values or _versions(tensors) != self._first_versions:
            return False
        # A change through `.data` shows only in the values. This waits for the device.
        equal = [now.to_dense().eq(before.to_dense()).all() for now, before in zip(tensors, values, strict=True)]
        return bool(torch.stack(equal).all())

    def _repeat_pass(self) -> Tensor:
        self._start.close()
        self._start.enter_context(self._preserve_state())
        self._optimizer.zero_grad(set_to_none=True)
        losses = self._forward_backward(map_tensors(torch.clone, batch) for batch in self._batches)
        self._components.training.observe_loss(losses.loss())
        return self._global_loss(losses)

    @torch.no_grad()
    def _global_loss(self, losses: GradientAccumulator) -> Tensor:
        """Return the loss that the gradients belong to. Ranks that share these get the same bits, and branch alike."""
        exchange, loss = self._components.exchange, losses.objective()
        for penalty in penalty_terms(self._components.training):
            loss = loss + penalty
        if exchange.step_comm.size > 1:
            loss = loss / exchange.step_comm.size
            sum_over_ranks_(exchange.step_comm, loss.view(1), "average the loss of the optimizer's closure")
            exchange.counters.count_all_reduce(loss.element_size())
        return loss

    def _gradients(self) -> list[Tensor]:
        return [parameter.grad for parameter in self._parameters if parameter.grad is not None]

    def _hand_over_gradients(self) -> None:
        """Let the optimizer keep a gradient, as on one rank. The next pass overwrites the exchange's buffers."""
        if self._optimizer.graph is not None:
            self._optimizer.graph.attach()  # with copies
        elif self._components.exchange.step_comm.size > 1:
            for parameter in self._parameters:
                if parameter.grad is not None:
                    parameter.grad = parameter.grad.clone()

    @contextmanager
    def _preserve_state(self) -> Iterator[None]:
        """Enable gradients, and on exit restore all that a pass changes, except for these and a pruner's statistics."""
        components, training = self._components, self._components.training
        regularizers = training.regularizers.each
        # Built-in methods keep in the model what a pass changes, and their state dicts may hold a whole teacher.
        custom: list[Any] = [owner for owner in (*regularizers, *training.acting) if is_custom(owner)]
        with ExitStack() as stack:
            for owner in (components.task, *custom):
                state = owner.state_dict()
                if state:
                    stack.callback(owner.load_state_dict, _copy_state(state))
            stack.enter_context(preserve_attributes([self._state.recurrent_state, *regularizers, *custom]))
            stack.enter_context(trial_pass(components.model, parameters=False))
            yield


def _versions(tensors: Sequence[Tensor]) -> list[tuple[int, int]]:
    """Return what differs once a tensor is replaced, or changed in place. This does not wait for a device."""
    return [(id(tensor), tensor._version) for tensor in tensors]  # noqa: SLF001  torch has no public counter


def _copy_state(state: dict[str, Any]) -> Any:
    skeleton, tensors = flatten_state(state)
    return unflatten_state(skeleton, {name: tensor.detach().clone() for name, tensor in tensors.items()})
