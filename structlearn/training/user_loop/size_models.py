"""The exported model of each size, in a user's loop that prunes to one or more sizes."""

import warnings
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from torch import nn
from torch.optim import Optimizer

from structlearn.arguments.sizes import find_size
from structlearn.budget import StepPruner
from structlearn.pruning.cut_decision import Decision
from structlearn.structure import Plan
from structlearn.structure.surgery import collect_optimizer_state, deep_copy
from structlearn.torch_utils.batch_norm_statistics import recompute_batch_norm_statistics, tracking_batch_norms
from structlearn.torch_utils.restore_state import preserve_rng_state
from structlearn.torch_utils.train_eval_modes import eval_modules
from structlearn.training.core import TrainingCore
from structlearn.training.cuts.by_step import StepCuts
from structlearn.training.user_loop.averaged_evaluation import AveragedEvaluation

STATISTICS_BATCHES: Final = 32
"""The batches on which BatchNorm statistics are recomputed after a cut that no training follows."""


class _Kept(NamedTuple):
    plan: Plan
    model: nn.Module


class SizeModels:
    """Keeps the model of each size but the last on the CPU once it is fine-tuned, and then begins the next level."""

    def __init__(self, core: TrainingCore) -> None:
        self._core = core
        self._kept: list[_Kept] = []
        self._cuts.levels = 1

    @property
    def _cuts(self) -> StepCuts:
        assert isinstance(self._core.cuts, StepCuts)
        return self._core.cuts

    @property
    def pruner(self) -> StepPruner:
        """The training's pruner. A loaded state may replace it."""
        return self._cuts.pruner

    def check_first_step(self, optimizer: Optimizer) -> None:
        """After the first step, raise ValueError if the cuts cannot be made or planned.

        Until then, `set_steps` may give the length, and a state may be loaded whose training has begun otherwise.
        """
        collect_optimizer_state(optimizer, dict(self._core.model.named_parameters()))  # there is none before a step
        schedule = self.pruner.schedule
        needs_length = self._cuts.target.until_step is None or schedule.stages > 1
        if needs_length and self._core.setting.steps is None and self._cuts.is_above_size:
            raise ValueError(
                "pruning to a size spreads its cuts over the training, so it needs the number of optimizer steps; give "
                "prepare(..., steps=epochs * len(loader))"
            )
        self.pruner.limit.check_other_uses()

    @property
    def next_step(self) -> int | None:
        """The last step of the size that has been reached, unless it is the last size."""
        level = self._cuts.next_level
        if level is None or self._cuts.is_above_size:
            return None
        return level * self.pruner.schedule.stage_steps

    def keep_if_due(self, step: int) -> None:
        """Keep the ranks' model if the step that was just taken was the last one of its size. Collective."""
        if self.next_step is None or step < self.next_step:
            return
        with nullcontext() if self._core.replicas.replicated else self._core.evaluation_weights():
            self._kept.append(self._current())
        self._core.begin_level(step)

    def _current(self) -> _Kept:
        with preserve_rng_state(self._core.model):
            return _Kept(self._core.plan, self._core.export_copy().cpu())

    def get(self, size: float | str) -> nn.Module | None:
        """Return a copy of a finished size's model; None for the size that the training is at.

        Raises:
            ValueError: it is not one of the sizes, or its turn has not come.
        """
        sizes = self.pruner.limit.sizes
        index = find_size(sizes, size)
        if index > len(self._kept):
            raise ValueError(
                f"pruning to the size {size} begins after step {index * self.pruner.schedule.stage_steps}, and the "
                f"model has taken {self.pruner.steps}; train longer, or give all steps: prepare(..., steps=N)"
            )
        return deep_copy(self._kept[index].model, self._kept[index].model) if index < len(self._kept) else None

    def cut_copy_to_budget(self, model: nn.Module, size: float | str | None) -> None:
        """Prune a copy of the model that is still above its budget to that size, in one cut and with a warning.

        Args:
            model: The copy.
            size: The size whose turn it is. With None, the size before it counts until the first cut towards it.
        """
        pruner = self.pruner
        if size is None:
            is_above = pruner.phase == "pruning"
        else:
            is_above = find_size(pruner.limit.sizes, size) >= pruner.progress.reached
        if not is_above or not (plan := pruner.final_plan()):
            return
        structure = pruner.structure.of(model)
        if pruner.needs_inputs:
            Decision(plan, pruner.shifts(structure, plan, partial(self._core.inputs.replay, model))).shift(structure)
        structure.apply(plan)
        last = pruner.progress.reached * pruner.schedule.stage_steps + pruner.schedule.until_step
        message = (
            f"the model reaches its budget at step {last}, and has taken {pruner.steps}, so the exported copy is cut "
            f"at once and is not fine-tuned; train longer, or give the number of steps: prepare(..., steps=N)"
        )
        if not self._recompute_statistics(model):
            message += ". Its BatchNorm statistics are from before the cut; prepare(..., batches=loader) renews them"
        warnings.warn(message, stacklevel=5)

    def _recompute_statistics(self, model: nn.Module) -> bool:
        """Fit the BatchNorm statistics of a pruned copy to its remaining inputs. Return False if data is lacking."""
        frozen, batches = eval_modules(self._core.model), self._core.setting.batches
        if tracking_batch_norms(model).keys() <= set(frozen):
            return True
        evaluation = next((hook for hook in self._core.acting if isinstance(hook, AveragedEvaluation)), None)
        if evaluation is not None and self.pruner.steps and evaluation.inputs.has_calls:
            evaluation.finalize(model)  # it keeps the latest training inputs
        elif batches is not None:
            first_inputs = (inputs for inputs, _ in islice(batches, STATISTICS_BATCHES))
            recompute_batch_norm_statistics(model, first_inputs, frozen=frozen)
        else:
            return False
        return True

    def state_dict(self) -> list[dict[str, Any]]:
        """Return the units and the weights of each model."""
        return [{"plan": kept.plan.as_dict(), "model": kept.model.state_dict()} for kept in self._kept]

    def load_state_dict(self, state: Sequence[Mapping[str, Any]]) -> None:
        """Rebuild the models. The training's own passes through each size, where an export gives the layers to load.

        Raises:
            ValueError: the training has removed units that the state has.
        """
        known = {kept.plan.digest: kept for kept in self._kept}
        loaded = []
        for saved in state:
            kept = known.pop(Plan.from_dict(saved["plan"]).digest, None)
            if kept is None:
                self._core.cut_to({"plan": saved["plan"], "head": self._core.head})
                kept = self._current()
            kept.model.load_state_dict(saved["model"])
            loaded.append(kept)
        self._kept = loaded
        self._cuts.levels = len(loaded) + 1
