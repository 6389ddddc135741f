"""A custom optimizer with ``closure: true``, as the rest of a run sees it. ``hpc/closure_step.py`` has the closure."""

from collections.abc import Callable, Sequence
from typing import Any, Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from structlearn.hpc.methods.optim.custom_part import CustomPart
from structlearn.hpc.methods.optim.run_optimizer import RunOptimizer
from structlearn.hpc.methods.optim.step_generators import Draws

Closure = Callable[[], Any]

_WRAPPER_PREFIX: Final = "wrapper_"


class ClosureOptimizer(RunOptimizer):
    """Steps its only part with a closure.

    Implementations of SAM often wrap a base optimizer, whose momentum is in neither their `state` nor their
    `state_dict`. Between steps it is therefore kept in the wrapper's `state`, where checkpoints, cuts and exchanges
    find it under its usual keys. The wrapper's own keys have a prefix meanwhile. The two cannot just share one state,
    because Adam initializes only an empty one.
    """

    runs_model = True

    def __init__(self, parts: Sequence[Optimizer | CustomPart], draws: Draws) -> None:
        (custom,) = parts
        assert isinstance(custom, CustomPart)
        self._part = custom.optimizer
        self._base = _find_unsaved_base(self._part)
        self._merge_states([parameter for group in self._part.param_groups for parameter in group["params"]])
        super().__init__(parts, draws)

    def step(  # type: ignore[override]
        self, closure: Closure | None = None, make_closure: Callable[[Closure], Closure] | None = None
    ) -> None:
        """Take a step from the present gradients. Without arguments, as in a trial, the loss is a quadratic one.

        Args:
            closure: `OptimizerHooks` wraps it, so that a call lets the methods act on the present gradients.
            make_closure: takes that wrapped function, and returns the closure for the part.
        """
        evaluate = make_closure(closure) if make_closure and closure else _quadratic_loss(self)
        self._take_step(lambda: self._part.step(evaluate))

    def _run_parts(self, code: Callable[[], object]) -> None:
        def run_with_split_states() -> None:
            self._split_states()
            try:
                code()
            finally:
                self._merge_states(self.parameters)

        super()._run_parts(run_with_split_states)

    def _split_states(self) -> None:
        if self._base is None:
            return
        self._base.param_groups = self._part.param_groups  # loading a state replaces the wrapper's
        for parameter in self.parameters:
            for key, value in self._part.state.pop(parameter, {}).items():
                owner = self._part if key.startswith(_WRAPPER_PREFIX) else self._base
                owner.state[parameter][key.removeprefix(_WRAPPER_PREFIX)] = value

    def _merge_states(self, parameters: Sequence[Tensor]) -> None:
        if self._base is None:
            return
        for parameter in parameters:
            state = {_WRAPPER_PREFIX + key: value for key, value in self._part.state.pop(parameter, {}).items()}
            state |= self._base.state.pop(parameter, {})
            if state:
                self._part.state[parameter] = state


def _find_unsaved_base(wrapper: Optimizer) -> Optimizer | None:
    """Return an optimizer among the attributes that has the same groups, unless the wrapper looks after its state."""
    if getattr(type(wrapper), "state_dict", None) is not Optimizer.state_dict:
        return None
    for base in vars(wrapper).values():
        if isinstance(base, Optimizer) and base.param_groups[0] is wrapper.param_groups[0]:
            return None if base.state is wrapper.state else base
    return None


def _quadratic_loss(optimizer: RunOptimizer) -> Closure:
    """Return the closure of a loss with curvature 1, which has the present gradients at the present weights."""
    starts = [
        (parameter, parameter.detach().clone(), parameter.grad.clone())
        for parameter in optimizer.parameters
        if parameter.grad is not None
    ]

    def closure() -> Tensor:
        squares = []
        for parameter, weight, first_gradient in starts:
            with torch.set_grad_enabled(optimizer.graph is not None):
                gradient = parameter - weight + first_gradient
            parameter.grad = gradient.to_sparse(1) if first_gradient.is_sparse else gradient
            squares.append(gradient.detach().abs().float().square().sum())
        return torch.stack(squares).sum() / 2

    if optimizer.graph is not None:
        optimizer.graph.attach()
    return closure
