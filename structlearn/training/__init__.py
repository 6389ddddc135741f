"""`prepare` and `Training`: one interface that adds any methods to any training loop."""

from structlearn.training import one_line
from structlearn.training.compatibility import IncompatibleMethodError
from structlearn.training.plain import plain
from structlearn.training.prepare_model import prepare
from structlearn.training.training import Epoch, Training

__all__ = ["Epoch", "IncompatibleMethodError", "Training", "one_line", "plain", "prepare"]
