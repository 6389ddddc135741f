"""The part of a training that joins a prepared model with its optimizer: the hooks of all methods, and the pruner."""

from __future__ import annotations

import copy
from abc import ABC, abstractmethod
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from structlearn.arguments.checks import check_count
from structlearn.budget import StepPruner
from structlearn.interfaces.process_group import Collectives
from structlearn.methods.unit_pruning import UnitRemoval
from structlearn.regularizers import Regularizers
from structlearn.schedule_free import ScheduleFreeAverage
from structlearn.structure.unit_merging import MERGING_SAMPLES
from structlearn.torch_utils.restore_state import preserve_rng_state
from structlearn.training.auto_strength import AutoStrength
from structlearn.training.averaged_evaluation import AveragedEvaluation
from structlearn.training.bypass_guard import ManualUpdateDetector, reserve_for_optimizer, reserve_until_optimizer
from structlearn.training.checked_structure import checked_structure, log_on_first_rank, warn_of_unreached_layers
from structlearn.training.compatibility import (
    attribute_errors_to,
    check_optimizer,
    methods_needing_optimizer,
)
from structlearn.training.earlier_layers import replace_parameters
from structlearn.training.epoch_end import EpochTracker
from structlearn.training.method_setup import create_step_hooks
from structlearn.training.optimizer_factory import create_optimizer, optimizer_decay
from structlearn.training.optimizer_hooks import OptimizerHooks
from structlearn.training.prepared_model import PreparedModel
from structlearn.training.recent_inputs import InputRecorder
from structlearn.training.size_models import SizeModels
from structlearn.training.state_check import check_same_sets
from structlearn.training.step_cuts import StepCuts
from structlearn.training.strength_knobs import find_knobs
from structlearn.training.uncut_teacher import find_self_distillation
from structlearn.training.weight_knobs import find_weight_knobs

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from torch import nn
    from torch.optim import Optimizer

    from structlearn.arguments.sizes import UnitKind
    from structlearn.inspection.weight_decay import Decay
    from structlearn.interfaces.step_hook import StepHook
    from structlearn.methods.method import Method, Setting
    from structlearn.torch_utils.example_inputs import Example


