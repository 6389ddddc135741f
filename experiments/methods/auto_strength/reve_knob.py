"""The package's rule, applied to REVE. It loses on the held-out tasks, so the package does not offer it."""

from typing import Final

from structlearn.regularizers import Reve
from structlearn.training.strength_knobs import Knob

MAX_PRESSURE: Final = 0.45
"""REVE's pressure does not ease as features shrink. Above about 1 the loss cannot resist it, and they all become 0."""


class ReveKnob(Knob):
    """REVE's term is an entropy: it grows by the number of features times the logarithm of their scale."""

    name, is_noisy = "reve_strength", True

    def __init__(self, reve: Reve) -> None:
        self._reve = reve

    def measure(self) -> float:
        """Return the number of features."""
        return float(self._reve.output.weight().shape[-1])

    def strength(self, pressure: float, unit: float) -> float:
        """Return the strength, within its limit."""
        return min(pressure, MAX_PRESSURE) / unit

    def set(self, strength: float) -> None:
        """Use this strength from the next step on."""
        self._reve.strength = strength
