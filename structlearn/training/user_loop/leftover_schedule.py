"""Learning rates that a script still sets for an optimizer that has rates of its own: `auto`'s, or Alrao's."""

from collections.abc import Callable
from typing import Any, Final

from torch.optim import Optimizer

from structlearn.torch_utils.optimizer_traits import optimizer_traits

ORDINARY_RATE: Final = 0.01
"""As a factor, a number up to this would all but stop the training. So it was meant as a learning rate."""


class IgnoredSchedule:
    """Lets `auto` take its steps as if nobody had changed `lr` or `betas`. The script finds its own values afterwards.

    A group's `lr` is a factor on the chosen rate. Two uses of it remain: 0 freezes a group, and a group may have a
    fraction of the rate of the fastest one.

    Args:
        optimizer: The optimizer of `auto`.
        warn: Shows a warning.
    """

    def __init__(self, optimizer: Optimizer, warn: Callable[[str], None]) -> None:
        self._optimizer, self._warn = optimizer, warn
        self._given: list[tuple[dict[str, Any], dict[str, Any]]] = []
        """Each group that has other options in this step, with the script's."""
        self._has_warned = False

    def factors(self) -> list[float]:
        """Return the factor on the chosen rate that each group gets."""
        given = [float(group["lr"]) for group in self._optimizer.param_groups]
        fractions = [round(lr / max(given), 6) if lr else 0.0 for lr in given]
        return [
            1.0 if lr and fraction <= ORDINARY_RATE else fraction for lr, fraction in zip(given, fractions, strict=True)
        ]

    def before_step(self) -> None:
        """Replace the options that the script has set."""
        self.after_step()  # the last step may have failed
        betas = self._optimizer.defaults["betas"]
        for group, factor in zip(self._optimizer.param_groups, self.factors(), strict=True):
            if (factor, betas) != (group["lr"], tuple(group["betas"])):
                self._warn_once(float(group["lr"]))
                self._given.append((group, {"lr": group["lr"], "betas": group["betas"]}))
                group.update(lr=factor, betas=betas)

    def after_step(self, *_: Any) -> None:
        """Give the groups the script's options back, from which a scheduler may compute the next ones."""
        while self._given:
            group, options = self._given.pop()
            group.update(options)

    def _warn_once(self, lr: float) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._warn(
                f"auto chooses the learning rate and needs no schedule, so it ignores the lr {lr:.3g} that a scheduler "
                f"or the script has set; you can remove that code"
            )


def check_factor_on_rates(optimizer: Optimizer, warn: Callable[[str], None]) -> None:
    """Warn at the first step if `lr` is a factor on the units' rates, but looks like a learning rate."""
    if not optimizer_traits(optimizer).has_unit_rates:
        return
    (group,) = optimizer.param_groups
    lr = float(group.get("max_lr", group.get("initial_lr", group["lr"])))  # a scheduler stores where it will get to
    if 0 < lr <= 10 * ORDINARY_RATE:
        warn(
            f"Alrao has a learning rate for each unit, and the lr {lr:.3g} that a scheduler or the script has set is a "
            f"factor on all of them; remove that code, or let the schedule peak at 1"
        )
