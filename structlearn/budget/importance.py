"""The pruner of the method `budget`: it ranks units by the first-order change of the loss without them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from structlearn.budget.step_pruner import StepPruner
from structlearn.budget.taylor import MEMORY, TaylorImportance

if TYPE_CHECKING:
    from torch import Tensor

    from structlearn.budget.cut_schedule import CutSchedule
    from structlearn.budget.size_limit import SizeLimit
    from structlearn.pruning.cut_decision import Decision
    from structlearn.structure import Cut


class BudgetPruner(StepPruner):
    """Prunes by Taylor importance (:mod:`structlearn.budget.taylor`).

    Args:
        limit: The sizes, for the model's structure.
        schedule: When to cut.
        merges: Whether removed units are merged into the remaining ones. That helps a pretrained model; one that is
            trained from scratch ends no better for it.
    """

    def __init__(self, limit: SizeLimit, schedule: CutSchedule, *, merges: bool = False) -> None:
        super().__init__(limit, schedule)
        self.merges = merges
        self._taylor = TaylorImportance(self.structure)

    def regularise(self) -> None:
        """Add this step's importance, before penalties change the gradients."""
        if self.is_approaching:
            self._taylor.gather(self.steps, self.schedule)

    def statistics(self) -> Tensor:
        """Return the importance that this rank has gathered, for all units."""
        return self._taylor.gathered

    def importance(self, statistics: Tensor) -> dict[str, Tensor]:
        """Split the importance by set."""
        return self._taylor.by_set(statistics)

    def accept(self, proposal: dict[str, Any]) -> Decision:
        """Advance the schedule, and discount what was gathered; a new size starts afresh."""
        self._taylor.gathered *= MEMORY if proposal["reached"] == self.progress.reached else 0.0
        return super().accept(proposal)

    def _after_cut(self, cut: Cut) -> None:
        self._taylor.follow(cut.plan)

    def state_dict(self) -> dict[str, Any]:
        """Return the state, with this rank's importance."""
        state = super().state_dict()
        state["local"]["importance"] = self._taylor.gathered.clone()
        return {**state, "merges": self.merges}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`; the model must already have the shape that it had then."""
        super().load_state_dict(state)
        self._taylor.load(state["local"]["importance"])
        self.merges = bool(state.get("merges"))  # a resumed training may be built with random weights
