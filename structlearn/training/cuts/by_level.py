"""Masks on single weights, chosen before the first step and before each further level of a lottery ticket."""

from collections.abc import Mapping
from contextlib import nullcontext
from typing import Any

from structlearn.interfaces.replicas import Replicas
from structlearn.pruning.cut_decision import Decision
from structlearn.sparse import Sparsifier, Ticket
from structlearn.training.cuts.base import Cuts
from structlearn.training.training_inputs import TrainingInputs


class LevelCuts(Cuts):
    """Sets the masks and the initial weights of each level of a sparsifier, and finds its dead units."""

    def __init__(self, sparsifier: Sparsifier) -> None:
        self.sparsifier = sparsifier
        self.ticket = sparsifier if isinstance(sparsifier, Ticket) else None

    def leave_counting_to_caller(self) -> None:
        """Save a ticket's rewind point at a pause: asynchronous ranks reach its step at different times."""
        if self.ticket is not None:
            self.ticket.counts = False

    @property
    def next_pause(self) -> int | None:
        """The step that a ticket rewinds to, until its weights are saved; None if the ticket counts steps itself."""
        if self.ticket is None or self.ticket.counts:
            return None
        return self.ticket.rewind or None

    def after_step(self, step: int, replicas: Replicas, inputs: TrainingInputs) -> None:
        """Save the consensus weights as the initial ones of later levels."""
        assert self.ticket is not None
        with replicas.consensus():
            self.ticket.keep()

    @property
    def next_level(self) -> int | None:
        """The number of levels that have their masks, unless all have."""
        begun = len(self.sparsifier.levels)
        return begun if begun < self.sparsifier.planned else None

    def begin_level(self, step: int, replicas: Replicas, inputs: TrainingInputs) -> Decision:
        """Mask and rewind the weights, and return the cut of dead units. Raises ValueError if they cannot be scored."""
        data, ranks = inputs.scoring_data(replicas), replicas.to("choose the weights to keep")
        # Before the first level, `choose` gives all ranks the weights of rank 0, which they must keep.
        with replicas.consensus() if self.sparsifier.levels else nullcontext():
            choice = self.sparsifier.choose(data.batches, data.criterion, ranks)
        return self.sparsifier.apply(choice, data.example, ranks)

    def state_dict(self) -> dict[str, Any]:
        """Return the masks, and a ticket's initial weights."""
        return {"sparsity": self.sparsifier.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the sparsifier's state, if it is given."""
        if "sparsity" in state:
            self.sparsifier.load_state_dict(state["sparsity"])