class OptimizedModel(PreparedModel, ABC):
    """The base class of :class:`~structlearn.training.training.Training`, whose arguments it has."""

    def __init__(self, model: nn.Module, methods: Sequence[Method], setting: Setting, seed: int | None) -> None:
        super().__init__(model, methods, setting, seed)
        self._tracker = EpochTracker()
        self.auto_strength = AutoStrength(find_knobs(self.regularizers.each), setting.samples)
        self._sizes: SizeModels | None = None
        self._optimizer_hooks: OptimizerHooks | None = None
        self._initial_lrs: list[dict[str, Any]] = []
        self._create_optimizer: Callable[[], Optimizer] | None = None

    def refuse_bypass(self) -> None:
        """Make it an error to train the model without :meth:`optimizer` or :meth:`begin`, if methods need them."""
        if methods := methods_needing_optimizer(self.methods, self.regularizers):
            reserve_until_optimizer(self.model, methods, self)
            self._manual_updates = ManualUpdateDetector(self.model, methods)

    def _check_manual_updates(self) -> None:
        """Raise RuntimeError if the model was trained without its optimizer, unless the methods are all in the loss."""
        if not self.regularizers.heard or methods_needing_optimizer(self.methods, Regularizers()):
            self._manual_updates.check()

    def optimizer(
        self, make: Callable[..., Optimizer] | None = None, *, decay: Decay = "all", **options: Any
    ) -> Optimizer:
        """Create the model's optimizer, with the hooks of all methods on its steps.

        Parameters that are unfrozen later join it, unless you add them yourself or another optimizer trains them. Its
        `state_dict` also holds the state of the methods, so that and the model's resume the training.

        Args:
            make: An optimizer class or factory, called with the parameters and `options`. The default is that of a
                method (`auto`, Alrao); otherwise SGD, with the learning rate 1 for scaled layers
                (:mod:`structlearn.scala`), or else 0.02 with the momentum 0.9.
            decay: Parameters that the option `weight_decay` applies to: "all", or "weights", which excludes biases and
                normalization layers.
            **options: Options of the optimizer. `weight_decay` may be "auto": see :meth:`end_epoch`.

        Raises:
            ValueError: the optimizer is incompatible with the methods, or lacks parameters of the model.
        """
        create = partial(create_optimizer, self.model, self.methods, make, options, decay=decay, seed=self._seed)
        optimizer = self.begin(create())
        self._create_optimizer = create
        self._adopt_optimizer(optimizer, optimizer_decay(self.methods, decay))
        return optimizer

    def _adopt_optimizer(self, optimizer: Optimizer, decay: Decay) -> None:
        """Do what only an optimizer of :meth:`optimizer` gets, whose weight decay applies to `decay`."""
        self._evaluate_with_average(optimizer)

    def _evaluate_with_average(self, optimizer: Optimizer) -> None:
        for average in [each for each in self.acting if isinstance(each, ScheduleFreeAverage)]:
            self._evaluation = AveragedEvaluation(average)
            self.acting.append(self._evaluation)
            optimizer.register_step_pre_hook(self._evaluation.restore)  # before a closure computes the gradients

    def begin(
        self,
        optimizer: Optimizer,
        samples: Callable[[], Example] | None = None,
        *,
        cuts: bool = True,
        warn: Callable[[str], None] = log_on_first_rank,
    ) -> Optimizer:
        """Register the methods' hooks on an optimizer that was created for :attr:`model`, and return it.

        Args:
            optimizer: The optimizer.
            samples: Returns typical inputs, for a trial pruning and for `absorb`; by default the example.
            cuts: Whether optimizer steps make the cuts towards a size. If not, the caller makes them, and saves the
                methods' state itself.
            warn: Shows a warning about units that cannot be pruned.
        """
        if self._optimizer is not None:
            raise ValueError("this training has an optimizer already; prepare the model again for another one")
        if self._unit_removal() is not None and self.structure is not None and self.structure.plan:
            raise ValueError(
                "the model was cut to the pruned weights that were loaded and used, so its pruning cannot continue; "
                "prepare it again, and load the state_dicts of the model and the optimizer before you call it"
            )
        check_optimizer(optimizer, self.model, self.methods)
        self._samples = samples or self._example_on_device
        if method := self._unit_removal():
            with self._training_weights():  # trial passes must not cut the model to pruned weights that are waiting
                self._create_pruner(method, optimizer, warn)
                self._begin_distillation(method)
        hooks = self._create_step_hooks(optimizer)
        self._optimizer = optimizer
        self._initial_lrs = [{"lr": copy.copy(each["lr"])} if "lr" in each else {} for each in optimizer.param_groups]
        self._optimizer_hooks = OptimizerHooks(optimizer, self.regularizers, self.pruner, hooks)
        optimizer.register_step_post_hook(self._manual_updates.stop)
        if cuts:
            self._record_inputs()
        if cuts and isinstance(self.pruner, StepPruner):
            self._sizes = SizeModels(self.pruner, self._export)
            optimizer.register_step_post_hook(self._cut_if_due)
        reserve_for_optimizer(self.model, optimizer)
        if cuts:
            self._follow_loop(optimizer)
        return optimizer

    @abstractmethod
    def _follow_loop(self, optimizer: Optimizer) -> None:
        """Register the hooks that only a user's loop needs."""

    def _begin_distillation(self, method: UnitRemoval) -> None:
        if distillation := find_self_distillation(self.regularizers):
            assert isinstance(self.pruner, StepPruner)
            with attribute_errors_to(method, self.model):
                distillation.begin(self.pruner.structure, self.pruner.remaining_share)

    def _create_step_hooks(self, optimizer: Optimizer) -> list[StepHook]:
        collectives = Collectives(self._model_device())
        of_methods, hooks = create_step_hooks(self.model, self.methods, self.setting, self.sparsifier, collectives)
        for hook in of_methods:
            hook.bind(optimizer)
        self.acting += of_methods
        knobs = [*find_knobs(self.regularizers.each), *find_weight_knobs(of_methods, optimizer)]
        self.auto_strength = AutoStrength(knobs, self.setting.samples)
        return hooks

    def _unit_removal(self) -> UnitRemoval | None:
        return next((each for each in self.methods if isinstance(each, UnitRemoval)), None)

    def _create_pruner(self, method: UnitRemoval, optimizer: Optimizer, warn: Callable[[str], None]) -> None:
        self._inputs = self._inputs or InputRecorder(self.model, MERGING_SAMPLES)
        with attribute_errors_to(method, self.model):
            example, typical = self._example_on_device(), self._samples()
            self.structure = checked_structure(self.model, example, typical, method.units, warn)
            pruned_copy = partial(self._exporter.pruned_copy, self.structure)
            setting = replace(self.setting, pruned_copy=pruned_copy, typical_inputs=self._samples)
            self.pruner = method.prune(self.structure, setting, optimizer)
        warn_of_unreached_layers(self.structure, warn)
        if method.size_target is None:
            self._tracker.watch(self.pruner, method, setting.steps, optimizer)
        else:
            assert isinstance(self.pruner, StepPruner)
            self._step_cuts = StepCuts(
                self.pruner, method.size_target, setting, self.regularizers, self.acting, self._inputs
            )

    def _restore_options(self, state: dict[str, Any]) -> None:
        """Continue with the `attention` and the `units` that a saved training began with."""
        parameters = set(self.model.parameters())
        has_new_layers = self._restore_layers(state)
        if has_new_layers and (optimizer := self._optimizer) is not None:
            assert self._optimizer_hooks is not None
            if self._evaluation is not None:
                self._evaluation.remove()
            self.acting.clear()
            with preserve_rng_state(self.model):
                replace_parameters(optimizer, self.model, parameters, self._create_optimizer)
                self._optimizer_hooks.acting = self._create_step_hooks(optimizer)
            if self._evaluation is not None:
                self._evaluate_with_average(optimizer)
            reserve_for_optimizer(self.model, optimizer)
        self._restore_units(tuple(state.get("units", ["channels"])), has_new_layers=has_new_layers)

    def _restore_units(self, units: tuple[UnitKind, ...], *, has_new_layers: bool) -> None:
        """Replace the pruner with one for these kinds of units, if they or the model's layers are others."""
        method, optimizer = self._unit_removal(), self._optimizer
        if method is None or optimizer is None or (method.units == units and not has_new_layers):
            return
        assert self.structure is not None
        assert self._optimizer_hooks is not None
        if self.structure.plan:
            check_same_sets(self.structure, method.units, units)
            return
        restored = replace(method, units=units)  # type: ignore[type-var]  # all its subclasses have the option
        self.methods = [restored if each is method else each for each in self.methods]
        with self._copyable():
            self._create_pruner(restored, optimizer, lambda _: None)
        self._optimizer_hooks.pruner = self.pruner
        if isinstance(self.pruner, StepPruner):
            self._sizes = self._sizes and SizeModels(self.pruner, self._export)
            if distillation := find_self_distillation(self.regularizers):
                distillation.match_features(self.structure, self.pruner.remaining_share)

    def _cut_if_due(self, optimizer: Optimizer, *_: Any) -> None:
        assert self._step_cuts is not None
        assert self._sizes is not None
        self._step_cuts.check_first_step(optimizer)
        self._sizes.keep_if_due()
        if self._step_cuts.is_due:
            with self._training_weights():
                self._step_cuts.cut(self.follow)
            self._record_inputs()

    def set_steps(self, steps: int) -> None:
        """Give the number of optimizer steps, if it was not known at :func:`prepare`; call it before the first step."""
        check_count("steps", steps)
        if self._step_cuts is not None:
            self._step_cuts.set_steps(steps)
        if self._tracker.forecast is not None:
            self._tracker.forecast.steps = steps
        self.setting = replace(self.setting, steps=steps)

    @property
    def active_optimizer(self) -> Optimizer | None:
        """The optimizer of :meth:`optimizer` or :meth:`begin`; None before."""
        return self._optimizer
