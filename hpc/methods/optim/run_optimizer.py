"""The optimizer of a run that has a custom one among its parts."""

from collections.abc import Callable, Sequence
from functools import partial, wraps
from typing import Any, Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from structlearn.hpc.methods.optim.adapted_rates import AdaptedRates
from structlearn.hpc.methods.optim.custom_part import CustomPart
from structlearn.hpc.methods.optim.gradient_graph import GradientGraph
from structlearn.hpc.methods.optim.step_generators import Draws, StepGenerators
from structlearn.migrations.custom_optimizer_state import upgrade_run_optimizer_state
from structlearn.structure import Cut
from structlearn.torch_utils.combined_optimizer import CombinedOptimizer
from structlearn.torch_utils.optimizer_traits import OptimizerTraits

_SEARCH_PERIOD: Final = 128
"""The most steps between two searches for new copies of the weights."""


def _running_hooks(step: Callable[..., Any]) -> Callable[..., Any]:
    """Run an optimizer's own step hooks around its `step`, in place of torch's wrapper.

    That wrapper also labels the step for the profiler, and runs the global hooks. Each part's wrapper does so already,
    and a second one costs 4 % of a small MLP's step.
    """

    @wraps(step)
    def hooked_step(*args: Any, **named: Any) -> Any:
        optimizer = args[0]
        for hook in optimizer._optimizer_step_pre_hooks.values():  # noqa: SLF001  torch has no public view
            args, named = hook(optimizer, args, named) or (args, named)
        loss = step(*args, **named)
        for hook in optimizer._optimizer_step_post_hooks.values():  # noqa: SLF001  as above
            hook(optimizer, args, named)
        return loss

    hooked_step.hooked = True  # type: ignore[attr-defined]  # torch wraps no step that has this mark
    return hooked_step


