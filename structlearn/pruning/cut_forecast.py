"""An early warning that a method with a constant strength will remove no unit."""

from typing import Any, Final

from torch import Tensor

from structlearn.arguments import method_defaults as defaults
from structlearn.pruning.pruner import StrengthPruner

FIRST_SHARE: Final = 0.1
"""The fraction of the pruning epochs that passes before any forecast."""
CAUTION: Final = 0.5
"""Scores may fall faster later: their rate counts this many times for each time that the past fits into the pruning
epochs, and at least once. After a quarter of the epochs that is twice."""
NEAR: Final = 3.0
"""A score within this factor of the threshold may cross it by chance."""


class CutForecast:
    """Extrapolates the scores of a method that has not removed a unit yet, and warns once if none will.

    It changes nothing, and has no saved state: a resumed training observes two epochs again.

    Args:
        pruner: The method, for the uncut model.
        until: The last epoch of pruning, if it is known.
        steps: The number of steps of the whole training, if it is known; see :meth:`count_step`.
        prefix: What precedes the names of options in the warning.
        every: Epochs between two observations.
    """

    def __init__(
        self, pruner: StrengthPruner, until: int | None, steps: int | None = None, prefix: str = "", every: int = 1
    ) -> None:
        self._every = every
        self._pruner, self.until, self.steps, self.prefix = pruner, until, steps, prefix
        self._widths, self._is_over = pruner.structure.widths, not pruner.strength
        self._before: dict[str, Tensor] = {}
        """Each set's scores at the last observation, sorted, since a method may reorder the units."""
        self._epoch = self._epoch_steps = 0

    def count_step(self, *_: Any) -> None:
        """Count an optimizer step, so that `steps` tells the number of epochs."""
        self._epoch_steps += 1

    def observe(self, epoch: int) -> str:
        """Read the scores at the end of an epoch, before its cut. Return the warning if it is due, else nothing."""
        pruner, last = self._pruner, self._last_epoch(epoch)
        passed, self._epoch, self._epoch_steps = max(1, epoch - self._epoch), epoch, 0
        if self._is_over or pruner.phase != "pruning" or pruner.structure.widths != self._widths:
            return ""
        verdicts, before = pruner.verdicts(), self._before
        self._before = now = {name: each.score.sort().values for name, each in verdicts.items()}
        if not before or epoch < FIRST_SHARE * last or any(each.goes.any() for each in verdicts.values()):
            return ""
        ahead = max(0, last - epoch) * max(1.0, CAUTION * last / epoch)
        for name, scores in now.items():
            expected = scores - ahead * (before[name] - scores).clamp_min(0) / passed
            near = NEAR * pruner.cut_level(name) if ahead else 0.0
            if (expected[scores > 0] <= near).any():  # other scores belong to units that the method does not judge
                return ""
        self._is_over, key = True, self.prefix
        outlook = f", and at the present rate none will be by epoch {last}" if ahead else ""
        return (
            f"no unit has been removed in {epoch} epochs{outlook}. Name a size, as in {key}target: "
            f"{{parameters: 0.25}}, raise {key}strength (now {pruner.strength:g}), or use the method budget"
        )

    def _last_epoch(self, epoch: int) -> int:
        """Return the last epoch of pruning. If nothing tells it, look as far ahead as the patience, or its default."""
        known = [] if self.until is None else [self.until]
        if self.steps and self._epoch_steps:
            known.append(round(self.steps * self._every / self._epoch_steps))
        return min(known, default=epoch + max(self._pruner.patience, defaults.PRUNING_PATIENCE))
