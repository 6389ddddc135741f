"""The edge of chaos: standard deviations of weights and biases that preserve the gradient norm across layers."""

from typing import Final, NamedTuple

import numpy as np

from structlearn.arguments.checks import check_positive
from structlearn.initialisation.meanfield import VARIANCE_RANGE, Activation, MeanField

DEFAULT_BIAS_STDS: Final = (0.2, 0.5, 1.0)
"""The default bias standard deviation is the smallest of these with a stable edge, except for ReLU-like functions."""
_SUGGESTED_BIAS_STDS: Final = tuple(step / 20 for step in range(61))
"""Bias standard deviations that an error message may suggest."""
_NUM_GRID_VARIANCES: Final = 141
"""Grid points for the root search over variances, twenty per decade."""


class Edge(NamedTuple):
    """A point on the edge of chaos, for weights N(0, weight^2 / fan_in) and biases N(0, bias^2)."""

    weight: float
    bias: float
    q: float
    """Fixed point of the pre-activation variance. For ReLU-like functions every variance is one, and this is 1."""
    slope: float
    """V'(q): the factor by which each layer scales a small deviation from q. Above 1 the edge is unstable."""


class NoEdgeError(ValueError):
    """An activation has no stable edge of chaos at the given bias standard deviation.

    Attributes:
        unstable: The unstable edge; None if there is no edge at all.
        nearest: The nearest bias standard deviation with a stable edge, in steps of 0.05; None if none up to 3.
    """

    def __init__(self, message: str, unstable: Edge | None = None, nearest: float | None = None) -> None:
        super().__init__(message)
        self.unstable, self.nearest = unstable, nearest


def edge_of_chaos(activation: Activation, bias: float | None = None) -> Edge:
    """Find the stable edge of chaos of any activation function (Hayou 2019).

    On the edge the variance q is a fixed point, V(q) = q, and chi is 1; see :class:`MeanField`. If there are several
    such points, the one with the smallest variance is returned.

    For weights N(0, sw² / fan_in), biases N(0, sb²) and Z ~ N(0, 1), V(q) = sb² + sw² E f(√q Z)², and
    chi = sw² E f'(√q Z)². The edge is stable if V'(q) < 1. The theory ignores pooling, padding and dropout;
    :func:`report` measures them. Softplus has no edge. The defaults are:

    | activation | sb | sw | q |
    |---|---|---|---|
    | relu, maxmin | 0 | 1.414 | any; 1 is used |
    | tanh | 0.2 | 1.304 | 0.51 |
    | elu | 0.2 | 1.229 | 1.11 |
    | selu | 0.2 | 0.937 | 0.72 |
    | gelu | 0.5 | 1.400 | 6.4 |
    | silu | 1 | 1.403 | 39 |
    | sigmoid | 0.2 | 10.15 | 46 |

    Hayou, Doucet and Rousseau 2018 recommend Swish (SiLU) on the edge in place of ReLU. Its edge is unstable for small
    biases, which is why its default is so large.

    Args:
        activation: An elementwise function of tensors, or an elementwise module.
        bias: Standard deviation of the biases. By default 0 for ReLU-like functions, and otherwise the smallest of
            0.2, 0.5 and 1 whose edge is stable.

    Raises:
        NoEdgeError: there is no edge, or it is not stable.
        ValueError: the bias is negative, or the activation is discontinuous, not finite, or constant.
    """
    curve = _CriticalCurve(MeanField(activation))
    usual = (0.0,) if curve.is_scale_invariant else DEFAULT_BIAS_STDS
    wanted = usual if bias is None else (check_positive("bias", bias, zero=True),)
    if (edge := curve.first_stable(wanted)) is not None:
        return edge
    last = wanted[-1]
    found, other = curve.at(last), curve.first_stable(sorted(_SUGGESTED_BIAS_STDS, key=lambda each: abs(each - last)))
    name = getattr(activation, "__name__", None) or repr(activation)
    where = f"with biases of deviation {', '.join(f'{each:g}' for each in wanted)}"
    if found is None:
        problem = (
            f"{name} has no edge of chaos {where}: weights at which gradients keep their size keep no variance from "
            f"{VARIANCE_RANGE[0]:g} to {VARIANCE_RANGE[1]:g}"
        )
    else:
        problem = (
            f"{name} has no stable edge of chaos {where}: at weights of {found.weight:.4f} / sqrt(fan_in), the "
            f"variance moves away from {found.q:.3g} by a factor of {found.slope:.3f} a layer"
        )
    if other is None:
        largest = _SUGGESTED_BIAS_STDS[-1]
        advice = f"no deviation up to {largest:g} has a stable one: take another activation, or the lsuv initialisation"
        raise NoEdgeError(f"{problem}; {advice}", found)
    raise NoEdgeError(f"{problem}; the nearest stable one is at bias={other.bias:g}", found, other.bias)


class _CriticalCurve:
    """All points with chi = 1 and V(q) = q. Each variance q has one weight, and one variance of biases."""

    def __init__(self, field: MeanField) -> None:
        self._field = field
        self._variances = np.geomspace(*VARIANCE_RANGE, _NUM_GRID_VARIANCES)
        self._needed = np.array([self._bias_variance(q) for q in self._variances])
        self.is_scale_invariant = bool((abs(self._needed) < 1e-6 * self._variances).all())
        """Whether every variance is a fixed point without biases, as for ReLU-like functions."""

    def first_stable(self, biases: tuple[float, ...] | list[float]) -> Edge | None:
        """Return the edge at the first of these bias standard deviations that has a stable one."""
        edges = (edge for bias in biases if (edge := self.at(bias)) is not None)
        return next((edge for edge in edges if self.is_scale_invariant or edge.slope < 1 - 1e-6), None)

    def at(self, bias: float) -> Edge | None:
        """Return the edge with the smallest variance at a bias standard deviation, stable or not."""
        if self.is_scale_invariant:
            return None if bias else Edge(self._weight_std(1.0), 0.0, 1.0, 1.0)
        excess = self._needed - bias**2
        clear = abs(excess) > 1e-9 * self._variances  # smaller values are rounding noise, not sign changes
        variances, above = self._variances[clear], excess[clear] > 0
        crossings = np.flatnonzero(above[1:] != above[:-1])
        if not len(crossings):
            return None
        index = crossings[0]
        low, high = map(float, variances[index : index + 2])
        while high - low > 1e-12 * high:
            q = (low + high) / 2
            low, high = (q, high) if (self._bias_variance(q) > bias**2) == above[index] else (low, q)
        weight = self._weight_std(high)
        return Edge(weight, bias, high, self._field.slope(high, weight))

    def _weight_std(self, q: float) -> float:
        return float(max(self._field.chi(q, 1.0), 1e-100) ** -0.5)  # an activation may be flat around 0

    def _bias_variance(self, q: float) -> float:
        return q - self._field.variance(q, self._weight_std(q), 0.0)
