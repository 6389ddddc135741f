"""Structured pruning during training: penalties that drive units to zero, and criteria that select units to remove.

Each method is a :class:`Pruner`, whose docstring shows the training loop.

| method | parameters pushed to zero | units are selected by |
|---|---|---|
| :class:`ScaLP` | w~ of scaled layers, most of all in units late in the sequence | outgoing weights, averaged |
| :class:`Norm` | weights, or groups of them | incoming weights (reversed group Lasso: outgoing ones) |
| :class:`BnLasso` | scales of BatchNorm layers | these scales |
"""

from structlearn.pruning.bn_lasso import BnLasso as BnLasso
from structlearn.pruning.norm_pruner import Norm as Norm
from structlearn.pruning.phase_schedule import Phase as Phase
from structlearn.pruning.pruner import Judgement as Judgement
from structlearn.pruning.pruner import Pruner as Pruner
from structlearn.pruning.pruner import Verdict as Verdict
from structlearn.pruning.scalp import ScaLP as ScaLP
