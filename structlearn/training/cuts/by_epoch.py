"""Cuts at the ends of epochs, by a method that has no size to reach."""

from collections.abc import Callable, Mapping
from typing import Any

from torch.optim import Optimizer

from structlearn.interfaces.replicas import Replicas
from structlearn.methods.unit_pruning import UnitPruning
from structlearn.pruning import Pruner
from structlearn.pruning.cut_decision import Decision, decide_cut
from structlearn.pruning.cut_forecast import CutForecast
from structlearn.pruning.pruner import StrengthPruner
from structlearn.pruning.scalp import ScaLP
from structlearn.pruning.width_forecast import WidthForecast
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, example_arguments
from structlearn.training.cuts.base import Cuts
from structlearn.training.training_inputs import TrainingInputs


class EpochCuts(Cuts):
    """Removes the units that a :class:`~structlearn.pruning.Pruner` finds, until its fine-tuning begins.

    Args:
        pruner: The pruner.
        method: Its options.
        samples: Returns typical inputs, the same on all ranks. They show what removed units still contribute.
        optimizer: The optimizer, whose steps tell the length of an epoch.
        steps: The number of steps of the whole training, if it is known.

    Attributes:
        floor: The number of layers that have kept a unit in the last epoch only because it was their last one.
        is_unsettled: Whether `warning` says that pruning has ended too early. Unlike a forecast, that holds for good.
    """

    has_stopping_rule = True

    def __init__(
        self,
        pruner: Pruner,
        method: UnitPruning,
        samples: Callable[[], Example],
        optimizer: Optimizer,
        steps: int | None,
    ) -> None:
        self.pruner, self.method, self._samples = pruner, method, samples
        self.phase, self.floor = pruner.phase, 0
        self.is_unsettled = False
        self._widths = None
        if isinstance(pruner, ScaLP) and method.until_epoch and pruner.strength and pruner.threshold:
            self._widths = WidthForecast(pruner, method.until_epoch, method.every_epochs)
        self._forecast = None
        if isinstance(pruner, StrengthPruner):
            self._forecast = CutForecast(pruner, method.until_epoch, steps, every=method.every_epochs)
            optimizer.register_step_post_hook(self._forecast.count_step)

    def follow_run(self, epochs: int, steps_per_epoch: int | None) -> None:
        """Let the forecast look as far as the run's last epoch, and name the keys of a configuration."""
        if self._forecast is not None:
            self._forecast.until = min(epochs, self.method.until_epoch or epochs)
            self._forecast.steps, self._forecast.prefix = None, f"{self.method.key}."
        if self._widths is not None:
            self._widths.prefix = f"{self.method.key}."

    def set_steps(self, steps: int) -> None:
        """Let the forecast look as far as this step."""
        if self._forecast is not None:
            self._forecast.steps = steps

    @property
    def needs_inputs(self) -> bool:
        """Whether a later cut may correct normalizations."""
        is_normalized = any(units.is_normalized for units in self.pruner.structure.sets.values())
        return is_normalized and self.pruner.phase == "pruning"

    def at_epoch_end(self, epoch: int, replicas: Replicas, inputs: TrainingInputs) -> Decision | None:
        """Return rank 0's cut of the consensus model, so that biases absorb its outputs and not a single rank's."""
        self.phase, self.floor, self.warning, self.is_unsettled = self.pruner.phase, 0, "", False
        if self.phase != "pruning" or epoch % self.method.every_epochs:
            return None
        with replicas.consensus():
            proposal = self._propose(epoch, inputs) if replicas.is_first else None
        decision, self.floor, earlier_scores = replicas.to("hear what is cut").broadcast_value(proposal)
        if self._widths is not None:  # so that all ranks save the same state
            self._widths.earlier = earlier_scores
        return Decision.from_dict(decision)

    def _propose(self, epoch: int, inputs: TrainingInputs) -> list[Any]:
        model = self.pruner.structure.model

        def run_model() -> None:
            if not inputs.replay(model):
                call_with_arguments(model, example_arguments(model, self._samples()))

        if self._forecast is not None:
            self.warning = self._forecast.observe(epoch)
        if self._widths is not None and (unsettled := self._widths.observe(epoch)):
            self.warning, self.is_unsettled = unsettled, True
        decision, floor = decide_cut(self.pruner, self._samples() if self.method.absorb else None, run_model)
        return [decision.as_dict(), floor, None if self._widths is None else self._widths.earlier]

    def observe_score(self, epoch: int, score: float) -> None:
        """Give the score to the pruner's stopping rule."""
        if self.pruner.phase != "pruning" or epoch >= (self.method.patience_from_epoch or 0):
            self.pruner.after_epoch(score)
        if epoch == self.method.until_epoch:
            self.pruner.fine_tune()

    @property
    def can_be_result(self) -> bool:
        """Whether the last epoch was one of fine-tuning, if there is any."""
        return self.phase != "pruning" or not self.pruner.fine_tunes

    def reopen(self) -> None:
        """Continue with fine-tuning."""
        self.pruner.reopen()

    def state_dict(self) -> dict[str, Any]:
        """Return the pruner's state, and the scores that will tell whether the widths have settled."""
        state: dict[str, Any] = {"pruner": self.pruner.state_dict()}
        if self._widths is not None and self._widths.earlier is not None:
            state["earlier_scores"] = self._widths.earlier
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the pruner's state and the earlier scores, if they are given."""
        if "pruner" in state:
            self.pruner.load_state_dict(state["pruner"])
        if self._widths is not None and "earlier_scores" in state:
            self._widths.earlier = state["earlier_scores"]
