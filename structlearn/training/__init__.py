"""`prepare` and `Training`: one interface that adds any methods to any training loop."""

from structlearn.training import one_line as one_line
from structlearn.training.compatibility import IncompatibleMethodError as IncompatibleMethodError
from structlearn.training.plain import plain as plain
from structlearn.training.prepare_model import prepare as prepare
from structlearn.training.training import Epoch as Epoch
from structlearn.training.training import Training as Training
