"""A warning that ScaLP's pruning ends before its widths have settled."""

from typing import Final, TypedDict

import torch
from torch import Tensor

from structlearn.pruning.pruner import StrengthPruner

LOOK_AHEAD: Final = 3
"""The forecast looks this many times as far ahead as the pruning has lasted. With 1, it missed layers whose units
shrink together for a long time, and then go at once. With 5, it took the drift of needed units for their end."""
MAX_RATIO: Final = 1.5
"""A layer has settled if it is at most this many times as wide as its forecast."""
MIN_UNITS: Final = 3
"""It has also settled if it would lose fewer units than this. Seeds differ by as much."""
LONGER: Final = 3
"""The factor on the length that the warning advises."""


class EarlierScores(TypedDict):
    """The scores at the end of an epoch, as plain values: for each set, as :func:`_relative_scores` returns them."""

    epoch: int
    scores: list[list[float]]


class WidthForecast:
    """Extrapolates the units' scores from the last third of the pruning, and warns if many more units would go.

    The widths alone do not tell: a layer may keep nearly all of its units for many epochs while their scores fall.
    Each score is taken to keep falling by the same factor in each epoch. A straight line would also take needed units
    to zero. Units are matched by their rank, since the method reorders them.

    Args:
        pruner: The method. It must have a threshold above 0.
        until: The last epoch of pruning.
        every: Epochs between two cuts. Pruning with a single cut shows no trend, and gets no warning.

    Attributes:
        earlier: The scores at the beginning of the last third, from then until the last cut.
        prefix: What precedes the names of options in the warning.
    """

    def __init__(self, pruner: StrengthPruner, until: int, every: int) -> None:
        self._pruner, self._until = pruner, until
        cuts = until // every
        self._first, self._last = 2 * cuts // 3 * every, cuts * every
        self.earlier: EarlierScores | None = None
        self.prefix = ""

    def observe(self, epoch: int) -> str:
        """Read the scores at the end of an epoch, before its cut. Return the warning if it is due, else nothing."""
        if epoch == self._first:
            scores = [each.tolist() for each in _relative_scores(self._pruner).values()]
            self.earlier = {"epoch": epoch, "scores": scores}
        if epoch != self._last or self.earlier is None:
            return ""
        earlier, self.earlier = self.earlier, None
        if earlier["epoch"] >= epoch:  # they are from a state with a later `until`
            return ""
        power = LOOK_AHEAD * epoch / (epoch - earlier["epoch"])
        layers = []
        for (name, now), before in zip(_relative_scores(self._pruner).items(), earlier["scores"], strict=True):
            width = min(len(now), len(before))
            change = now[:width] / torch.tensor(before[:width], device="cpu")
            expected = max(1, int((now[:width] * change.clamp_max(1) ** power >= 1).sum()))
            if width > MAX_RATIO * expected and width - expected >= MIN_UNITS:
                layers.append((width / expected, name, len(now)))
        if not layers:
            return ""
        _, name, width = max(layers)
        return (
            f"pruning ends after epoch {self._until}, before the widths have settled: many of the {width:,} units of "
            f"{name} are still shrinking, so this width depends on the initial one. Start a new training that is "
            f"{LONGER} times as long, with {self.prefix}until_epoch: {LONGER * self._until}"
        )


def _relative_scores(pruner: StrengthPruner) -> dict[str, Tensor]:
    """Return the scores of each set's remaining units, the largest first, in multiples of the score that is cut."""
    relative = {}
    for name, (scores, goes) in pruner.verdicts().items():
        # A score of 0 that stays belongs to a unit that the method does not judge.
        judged = ~goes & (scores > 0) & (name not in pruner.structure.protected)
        kept = scores[judged].float().sort(descending=True).values
        relative[name] = kept / pruner.cut_level(name)
    return relative
