"""Cuts at the ends of epochs, as a user's pruner plans them."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from structlearn.interfaces.replicas import Replicas
from structlearn.pruning.criterion import CustomPruningError
from structlearn.pruning.cut_decision import Decision
from structlearn.pruning.phased_adapter import PhasedAdapter
from structlearn.pruning.pruner_adapter import PrunerAdapter
from structlearn.structure.norm_correction import normalization_shifts
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, example_arguments
from structlearn.training.cuts.base import Cuts
from structlearn.training.training_inputs import TrainingInputs


class CustomCuts(Cuts):
    """Asks a :class:`~structlearn.CustomPruner` after each epoch. `samples` returns typical inputs."""

    def __init__(self, pruner: PrunerAdapter, samples: Callable[[], Example]) -> None:
        self.pruner, self._samples = pruner, samples
        self.phase = pruner.phase

    @property
    def needs_inputs(self) -> bool:
        """True: the pruner may ask for activations."""
        return True

    def at_epoch_end(self, epoch: int, replicas: Replicas, inputs: TrainingInputs) -> Decision | None:
        """Return the cut of the first training rank. All of them plan, since that may change the pruner's state."""
        pruner, run_model = self.pruner, partial(self._run_model, inputs)
        proposal = None
        try:
            with pruner.with_inputs(run_model):
                if pruner.has_trained:
                    pruner.custom.after_epoch(epoch)
                with replicas.consensus():
                    if pruner.has_trained:
                        plan = pruner.checked_plan(epoch)
                        proposal = Decision(plan, normalization_shifts(pruner.structure, plan, run_model)).as_dict()
        except CustomPruningError as error:
            raise replicas.error(f"pruning: after epoch {epoch}, {error}") from error
        proposals = replicas.to("hear what is cut").all_gather(proposal)
        decision = next((Decision.from_dict(proposal) for proposal in proposals if proposal), Decision())
        self.replaces_earlier = bool(decision) and not self.has_stopping_rule
        self.phase = "pruning" if decision else pruner.phase
        return decision

    def _run_model(self, inputs: TrainingInputs) -> None:
        model = self.pruner.structure.model
        if not inputs.replay(model):
            call_with_arguments(model, example_arguments(model, self._samples()))

    def observe_score(self, epoch: int, score: float) -> None:
        """Give the score to the pruner."""
        self.pruner.after_epoch(score)

    @property
    def can_be_result(self) -> bool:
        """Whether fine-tuning has begun. Without a stopping rule, any cut may be the last, so all epochs count."""
        return self.phase != "pruning" or not self.has_stopping_rule

    def state_dict(self) -> dict[str, Any]:
        """Return the pruner's state."""
        return {"pruner": self.pruner.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the pruner's state, if it is given."""
        if "pruner" in state:
            self.pruner.load_state_dict(state["pruner"])


class PhasedCustomCuts(CustomCuts):
    """Asks the pruner until its stopping rule begins fine-tuning."""

    pruner: PhasedAdapter
    has_stopping_rule = True

    def at_epoch_end(self, epoch: int, replicas: Replicas, inputs: TrainingInputs) -> Decision | None:
        """Return the pruner's cut; None in fine-tuning."""
        self.phase = self.pruner.phase
        return super().at_epoch_end(epoch, replicas, inputs) if self.phase == "pruning" else None

    def observe_score(self, epoch: int, score: float) -> None:
        """Give the score to the stopping rule."""
        if epoch >= self.pruner.patience_from_epoch:
            self.pruner.after_epoch(score)

    def reopen(self) -> None:
        """Continue with fine-tuning."""
        self.pruner.phases.reopen()
