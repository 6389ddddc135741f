"""How our form of scaled layers differs from the published one in a model with many outputs.

The published form suits ten classes. With 1,000 it fails in four ways:

- **Slow layers.** SGD moves a scaled layer with n inputs 1 / n as fast as a plain one. Each of 1,000 logits has a
  hundredth of the samples, so the output layer hardly learns. Layers get He's size of w~, and so a plain layer's speed.
- **Large initial logits.** At that speed, random logits of variance 1 cost a ResNet four points. They start smaller.
- **A steep sequence.** The first ten inputs of a layer get three quarters of its learning rate, and ten features cannot
  tell 1,000 classes apart. The sequence starts later, where it is flatter. It still falls, and its squares converge.
- **A strong penalty.** A `target` raises the penalty until its gradient is as long as the loss's. With few samples of a
  class in a batch, that is mostly noise, so the penalty erases what was learned. It gets a lower limit. A fixed
  strength is lowered too: at its default, it cost an MLP of 512 units six points, and removed no unit.

All four change gradually from `FEW_OUTPUTS` to `MANY_OUTPUTS`. Rejected: a flatter sequence in the output layer alone,
which left a ResNet 19 points behind `budget`; and Taylor importance for the cuts, which gained nothing.
"""

from math import log, sqrt
from typing import Final

from structlearn.arguments.method_defaults import FEW_OUTPUTS, MANY_OUTPUTS, PRUNING_THRESHOLD

WARN_FROM_OUTPUTS: Final = 50
"""With fewer outputs, the published form gets no warning."""
FULL_SHIFT: Final = 50
"""The number of terms that the sequence skips with `MANY_OUTPUTS`."""
FULL_LOGIT_SCALE: Final = 0.1
"""The factor on the output layer's initial weights with `MANY_OUTPUTS`."""
MIN_INITIAL_WEIGHT: Final = 3 * PRUNING_THRESHOLD
"""That factor takes no input's weights below this size, or a wide layer would lose units before they have learned."""
FULL_STRENGTH_SCALE: Final = 0.1
"""The factor on a fixed strength with `MANY_OUTPUTS`."""
FULL_RATE_SCALE: Final = 0.1
"""The factor on the default rate of Adam and its like with `MANY_OUTPUTS`. Without it, an MLP lost ten points."""
FULL_PRESSURE: Final = 0.03
"""The highest ratio of the penalty's gradient to the loss's with `MANY_OUTPUTS`."""


def _progress(outputs: int) -> float:
    """Return 0 up to `FEW_OUTPUTS`, and 1 from `MANY_OUTPUTS` on. Between them it grows with the logarithm."""
    return min(1.0, log(max(outputs, FEW_OUTPUTS) / FEW_OUTPUTS) / log(MANY_OUTPUTS / FEW_OUTPUTS))


def adapted_init_std(init_std: float, outputs: int, *, fan_in: int, s2: float) -> float:
    """Return the standard deviation of w~: `init_std` for few outputs, and at most He's for many."""
    ratio_to_he = min(1.0, sqrt(s2 / fan_in) / init_std)
    return float(init_std * ratio_to_he ** _progress(outputs))


def initial_logit_scale(outputs: int, smallest: float) -> float:
    """Return the factor on the output layer's initial weights. `smallest` is the size of its last input's weights."""
    return float(max(FULL_LOGIT_SCALE ** _progress(outputs), min(1.0, MIN_INITIAL_WEIGHT / smallest)))


def sequence_shift(outputs: int) -> int:
    """Return the number of terms that the sequence of factors skips. It grows in proportion to the outputs."""
    return max(0, FULL_SHIFT * (min(outputs, MANY_OUTPUTS) - FEW_OUTPUTS) // (MANY_OUTPUTS - FEW_OUTPUTS))


def strength_scale(outputs: int) -> float:
    """Return the factor on a strength that no `target` steers."""
    return float(FULL_STRENGTH_SCALE ** _progress(outputs))


def rate_scale(outputs: int) -> float:
    """Return the factor on the default rate of an optimizer whose steps are about as long as its rate."""
    return float(FULL_RATE_SCALE ** _progress(outputs))


def max_pressure(outputs: int) -> float:
    """Return the highest ratio between the norms of the penalty's gradient and the loss's."""
    return float(FULL_PRESSURE ** _progress(outputs))