class RunOptimizer(CombinedOptimizer, OptimizerTraits):
    """Steps its parts, of which the custom ones get what a plain loop would give them.

    Args:
        parts: the optimizers.
        draws: the source of their random numbers.

    Attributes:
        graph: the graph of the gradients, if a part differentiates them.
        rates: the learning rates that the parts set themselves.
        steps: the steps since the start, or since a lottery ticket's last rewind.
        generators: the random numbers of the parts.
        warn: called with a warning if a checkpoint has not restored all state.
    """

    may_adapt_lr = True
    runs_model = False
    """Whether a step makes passes through the model."""

    def __init__(self, parts: Sequence[Optimizer | CustomPart], draws: Draws) -> None:
        super().__init__([part.optimizer if isinstance(part, CustomPart) else part for part in parts])
        self.custom_parts = [part for part in parts if isinstance(part, CustomPart)]
        self._custom_by_id = {id(part.optimizer): part for part in self.custom_parts}
        self.steps = 0
        findings = [part.findings for part in self.custom_parts]
        self.generators = StepGenerators(draws, findings, self.parameters[0].device, runs_model=self.runs_model)
        self._copies_gradients = any(found.copies_gradients for found in findings)
        needs_graph = any(found.needs_graph for found in findings)
        self.graph = GradientGraph(self.parameters) if needs_graph else None
        self.rates = AdaptedRates(self)
        self.warn: Callable[[str], None] = lambda _: None
        for part in self.custom_parts:
            part.copies.to_differences()

    @property
    def parameters(self) -> list[Tensor]:
        """The parameters of all groups."""
        return [parameter for group in self.param_groups for parameter in group["params"]]

    @property
    def has_average(self) -> bool:
        """Whether a part has other weights for evaluation than for training."""
        return any(part.averaging for part in self.custom_parts)

    def _run_parts(self, code: Callable[[], object]) -> None:
        """Call a function that runs the parts' code. Its random numbers depend only on the seed and the step.

        This takes functions, because context managers cost several percent of a small MLP's step.
        """
        for part in reversed(self.custom_parts):
            code = partial(part.run, code)
        self.generators.run(code, self.steps)

    def _take_step(self, step_parts: Callable[[], object]) -> None:
        rates = [group.get("lr") for group in self.param_groups]
        self._run_parts(step_parts)
        self.param_groups = [group for part in self.parts for group in part.param_groups]  # a step may replace them
        self.rates.note_step(rates)
        if self.graph is not None:
            self.graph.release()
        self.steps += 1
        if self.steps.bit_count() == 1 or self.steps % _SEARCH_PERIOD == 0:
            self._adopt_late_copies()

    @_running_hooks
    def step(self, closure: Callable[[], float] | None = None) -> float | None:
        """Evaluate the closure once, if there is one, and step each part."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        if self.graph is not None:
            self.graph.attach()
        elif self._copies_gradients:
            for parameter in self.parameters:
                if parameter.grad is not None:
                    parameter.grad = parameter.grad.clone()
        self._take_step(self._step_parts)
        return loss

    def _step_parts(self) -> None:
        for part in self.parts:
            part.step()

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients. A custom part may clear more than these."""
        for part in self.custom_parts:
            if getattr(type(part.optimizer), "zero_grad", Optimizer.zero_grad) is not Optimizer.zero_grad:
                part.optimizer.zero_grad()
        if not set_to_none:
            super().zero_grad(set_to_none)
            return
        for group in self.param_groups:  # as in `GradientScaler`, without torch's profiler and compiler
            for parameter in group["params"]:
                parameter.grad = None

    @torch.no_grad()
    def evaluation_weights(self) -> dict[Tensor, Tensor]:
        """Return the weights that `eval()` gives the parameters. These keep their bits, which `train()` may round."""
        averaging = [optimizer for part in self.custom_parts for optimizer in part.averaging]
        training = {parameter: parameter.clone() for parameter in self.parameters}
        evaluated: dict[Tensor, Tensor] = {}

        def evaluate() -> None:
            for optimizer in averaging:
                optimizer.eval()
            evaluated.update({parameter: parameter.clone() for parameter in training})
            for optimizer in averaging:
                optimizer.train()
            for parameter, weights in training.items():
                parameter.copy_(weights)

        self._run_parts(evaluate)
        return evaluated

    def _adopt_late_copies(self) -> None:
        for part in self.custom_parts:
            part.copies.adopt_late_copies()

    def before_cut(self) -> None:
        """Let all copies of the weights follow the cut's shifts."""
        self._adopt_late_copies()

    def restructure(self, cut: Cut) -> None:
        """Prune the state of the custom parts. That of the others was pruned with the parameters."""
        for part in self.custom_parts:
            part.restructure(cut)

    def can_average_state(self) -> bool:
        """Return False if a mean would reach a copy of the weights, but not all the state that goes with it."""
        return not any(part.copies.has_nested_state for part in self.custom_parts)

    def manages_state_of(self, part: Optimizer) -> bool:
        """Return whether a part is a custom one."""
        return id(part) in self._custom_by_id

    def after_reset(self) -> None:
        """Return counters, rates and random numbers to those of the first step."""
        self.steps = 0
        self.rates.reset()
        for part in self.custom_parts:
            part.reset()

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the parts, the adapted rates and the number of steps."""
        return {**super().state_dict(), "rates": self.rates.state_dict(), "steps": self.steps}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        state_dict = upgrade_run_optimizer_state(state_dict)
        super().load_state_dict(state_dict)
        self.steps = state_dict["steps"]
        if state_dict["rates"] is not None:
            self.rates.load_state_dict(state_dict["rates"])
        for part in self.custom_parts:
            if part.lost:
                self.warn(
                    f"optimizer: the checkpoint has not restored {', '.join(dict.fromkeys(part.lost))} of "
                    f"{type(part.optimizer).__name__}. If its steps depend on that, this run differs from an "
                    f"uninterrupted one, so keep it as tensors and plain values"
                )

    def _part_state(self, part: Optimizer) -> dict[str, Any]:
        return self._custom_by_id.get(id(part), part).state_dict()

    def _load_part(self, part: Optimizer, state_dict: dict[str, Any]) -> None:
        if self.manages_state_of(part):
            self._custom_by_id[id(part)].load_state_dict(state_dict)
        else:
            super()._load_part(part, state_dict)
