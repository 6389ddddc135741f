"""What the rules with matrix steps share: a :class:`StepControl` that follows the gradients, and opponents."""

import math
from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from structlearn.interfaces.process_group import Collectives
from structlearn.schedule_free.optimizer import ScheduleFreeAdamW
from structlearn.schedule_free.rules.base import SUSPICIOUS, Rule, is_measured, measurement_interval
from structlearn.schedule_free.step_control import OPPONENT_SHARE, StepControl


class ControlledRule(Rule):
    """A rule whose rates come from the initial weights, and whose beta follows the gradients."""

    max_rise = SUSPICIOUS
    control: StepControl

    def bind(self, optimizer: ScheduleFreeAdamW, control: StepControl | None) -> None:
        """Receive the optimizer and its control."""
        super().bind(optimizer, control)
        assert control is not None
        self.control = control

    @abstractmethod
    def warmup_steps(self) -> int:
        """Return the number of steps over which the rates rise."""

    def configure_steps(self) -> None:
        """Set the warm-up, and the beta against an opponent."""
        if self.declared.adversarial is not None:
            self.probe.has_opponent = self.declared.adversarial
        if self.probe.has_opponent:
            self.control.optimizer.lead_share = OPPONENT_SHARE
        for group in self.optimizer.param_groups:
            group["warmup_steps"] = self.warmup_steps()

    def meet_opponent(self) -> bool:
        """Take note of the first opponent, unless the user has declared whether there is one."""
        is_news = self.declared.adversarial is None and not self.probe.has_opponent
        self.probe.has_opponent |= is_news
        return is_news

    def watch_first_step(self) -> None:
        """Count the rows of the first step."""
        self.control.watch_first_step()

    def measure(self, step: int, ranks: Collectives) -> list[Tensor]:
        """Return the norm of a measured step's gradient, and its comparison with the one before."""
        self.control.before_step(ranks)
        if is_measured(step):
            norm = self.gradient_norm()
            return [norm, *self.control.compare_gradient(norm)]
        if is_measured(step + 1):
            self.control.remember_gradient(self.gradient_norm())
        return []

    def before_snapshot(self, measured: Tensor, are_weights_sound: Callable[[], Tensor]) -> Tensor:
        """Look at the weights too: exploded ones have no gradient on a batch that they classify correctly."""
        return measured.where(are_weights_sound(), math.inf)

    def read(self, measured: Sequence[float]) -> float:
        """Keep the cosine, and return the smaller of two norms: a single spike is clipped, and is no divergence."""
        _, lasting_norm, cosine = measured
        self.control.cosine = cosine if math.isfinite(cosine) else None
        return lasting_norm

    def after_measured_step(self, step: int) -> None:
        """Let beta follow the last cosine."""
        self.control.adjust_beta(step, measurement_interval(step))

    def after_recovery(self, usual_norm: float) -> float:
        """Forget the usual norm too, because the script may have changed the scale of its loss for good."""
        self.control.forget_gradients()
        return 0.0

    def start_again(self) -> None:
        """Forget all measurements."""
        super().start_again()
        self.control.forget_gradients()

    def state_dict(self) -> dict[str, Any]:
        """Return the probe and the control's state."""
        return super().state_dict() | {"control": self.control.state_dict()}

    def resume(self, state: dict[str, Any]) -> None:
        """Load the control's state."""
        if state["control"]:
            self.control.load_state_dict(state["control"])
