"""What the user's hooks may do to the optimizer: their learning rates last, and what would be lost is refused."""

from collections.abc import Callable, Mapping
from typing import Any, Final

from structlearn.hpc.callbacks.callback import CallbackContext
from structlearn.hpc.runtime.errors import RunError

_UNFREEZE_ADVICE: Final = (
    "to train parameters only from some step on, give them an entry of optimizer.groups with lr: 0, and let the "
    "callback set that group's lr"
)


class OptimizerEdits:
    """Keeps the learning rates that hooks have set, which the schedule would overwrite.

    A group's new rate, divided by the schedule's factor at that time, takes the place of its configured one.

    Args:
        context: the argument of the hooks.
    """

    def __init__(self, context: CallbackContext) -> None:
        self._context = context
        self._frozen = {name: each for name, each in context.model.named_parameters() if not each.requires_grad}
        self._factor = 1.0
        self._rates: dict[int, float] = {}

    def call(self, name: str, hook: Callable[[CallbackContext], None], context: CallbackContext) -> None:
        """Call a hook of the callback ``name``, and note the rates that it sets."""
        before = [group["lr"] for group in context.optimizer.param_groups]
        hook(context)
        if len(groups := context.optimizer.param_groups) != len(before):
            raise RunError(f"callbacks: {name} has changed the number of parameter groups; {_UNFREEZE_ADVICE}")
        for number, group in enumerate(groups):
            if group["lr"] != before[number]:
                group["lr"] = float(group["lr"])
                self._rates[number] = group["lr"] / (self._factor or 1.0)

    def follow_schedule(self, factor: float) -> None:
        """Apply the schedule's factor to the hooks' rates, after it was applied to the configured ones."""
        self._factor = factor
        for number, rate in self._rates.items():
            self._context.optimizer.param_groups[number]["lr"] = rate * factor

    def check_still_frozen(self) -> None:
        """Raise RunError if a frozen parameter now requires a gradient: the optimizer would never update it."""
        if name := next((name for name, each in self._frozen.items() if each.requires_grad), None):
            raise RunError(
                f"callbacks: {name} was frozen when the run began, so the optimizer does not have it, but now it "
                f"requires a gradient; {_UNFREEZE_ADVICE}"
            )

    def state_dict(self) -> dict[str, Any]:
        """Return the hooks' rates by the number of their group, and the schedule's latest factor."""
        return {"rates": dict(self._rates), "factor": self._factor}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned; an empty state restores the configured rates."""
        self._rates, self._factor = dict(state.get("rates", {})), state.get("factor", 1.0)
