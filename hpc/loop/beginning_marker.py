"""Mark the checkpoint from which longer runs can resume."""

import torch

from structlearn.hpc.config.shared_beginning import last_shared_step
from structlearn.hpc.methods.torch_state import get_rng_states
from structlearn.hpc.reporting.reporter import Reporter
from structlearn.hpc.state.components import Components


class BeginningMarker:
    """Follows whether the steps so far are those of any longer run."""

    def __init__(self, reporter: Reporter) -> None:
        self.reporter, self.state = reporter, reporter.state
        self._last_shared_step = last_shared_step(self.components.config, self.components.length.steps)

    @property
    def save_step(self) -> int:
        """The step that needs a checkpoint; 0 if none does."""
        return self._last_shared_step if self.state.beginning_key else 0

    def before_evaluation(self) -> dict[str, torch.Tensor]:
        """Return the states of the generators, for :meth:`review`."""
        return get_rng_states(self.components.device) if self.state.beginning_key else {}

    def before_save(self) -> None:
        """Mark the next checkpoint if it ends the beginning. Collective."""
        if self.is_at_end:
            self.review({})
        if self.is_at_end:
            self.components.checkpoints.mark_beginning(self.state.progress.step, self.state.beginning_key)

    @property
    def components(self) -> Components:
        """The current components, which change when a rank is lost."""
        return self.reporter.components

    @property
    def is_at_end(self) -> bool:
        """Whether this is the step from which longer runs can resume."""
        return bool(self.state.beginning_key) and self.state.progress.step == self._last_shared_step

    def review(self, generators: dict[str, torch.Tensor]) -> None:
        """Stop sharing the beginning if a run with evaluations at other steps could have other weights. Collective.

        Args:
            generators: the states of the random generators before the evaluation that has just ended, if any.
        """
        state, components = self.state, self.components
        if not state.beginning_key:
            return
        now = get_rng_states(components.device)
        has_drawn = not all(torch.equal(before, now[name]) for name, before in generators.items())
        has_diverged = state.progress.ended_by == "diverged" or not state.losses.all_finite()
        differs = has_drawn or has_diverged or components.training.rate_control.recoveries > 0
        if any(components.comm.all_gather(differs, "agree on whether the beginning can be shared")):
            state.beginning_key = ""
