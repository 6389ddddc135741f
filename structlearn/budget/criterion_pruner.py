"""`budget` with a user's criterion in place of the Taylor importance."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor

from structlearn.budget.cut_schedule import CutSchedule
from structlearn.budget.importance import BudgetPruner, gathering_interval
from structlearn.budget.size_limit import SizeLimit
from structlearn.interfaces.process_group import Collectives
from structlearn.pruning.criterion import CustomPruningError, UnitCriterion
from structlearn.pruning.cut_decision import Decision
from structlearn.pruning.unit_tensors import UnitTensors
from structlearn.structure import Cut, Example
from structlearn.torch_utils.example_inputs import call_with_arguments, place_example
from structlearn.torch_utils.restore_state import preserve_python_rng_state, preserve_rng_state


class CriterionPruner(BudgetPruner):
    """Scores units at each cut or, if that takes gradients, in the steps and in the sums of the Taylor importance.

    Args:
        limit: The sizes, for the model's structure.
        schedule: When to cut.
        criterion: The criterion. It is tried at once.
        example: A batch for activations, as long as there are no training inputs.
    """

    def __init__(self, limit: SizeLimit, schedule: CutSchedule, criterion: UnitCriterion, example: Example) -> None:
        super().__init__(limit, schedule)
        self._criterion, self._example = criterion, example
        self._tensors = UnitTensors(self.structure)
        self._replay: Callable[[], object] = lambda: 0
        with preserve_rng_state(self.structure.model), preserve_python_rng_state():
            self._scores(in_step=False)

    def adapt(self, *, pretrained: bool) -> None:
        """Choose the rules of `budget`, without its learned scales: they fade units by another criterion."""
        super().adapt(pretrained=pretrained)
        self._scales = None

    @property
    def needs_inputs(self) -> bool:
        """Whether a cut runs the model."""
        return self._criterion.needs_activations or super().needs_inputs

    def before_step(self) -> None:
        """Add this step's scores, if they take gradients."""
        is_due = self.is_approaching and self.steps % gathering_interval(self.schedule) == 0
        if is_due and self._criterion.needs_gradients:
            self._taylor.gathered += self._scores(in_step=True)

    def importance(self, statistics: Tensor) -> dict[str, Tensor]:
        """Return the scores by set. A set whose scores are all zero is ranked by its weights."""
        scores = statistics if self._criterion.needs_gradients else self._scores(in_step=False)
        widths = self.structure.widths
        self._criterion.check_values(dict(zip(widths, scores.cpu().split(list(widths.values())), strict=True)))
        return self._taylor.by_set(scores)

    def decide(
        self,
        step: int,
        collectives: Collectives,
        run_model: Callable[[], object],
        weights: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> Decision:
        """Return rank 0's cut, with the activations of these inputs. Collective."""
        self._replay = run_model
        return super().decide(step, collectives, run_model, weights)

    def propose(self, step: int, statistics: Tensor) -> dict[str, Any]:
        """Propose a cut, or else the problem with the scores, so that no rank waits for one that has failed."""
        try:
            return super().propose(step, statistics)
        except CustomPruningError as error:
            return {"decision": Decision().as_dict(), "problem": f"after step {step}, {error}"}

    def accept(self, proposal: dict[str, Any]) -> Decision:
        """Advance the schedule, or raise rank 0's CustomPruningError."""
        if "problem" in proposal:
            raise CustomPruningError(proposal["problem"])
        return super().accept(proposal)

    def after_move(self) -> None:
        """Read the tensors on the model's new device."""
        super().after_move()
        self._tensors = UnitTensors(self.structure)

    def _after_cut(self, cut: Cut) -> None:
        super()._after_cut(cut)
        self._tensors = UnitTensors(self.structure)

    def _scores(self, *, in_step: bool) -> Tensor:
        """Return the scores of all units in one vector; zeros for those that may not be pruned."""
        scores = self._criterion.scores(self._tensors, self._run_model, in_step=in_step)
        for name, size in self.structure.widths.items():
            if name not in scores:
                scores[name] = torch.zeros(size, device=self._tensors.device)
        return torch.cat([scores[name] for name in self.structure.widths])

    def _run_model(self) -> None:
        if not self._replay():
            call_with_arguments(self.structure.model, place_example(self.structure.model, self._example))
