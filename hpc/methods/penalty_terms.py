"""The values of a run's penalties. A plain step needs only their gradients."""

from collections.abc import Iterator

from torch import Tensor

from structlearn.budget.target_pruner import TargetPruner
from structlearn.penalties.network_penalty import NetworkPenalty
from structlearn.pruning import Pruner
from structlearn.training.core import TrainingCore


def has_penalty(training: TrainingCore) -> bool:
    """Return whether any part of the training has a penalty."""
    return any(isinstance(hook, NetworkPenalty | Pruner | TargetPruner) for hook in (*training.acting, training.pruner))


def penalty_terms(training: TrainingCore) -> Iterator[Tensor]:
    """Yield the terms that the step hooks minimize beside the loss, at the present weights."""
    yield from (hook.value() for hook in training.acting if isinstance(hook, NetworkPenalty))
    if isinstance(training.pruner, Pruner):
        yield training.pruner.penalty()
    elif isinstance(training.pruner, TargetPruner) and training.pruner.is_approaching:
        yield training.pruner.method.penalty()
