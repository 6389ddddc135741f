"""CartPole (Barto et al. 1983), for single states in Python's numbers and for many states in a tensor."""

import math
from typing import Any, Final

MAX_STEPS: Final = 500
MAX_POSITION: Final = 2.4
MAX_ANGLE: Final = math.radians(12)
TICK: Final = 0.02


def advance(state: Any, force: Any, functions: Any = math) -> tuple[Any, Any, Any, Any]:
    """Return the next position, speed, angle and spin. `functions` has the sine and the cosine."""
    position, speed, angle, spin = state
    sine, cosine = functions.sin(angle), functions.cos(angle)
    push = (force + 0.05 * spin**2 * sine) / 1.1
    turn = (9.8 * sine - cosine * push) / (0.5 * (4 / 3 - 0.1 * cosine**2 / 1.1))
    acceleration = push - 0.05 * turn * cosine / 1.1
    return position + TICK * speed, speed + TICK * acceleration, angle + TICK * spin, spin + TICK * turn


def has_failed(state: Any) -> Any:
    """Return whether the cart has left its track, or the pole has fallen."""
    return (abs(state[0]) > MAX_POSITION) | (abs(state[2]) > MAX_ANGLE)
