"""SHADE: reduces the information in each unit to whether its pattern is present."""

from structlearn.regularizers.shade.average_updates import EMA_DECAY as EMA_DECAY
from structlearn.regularizers.shade.shade import NAME as NAME
from structlearn.regularizers.shade.shade import Averages as Averages
from structlearn.regularizers.shade.shade import Shade as Shade
from structlearn.regularizers.shade.shade import Sites as Sites
