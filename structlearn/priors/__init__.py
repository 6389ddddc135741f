"""Penalties as priors: the prior that a penalty stands for, and the strength that follows (Wolinski 2020, chapter 4).

A penalty r on the parameters of a posterior may be the KL divergence from a prior, up to a constant: theorem 1 decides
whether it is. :func:`prior_of` returns an :class:`Answer`: yes or no, the reason, the :class:`Prior`, and a
:class:`Check` of it.

| posterior | description |
|---|---|
| :class:`Dirac` | the usual deterministic weights; the prior is exp(-r) |
| :class:`Gaussian` | with a fixed or a learned variance |
| :class:`ByCharacteristicFunction` | any other posterior of one weight |

| penalty | result |
|---|---|
| :class:`Polynomial`, or a function that is one | exact |
| any other function, Dirac posterior | exact, integrals by quadrature |
| any other function, other posteriors | outside the conditions; a regularised candidate, and how close it comes |

:func:`glorot_strength` finds the factor on a penalty with which its prior is like Glorot's initialisation.
"""

from structlearn.priors.density import Prior as Prior
from structlearn.priors.glorot import glorot_strength as glorot_strength
from structlearn.priors.kl_check import Check as Check
from structlearn.priors.polynomials import Polynomial as Polynomial
from structlearn.priors.posteriors import ByCharacteristicFunction as ByCharacteristicFunction
from structlearn.priors.posteriors import Dirac as Dirac
from structlearn.priors.posteriors import Gaussian as Gaussian
from structlearn.priors.prior_result import Answer as Answer
from structlearn.priors.theorem import prior_of as prior_of
