"""How `strength: auto` measures and sets each kind of regularizer.

A knob turns a *pressure* into a strength. The pressure is the derivative of the regularizer's term with respect to the
logarithm of the scale of what it shrinks: for a sum of squares, twice the term. It has the unit of the loss, whatever
the size of the model.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch

from structlearn.regularizers import Dropout, Regularizer, Shade

MAX_DROPOUT_RATE: Final = 0.7
SAMPLES_PER_INPUT: Final = 10
"""SHADE gets its full pressure from this many training samples for each input of a unit in its first layer."""
ASSUMED_SAMPLES: Final = 500
"""For that limit, a training set of unknown size counts as this small."""


class Knob(ABC):
    """One regularizer whose strength is automatic."""

    name: str
    """Its key in ``run.strengths``, and its column in a record."""
    needs_batch = False
    """Whether :meth:`measure` needs a training step. Then the strength starts at 0."""
    shrinks_weights = False
    """Whether it does. That can cost accuracy while the validation loss still falls, so it waits for a rise."""
    is_noisy = False
    """Whether it adds noise. That hides a weak signal, so it follows the gap only as far as the validation loss has
    fallen: a model that has learned nothing general yet gets none."""

    @abstractmethod
    def measure(self) -> float:
        """Return the pressure that the strength 1 would have now; nan if this rank does not know."""

    def strength(self, pressure: float, unit: float) -> float:
        """Return the strength that has a pressure, given the result of :meth:`measure`."""
        return pressure / unit

    def safe_fraction(self, samples: int | None) -> float:
        """Return the fraction of its pressure that it gets with this many training targets."""
        return 1.0

    @abstractmethod
    def set(self, strength: float) -> None:
        """Use this strength from the next step on."""

    def state_dict(self) -> dict[str, Any]:
        """Return what :meth:`measure` needs besides the model."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""


class _ShadeKnob(Knob):
    """SHADE's term is a sum of squares of activations. It is measured on the last training batch."""

    name, needs_batch = "shade_strength", True

    def __init__(self, shade: Shade) -> None:
        self._shade = shade

    def measure(self) -> float:
        return 2 * float(self._shade.last_term)

    def safe_fraction(self, samples: int | None) -> float:
        """A unit with as many inputs as there are samples can lower the term by memorizing them.

        On 1,000 bags of 1,000 words that cost 2 points while the score was still rising, so no veto could see it.
        """
        if not self._shade.first_fan_in:
            return 1.0
        return min(1.0, (samples or ASSUMED_SAMPLES) / (SAMPLES_PER_INPUT * self._shade.first_fan_in)) ** 2

    def set(self, strength: float) -> None:
        self._shade.multiplier = strength

    def state_dict(self) -> dict[str, Any]:
        return {"term": torch.as_tensor(self._shade.last_term, device="cpu")}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._shade.last_term = state["term"]


class _DropoutKnob(Knob):
    """Dropout has no term. Its pressure is taken to be the variance of its noise, rate / (1 - rate)."""

    name, is_noisy = "dropout_rate", True

    def __init__(self, dropout: Dropout) -> None:
        self._dropout = dropout

    def measure(self) -> float:
        return 1.0

    def strength(self, pressure: float, unit: float) -> float:
        return min(pressure / (unit + pressure), MAX_DROPOUT_RATE)

    def set(self, strength: float) -> None:
        self._dropout.set_rate(strength)


def find_knobs(regularizers: Sequence[Regularizer]) -> list[Knob]:
    """Return a knob for each regularizer whose strength is `auto`."""
    knobs: list[Knob] = []
    for each in (each for each in regularizers if each.is_automatic):
        if isinstance(each, Shade):
            knobs.append(_ShadeKnob(each))
        else:
            assert isinstance(each, Dropout)
            knobs.append(_DropoutKnob(each))
    return sorted(knobs, key=lambda each: each.name)
