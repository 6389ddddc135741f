"""Weight initialization for any model, and a report on signal propagation through it.

- :func:`initialise` initializes a model with one of the schemes in `STARTS`.
- :func:`edge_of_chaos` finds the standard deviations of weights and biases at which gradients neither grow nor vanish.
- :func:`scale_residuals` keeps the activations of a residual network bounded at any depth.
- :func:`report` measures activations and gradients layer by layer, and warns of a poor initialization.
"""

from structlearn.initialisation.edge_of_chaos_solver import Edge, NoEdgeError, edge_of_chaos
from structlearn.initialisation.meanfield import MeanField
from structlearn.initialisation.residual_scaling import SCALES, fold_residuals, scale_residuals
from structlearn.initialisation.schemes import STARTS, initialise
from structlearn.initialisation.signal_report import Report, report

__all__ = [
    "SCALES", "STARTS", "Edge", "MeanField", "NoEdgeError", "Report", "edge_of_chaos", "fold_residuals", "initialise",
    "report", "scale_residuals",
]  # fmt: skip
