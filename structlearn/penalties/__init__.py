"""Penalties on weights, with a factor for each layer: for plain training and for pruning.

They are from Wolinski 2020, sections 3.4.1, 3.5.3 and 4.5. One line makes a penalty for any training loop
(:func:`penalise`)::

    penalty = penalise(model, "group_lasso", strength=1 / len(training_set))
    ...
    loss.backward()
    penalty.before_step()
    optimizer.step()

:class:`Penalty` is the interface below it: the value, the gradient in closed form and the proximal step for given
tensors.
"""

from structlearn.penalties.network_penalty import NetworkPenalty as NetworkPenalty
from structlearn.penalties.network_penalty import penalise as penalise
from structlearn.penalties.penalty import L1 as L1
from structlearn.penalties.penalty import L2 as L2
from structlearn.penalties.penalty import GroupLasso as GroupLasso
from structlearn.penalties.penalty import Penalty as Penalty
from structlearn.penalties.penalty import SparseGroupLasso as SparseGroupLasso
from structlearn.penalties.weight_groups import Entries as Entries
from structlearn.penalties.weight_groups import Groups as Groups
