"""A user's `CustomPruner` under the stopping rule of the built-in methods."""

from typing import Any

from torch.optim import Optimizer

from structlearn.pruning.custom_pruner import CustomPruner
from structlearn.pruning.phase_schedule import Phase, PhaseSchedule
from structlearn.pruning.pruner_adapter import PrunerAdapter
from structlearn.structure import Structure


class PhasedAdapter(PrunerAdapter):
    """Follows a :class:`PhaseSchedule`. Fine-tuning has no penalty, so it calls none of the user's hooks of a step."""

    def __init__(
        self,
        structure: Structure,
        custom: CustomPruner,
        total_epochs: int | None,
        patience: int,
        patience_from_epoch: int,
    ) -> None:
        # First, because the base class tries `state_dict`.
        self.phases, self.patience_from_epoch = PhaseSchedule(patience), patience_from_epoch
        super().__init__(structure, custom, total_epochs)

    @property
    def phase(self) -> Phase:
        """The current phase."""
        return self.phases.phase

    @property
    def best(self) -> bool:
        """Whether the last epoch was the best of fine-tuning."""
        return self.phases.best

    @property
    def factor(self) -> float:
        """Factor on the learning rate."""
        return self.phases.factor

    def after_epoch(self, accuracy: float) -> None:
        """Update the phase, after the cut at an epoch's end."""
        self.phases.after_epoch(accuracy, sum(self.structure.widths.values()))

    def before_step(self) -> None:
        """Call the user's hook while pruning."""
        if self.phase == "pruning":
            super().before_step()

    def after_step(self, optimizer: Optimizer) -> None:
        """Call the user's hook while pruning."""
        if self.phase == "pruning":
            super().after_step(optimizer)

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the state, with that of the phases."""
        return super().state_dict() | {"phases": self.phases.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        super().load_state_dict(state)
        self.phases.load_state_dict(state["phases"])
