"""The schedule of cuts that goes with a pruner."""

from collections.abc import Callable

from torch.optim import Optimizer

from structlearn.budget import StepPruner
from structlearn.methods.unit_pruning import UnitPruning, UnitRemoval
from structlearn.pruning.phased_adapter import PhasedAdapter
from structlearn.pruning.pruner import BasePruner, Pruner
from structlearn.pruning.pruner_adapter import PrunerAdapter
from structlearn.torch_utils.example_inputs import Example
from structlearn.training.cuts.base import Cuts
from structlearn.training.cuts.by_custom_plan import CustomCuts, PhasedCustomCuts
from structlearn.training.cuts.by_epoch import EpochCuts
from structlearn.training.cuts.by_step import StepCuts


def cuts_for_pruner(
    pruner: BasePruner | None,
    method: UnitRemoval,
    samples: Callable[[], Example],
    optimizer: Optimizer,
    steps: int | None,
) -> Cuts:
    """Return the schedule of a method's pruner. :class:`EpochCuts` describes the arguments."""
    if isinstance(pruner, StepPruner) and method.size_target is not None:
        return StepCuts(pruner, method.size_target)
    if isinstance(pruner, Pruner) and isinstance(method, UnitPruning):
        return EpochCuts(pruner, method, samples, optimizer, steps)
    if isinstance(pruner, PhasedAdapter):
        return PhasedCustomCuts(pruner, samples)
    if isinstance(pruner, PrunerAdapter):
        return CustomCuts(pruner, samples)
    return Cuts()
