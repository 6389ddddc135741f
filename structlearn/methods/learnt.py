"""Signs of training in a model's weights; they are found by :mod:`structlearn.learned`."""

from structlearn.is_pretrained import MARGIN, STEPS, has_learnt

__all__ = ["MARGIN", "STEPS", "has_learnt"]
