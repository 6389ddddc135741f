"""The part of a training that keeps up with what a user's loop does to the model and the optimizer between steps."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

from structlearn.alrao import Alrao, PerUnit
from structlearn.budget import BudgetPruner
from structlearn.interfaces.process_group import Collectives
from structlearn.pruning.cut_decision import Decision
from structlearn.schedule_free import AutoRate, ScheduleFreeAdamW
from structlearn.structure import Plan
from structlearn.structure.plan import plan_between
from structlearn.training.checked_structure import checked_structure
from structlearn.training.optimized_model import OptimizedModel
from structlearn.training.uncut_teacher import find_self_distillation
from structlearn.training.user_loop.late_parameters import LateParameters
from structlearn.training.user_loop.leftover_schedule import IgnoredSchedule, check_factor_on_rates
from structlearn.training.user_loop.loss_estimate import LossEstimate
from structlearn.training.user_loop.pruned_weights import PrunedWeights
from structlearn.training.user_loop.weight_loads import Fingerprint, WeightLoads, are_different, take_fingerprint

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from torch import nn
    from torch.optim import Optimizer

    from structlearn.inspection.weight_decay import Decay
    from structlearn.methods.method import Method, Setting
    from structlearn.sparse.weight_scores import Batches
    from structlearn.training.training_loss import TrainingLoss


class LoopModel(OptimizedModel):
    """The base class of :class:`~structlearn.training.training.Training`, whose arguments it has.

    It follows loaded weights, unfrozen and added parameters, leftover schedulers, and a loss of the user's. A run's
    engine does none of these things, and gets none of the hooks.
    """

    exchanges_weights: ClassVar[bool] = False
    """Whether the class implements `local_sgd` and `gossip`."""
    _loss: TrainingLoss

    def __init__(self, model: nn.Module, methods: Sequence[Method], setting: Setting, seed: int | None) -> None:
        super().__init__(model, methods, setting, seed)
        self._pruned = PrunedWeights(self.model, self._describe_cuts, self._make_cuts)
        self._loads = WeightLoads(self.model, self._cut_followers, self._before_load, self._after_load)
        self._model_hooks += [self._pruned, self._loads]
        self._late: LateParameters | None = None
        self._schedule: IgnoredSchedule | None = None
        self._estimate: LossEstimate | None = None
        self._prepared_weights: Fingerprint | None = None
        """The fingerprint of the weights for which masks and teacher were chosen."""
        self._begun_weights: Fingerprint | None = None
        """That of the weights which the optimizer and the step hooks have seen."""
        self._is_data_parallel = False

    def refuse_bypass(self) -> None:
        """Make it an error to train the model without :meth:`optimizer` or :meth:`begin`, if methods need them."""
        super().refuse_bypass()
        if self._can_be_cut:
            self._pruned.attach()
            self._prepared_weights = take_fingerprint(self.model)

    @property
    def _can_be_cut(self) -> bool:
        return self._unit_removal() is not None or self.sparsifier is not None or isinstance(self.model, Alrao)

    def _adopt_optimizer(self, optimizer: Optimizer, decay: Decay) -> None:
        super()._adopt_optimizer(optimizer, decay)
        if self._late is not None:
            self._late.decay = decay

    def _follow_loop(self, optimizer: Optimizer) -> None:
        assert self._optimizer_hooks is not None
        self._late = LateParameters(self.model, optimizer)
        self._optimizer_hooks.before_methods = self._before_methods
        if self.methods:
            self._begun_weights = take_fingerprint(self.model)
            self._loads.attach()
        if self._can_be_cut:
            self._pruned.attach()
        for auto in [hook for hook in self.acting if isinstance(hook, AutoRate)]:
            self._schedule, self._estimate = IgnoredSchedule(optimizer), LossEstimate(auto)
            self._model_hooks.append(self._estimate)
            optimizer.register_step_post_hook(self._schedule.after_step)

    @property
    def learning_rate(self) -> float:
        """The learning rate of the first parameter group; with `auto`, the one that it has chosen, without warm-up."""
        if self._optimizer is None:
            raise RuntimeError("there is no optimizer yet; call run.optimizer() first")
        scale = self._optimizer.scale if isinstance(self._optimizer, ScheduleFreeAdamW) else 1.0
        lr = self._optimizer.param_groups[0]["lr"] if self._schedule is None else self._schedule.factors()[0]
        return float(lr * scale)

    # --- right before each step ------------------------------------------------------------------------

    def _before_methods(self) -> None:
        assert self._late is not None
        # First: all that follows needs the training weights.
        if self._evaluation is not None:
            self._evaluation.before_step()
        self._catch_up()
        self._loads.before_step()
        # The estimate compares this rank's gradients before and after the backward pass has ended.
        if self._estimate is not None:
            self._estimate.before_step()
        if self._is_data_parallel:
            self._late.average_gradients()
        if self._schedule is not None:
            self._schedule.before_step()

    def _catch_up(self) -> None:
        """Follow what the user has changed since the last step."""
        assert self._late is not None
        if not self._loads.has_stepped:
            self._before_first_step()
        if self._late.have_changed():
            self._update_parameters(self._late.unfrozen())

    def _update_parameters(self, unfrozen: Sequence[str]) -> None:
        assert self._late is not None
        added = self._late.update(unfrozen)
        self._is_data_parallel = self._wrappers.is_data_parallel()
        if added:
            for hook in self.acting:
                hook.parameters_added(added)

    def _before_first_step(self) -> None:
        """Decide again what depends on the initial weights, if the user has replaced them in any way."""
        if isinstance(self._optimizer, PerUnit):
            check_factor_on_rates(self._optimizer)
        if self._begun_weights is None:
            return
        now = take_fingerprint(self.model)
        changes = [are_different(now, self._prepared_weights or {}), are_different(now, self._begun_weights)]
        if self._schedule is not None or self.structure is not None:
            changes = Collectives(self._model_device()).agree(changes)  # only rank 0 may have loaded weights
        since_prepare, since_begin = changes
        if since_prepare:
            with self._copyable():
                self._choose_masks_again()
                self._choose_teacher_again()
            self._record_inputs()
        if since_begin:
            self._inspect_weights()

    def _inspect_weights(self) -> None:
        for hook in self.acting:
            hook.inspect_weights()
        if isinstance(self._optimizer, PerUnit):
            self._optimizer.restart()

    def _choose_teacher_again(self) -> None:
        """Let `budget` merge units and distill as it does for the weights that the model has now."""
        method = self._unit_removal()
        # With an exchange, a rank cannot tell here what the others have loaded, and all must cut alike.
        if method is None or not isinstance(self.pruner, BudgetPruner) or self.exchanges_weights:
            return
        self.pruner.merges = pretrained = self.setting.keeps(self.model)
        if (distillation := find_self_distillation(self.regularizers)) is not None:
            distillation.remove()
            distillation.decide(pretrained=pretrained, example=self.setting.inputs)
            self._begin_distillation(method)

    def _choose_masks_again(self) -> None:
        """Choose the masks for the weights that the model has now."""
        assert self._optimizer_hooks is not None
        earlier = self.sparsifier
        if earlier is None or earlier.masks.are_applied():  # as in a checkpoint from before the first step
            return
        if earlier.structure.plan:  # the units that are gone cannot come back
            earlier.masks.on_weights()
            return
        earlier.answer(self.model)
        self._create_sparsifier()
        assert self.sparsifier is not None
        hooks = self._optimizer_hooks.acting
        hooks[hooks.index(earlier)] = self.sparsifier
        self._prune_weights(self.setting.batches or ())
        self.sparsifier.begin(hooks, Collectives(self._model_device()))

    def _prune_weights(self, batches: Batches) -> None:
        """Let the sparsifier prune its next level."""
        assert self.sparsifier is not None
        collectives = Collectives(self._model_device())
        choice = self.sparsifier.choose(batches, self._loss.of_task, collectives)
        self.follow(self.sparsifier.apply(choice, self._example_on_device(), collectives))

    # --- loaded weights --------------------------------------------------------------------------------

    def _before_load(self) -> None:
        if self._evaluation is not None:
            self._evaluation.restore()

    def _after_load(self, is_new: bool) -> None:
        if self._evaluation is not None:
            self._evaluation.start_again()
            self._evaluation.load_if_evaluating()

    def _describe_cuts(self) -> dict[str, Any]:
        plan = {} if self.structure is None else self.structure.plan.as_dict()
        return {"plan": plan, "head": self.head} if plan or self.head is not None else {}

    def _make_cuts(self, cuts: Mapping[str, Any]) -> None:
        """Cut the model to a plan, and to one of Alrao's heads."""
        method = self._unit_removal()
        if cuts["plan"] and self.structure is None and method is not None:
            example = self._example_on_device()
            with self._copyable():
                self.structure = checked_structure(self.model, example, example, method.units, lambda _: None)
        if self.structure is not None and (plan := plan_between(self.structure.plan, Plan.from_dict(cuts["plan"]))):
            self.follow(Decision(plan))
        if cuts.get("head") != self.head:
            self.follow(Decision(head=cuts["head"]))

    def _restore_options(self, state: dict[str, Any]) -> None:
        parameters = set(self.model.parameters())
        super()._restore_options(state)
        if self._late is not None and self._optimizer is not None and parameters != set(self.model.parameters()):
            decay, self._late = self._late.decay, LateParameters(self.model, self._optimizer)
            self._late.decay = decay
