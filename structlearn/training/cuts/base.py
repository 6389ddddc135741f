"""The interface of the three ways to schedule cuts."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from structlearn.interfaces.replicas import Replicas
from structlearn.pruning.cut_decision import Decision
from structlearn.training.training_inputs import TrainingInputs


class CutPosition(NamedTuple):
    """How far the cuts between steps have come; a later position is larger."""

    sizes_reached: int = 0
    last_cut: int = 0
    strength: float = 0.0


class Cuts:
    """Says when a model is pruned, and gives all ranks the same decision. This base class never prunes.

    Rank 0 decides for the consensus model, and the training applies the decision on each rank. Deciding on each rank
    would be unsafe: different CPUs round differently, which changes the order of nearly equal norms and the values
    that biases absorb. Methods that take `replicas` are collective, and return None if no cut was due.
    """

    phase = ""
    """Phase of the last epoch: ``pruning`` or ``fine_tuning``; empty without a pruner."""
    warning = ""
    """What the user should know after the last epoch; on rank 0 only."""
    replaces_earlier = False
    """Whether the last epoch's cut rules out all earlier models as the result."""
    has_stopping_rule = False
    """Whether the pruner ends its phases by the score alone. The loss then has no say in the result either."""
    final_fraction: float | None = None
    """The fraction of the model that will be left in the end, if it is pruned to a size."""

    def follow_run(self, epochs: int, steps_per_epoch: int | None) -> None:
        """Take the length from a run.

        Args:
            epochs: The epochs of all levels.
            steps_per_epoch: None if the length is given in steps.
        """

    def set_steps(self, steps: int) -> None:
        """Take the length from a user's loop, before its first step."""

    def leave_counting_to_caller(self) -> None:
        """Do nothing by this rank's own step count. The caller pauses all ranks at :attr:`next_pause`."""

    def start_messages(self) -> list[tuple[int, str]]:
        """Return what there is to say about the uncut model, with levels of `logging`."""
        return []

    # --- between steps ---------------------------------------------------------------------------------

    @property
    def next_pause(self) -> int | None:
        """The step after which :meth:`after_step` is due; None if it is not due again in this level."""
        return None

    @property
    def is_above_size(self) -> bool:
        """Whether the model is on its way to a size."""
        return False

    @property
    def is_cut_soon(self) -> bool:
        """Whether the model keeps its present shape for too few steps to be compiled. The same on all ranks."""
        return self.is_above_size

    @property
    def needs_inputs(self) -> bool:
        """Whether a cut is to come that runs the model on training inputs."""
        return False

    def after_step(self, step: int, replicas: Replicas, inputs: TrainingInputs) -> Decision | None:
        """Return the cut that is due after a step."""
        return None

    def step_messages(self) -> list[tuple[int, str]]:
        """Return what there is to say once that cut is applied, with levels of `logging`."""
        return []

    def describe_shortfall(self) -> str:
        """Say how far the model is from its last size, without calling it; empty if no cut to a size is left."""
        return ""

    # --- epochs and levels -----------------------------------------------------------------------------

    def at_epoch_end(self, epoch: int, replicas: Replicas, inputs: TrainingInputs) -> Decision | None:
        """Return the cut that is due at the end of an epoch, counted from 1."""
        return None

    def observe_score(self, epoch: int, score: float) -> None:
        """Update the phase after an epoch. Its validation score is the same on all ranks, and higher is better."""

    @property
    def can_be_result(self) -> bool:
        """Whether the last epoch's model may be the result of its level."""
        return self.phase != "pruning"

    def after_evaluation(self, epoch: int, score: float, *, is_better: bool) -> bool:
        """Observe a score, and return whether to keep its model. `is_better`: it beats the one kept so far."""
        self.observe_score(epoch, score)
        return self.can_be_result and (is_better or self.replaces_earlier)

    def reopen(self) -> None:
        """Allow a training that the pruner had ended to continue."""

    @property
    def next_level(self) -> int | None:
        """The index of the next level to begin, if there is one."""
        return None

    def begin_level(self, step: int, replicas: Replicas, inputs: TrainingInputs) -> Decision | None:
        """Begin the next level after a step. If that rewinds the weights, return the cut that goes with it."""
        return None

    # --- state -----------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the state without the model's structure."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load those entries of :meth:`state_dict` that are given. The model has the saved structure."""

    @property
    def position(self) -> CutPosition:
        """How far this rank has come."""
        return CutPosition()

    def catch_up(self, position: CutPosition) -> None:
        """Adopt the latest :attr:`position` of the ranks that remain after a loss."""

    def fit_length(self, steps_per_epoch: int, level_steps: int, step: int) -> None:
        """Adapt to a run's length at a step, after a resume or the loss of a rank."""
