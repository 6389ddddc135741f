"""The exported model of each size, in a training that prunes to several sizes one after another."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from structlearn.arguments.sizes import find_size
from structlearn.structure import Plan
from structlearn.structure.cut_copies import deep_copy
from structlearn.structure.plan import plan_between
from structlearn.torch_utils.restore_state import preserve_rng_state

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from torch import nn

    from structlearn.budget import StepPruner


class _Kept(NamedTuple):
    plan: Plan
    model: nn.Module


class SizeModels:
    """Keeps the model of each size but the last on the CPU, once it is fine-tuned.

    Args:
        pruner: The training's pruner.
        export: Returns the current model as a copy made of standard layers.
    """

    def __init__(self, pruner: StepPruner, export: Callable[[], nn.Module]) -> None:
        self._pruner, self._export = pruner, export
        self._kept: list[_Kept] = []

    @property
    def next_step(self) -> int | None:
        """The last step of the size that has been reached, unless its model is kept already or it is the last size."""
        reached, schedule = self._pruner.progress.reached, self._pruner.schedule
        return reached * schedule.stage_steps if len(self._kept) < reached < schedule.stages else None

    def keep_if_due(self) -> None:
        """Keep the current model if the step that was just taken was the last one of its size."""
        if self.next_step is not None and self._pruner.steps >= self.next_step:
            self._kept.append(self._current())

    def _current(self) -> _Kept:
        structure = self._pruner.structure
        with preserve_rng_state(structure.model):
            return _Kept(structure.plan, self._export().cpu())

    def get(self, size: float | str) -> nn.Module | None:
        """Return a copy of a finished size's model; None for the size that the training is at.

        Raises:
            ValueError: it is not one of the sizes, or its turn has not come.
        """
        sizes = self._pruner.limit.sizes
        index = find_size(sizes, size)
        if index > len(self._kept):
            raise ValueError(
                f"pruning to the size {size} begins after step {index * self._pruner.schedule.stage_steps}, and the "
                f"model has taken {self._pruner.steps}; train longer, or give all steps: prepare(..., steps=N)"
            )
        return deep_copy(self._kept[index].model, self._kept[index].model) if index < len(self._kept) else None

    def state_dict(self) -> list[dict[str, Any]]:
        """Return the units and the weights of each model."""
        return [{"plan": each.plan.as_dict(), "model": each.model.state_dict()} for each in self._kept]

    def load_state_dict(self, state: Sequence[Mapping[str, Any]], cut: Callable[[Plan], object]) -> None:
        """Rebuild the models, before the training's own model is pruned to its saved shape.

        Args:
            state: The result of :meth:`state_dict`.
            cut: Prunes the training's model. It passes through each size, where an export gives the layers to load.

        Raises:
            ValueError: the training has removed units that the state has.
        """
        known, kept = {each.plan.digest: each for each in self._kept}, []
        for saved in state:
            plan = Plan.from_dict(saved["plan"])
            if (found := known.pop(plan.digest, None)) is None:
                if between := plan_between(self._pruner.structure.plan, plan):
                    cut(between)
                found = self._current()
            found.model.load_state_dict(saved["model"])
            kept.append(found)
        self._kept = kept
