"""Regularizers that act inside a model during training.

Each is a :class:`Regularizer`, attached to a model in one line; its documentation shows the training loop.

| method | what it does |
|---|---|
| :class:`Shade` | reduces the information in each unit to whether its pattern is present |
| :class:`Reve` | compresses the features that the output layer uses, given the class |
| :class:`Dropout`, :class:`DropConnect` | set units, or weights, to zero at random |
| :class:`TargetedDropout` | sets the smallest weights of each unit to zero at random |
| :class:`InputNoise`, :class:`WeightNoise`, :class:`LabelNoise` | add noise to inputs, weights or labels |
| :class:`NormNoise` | shifts and scales the outputs of BatchNorms at random |
| :class:`LabelSmoothing` | leaves some probability to every class |
| :class:`Distillation`, :class:`SelfDistillation` | learn from a frozen teacher, or from the uncut model |
| :class:`Variational` | learns a distribution over weights: variational inference |
"""

from structlearn.regularizers.distillation import Distillation as Distillation
from structlearn.regularizers.distillation import distillation_obstacle as distillation_obstacle
from structlearn.regularizers.dropout import DropConnect as DropConnect
from structlearn.regularizers.dropout import Dropout as Dropout
from structlearn.regularizers.dropout import TargetedDropout as TargetedDropout
from structlearn.regularizers.label_smoothing import BinaryLabelSmoothing as BinaryLabelSmoothing
from structlearn.regularizers.label_smoothing import LabelSmoothing as LabelSmoothing
from structlearn.regularizers.noise import BinaryLabelNoise as BinaryLabelNoise
from structlearn.regularizers.noise import InputNoise as InputNoise
from structlearn.regularizers.noise import LabelNoise as LabelNoise
from structlearn.regularizers.noise import NormNoise as NormNoise
from structlearn.regularizers.noise import WeightNoise as WeightNoise
from structlearn.regularizers.noise import has_numbers as has_numbers
from structlearn.regularizers.regularizer import Regularizer as Regularizer
from structlearn.regularizers.regularizer import Regularizers as Regularizers
from structlearn.regularizers.reve import Reve as Reve
from structlearn.regularizers.self_distillation import SelfDistillation as SelfDistillation
from structlearn.regularizers.shade.shade import Shade as Shade
from structlearn.regularizers.variational import Variational as Variational
