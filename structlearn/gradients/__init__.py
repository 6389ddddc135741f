"""Gradient diagnostics during training: the gradient noise, and the smoothness of the loss along the gradient.

Both run extra passes of a batch, and leave the training bit-identical.
"""

from structlearn.gradients.noise_scale import sample_variance
from structlearn.gradients.smoothness import Smoothness, smoothness
from structlearn.gradients.trainable_parameters import Trained

__all__ = ["Smoothness", "Trained", "sample_variance", "smoothness"]
