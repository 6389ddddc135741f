"""Factors on the penalty of each layer, by the number of its weights (Wolinski 2020, table 4.1).

P is the number of a unit's incoming weights, and d the number of weights in a group. For a group of incoming weights d
is P. For a reversed group d is n, the number of units that the input goes to, times the kernel's entries.

| penalty | "bayesian" | "usual" |
|---|---|---|
| L2 | P / 2 | 1 |
| L1 | sqrt(2 P) | 1 |
| norm of a group | sqrt(P (d + 1)) | sqrt(d) |

If each weight is a single number, a penalty r is, up to a constant, the KL divergence from the prior exp(-r) (Wolinski
2020, section 4.4.3). With the factor "bayesian" this prior matches the initialization of Glorot and Bengio 2010: each
weight has the second moment 1 / P, so that the incoming weights of a unit have together 1 (Wolinski 2020, section
4.5.1, condition (#')). For a group of d weights the prior is exp(-f ||w||), whose second moment is d (d + 1) / f^2;
this must be d / P. The publication gives it for d = P and, with linear layers, for d = n; d = 1 is the L1 penalty.

So 1 / P is the wanted second moment of a weight. P is 1 if the inputs of a unit are not added up, or are scaled before:
for an embedding (one symbol at a time), for a BatchNorm's scale (one input), and for a scaled layer
(:mod:`structlearn.scala`), whose weights are drawn from N(0, 1). With another `init_std`, P is 1 / init_std^2.
"""

from math import sqrt
from typing import Final, Literal

from torch import Tensor

Rule = Literal["bayesian", "usual"]
FACTOR_RULES: Final = ("bayesian", "usual")


def l2_factor(rule: Rule, inputs: float) -> float:
    """Return the factor of an L2 penalty; `inputs` is P."""
    return inputs / 2 if rule == "bayesian" else 1.0


def l1_factor(rule: Rule, inputs: float) -> float:
    """Return the factor of an L1 penalty; `inputs` is P."""
    return sqrt(2 * inputs) if rule == "bayesian" else 1.0


def group_norm_factors(rule: Rule, inputs: Tensor, sizes: Tensor) -> Tensor:
    """Return the factors of the norms of groups, [groups]; `inputs` is P and `sizes` is d of each group."""
    return (inputs * (sizes + 1)).sqrt() if rule == "bayesian" else sizes.sqrt()
