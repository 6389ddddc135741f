"""Local SGD and gossip in a user's training loop, with the exchange strategies that a run uses.

``distributed_training.py`` is what ``structlearn.prepare`` returns for these methods, and ``one_line_training.py`` is
behind ``structlearn.optimizer``. ``rank_group.py`` keeps ranks together whose loops take different numbers of steps.
"""

from structlearn.hpc.own_loop.distributed_training import DistributedTraining as DistributedTraining
