"""MaxMin in place of ReLU, in any model (Blot 2018, chapter 3)."""

from structlearn.maxmin.relu_conversion import Conversion, convert
from structlearn.models.activations import MaxMin

__all__ = ["Conversion", "MaxMin", "convert"]
