"""`Training`, which `prepare` returns: the interface of all methods to a training loop.

It has the optimizer, the steps, the epochs and the saved state; the other modules of this package do the work.
"""

from __future__ import annotations

import copy
import logging
import warnings
from dataclasses import replace
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

from structlearn.alrao import Alrao
from structlearn.budget import StepPruner
from structlearn.checks import check_count
from structlearn.methods.unit_pruning import UnitPruning, UnitRemoval
from structlearn.process_group import Collectives, broadcast_value
from structlearn.pruning import Pruner
from structlearn.pruning.cut_decision import Decision
from structlearn.schedule_free import ScheduleFreeAdamW, ScheduleFreeAverage
from structlearn.sparse.sparsifier import reset_optimizer_state
from structlearn.structure import Plan
from structlearn.structure.plan import plan_between
from structlearn.structure.unit_merging import MERGING_SAMPLES
from structlearn.torch_utils.example_inputs import call_with_arguments, example_arguments
from structlearn.torch_utils.restore_state import preserve_rng_state
from structlearn.training.averaged_evaluation import AveragedEvaluation
from structlearn.training.bypass_guard import ManualUpdateDetector, reserve_for_optimizer, reserve_until_optimizer
from structlearn.training.checked_structure import checked_structure, log_on_first_rank
from structlearn.training.compatibility import (
    attribute_errors_to,
    check_methods,
    check_optimizer,
    methods_needing_optimizer,
)
from structlearn.training.earlier_layers import methods_with_attention, replace_parameters
from structlearn.training.epoch_end import Epoch, EpochTracker
from structlearn.training.method_setup import create_step_hooks
from structlearn.training.model_conventions import is_causal_language_model
from structlearn.training.model_export import finish_export
from structlearn.training.optimizer_factory import create_optimizer
from structlearn.training.optimizer_hooks import OptimizerHooks
from structlearn.training.prepared_model import PreparedModel
from structlearn.training.recent_inputs import InputRecorder
from structlearn.training.size_models import SizeModels
from structlearn.training.state_check import check_same_sets, check_state_fits
from structlearn.training.step_cuts import StepCuts
from structlearn.training.training_loss import TrainingLoss
from structlearn.training.uncut_teacher import find_self_distillation

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from torch import Tensor, nn
    from torch.optim import Optimizer

    from structlearn.methods.method import Method, Setting
    from structlearn.sizes import UnitKind
    from structlearn.sparse.weight_scores import Batches
    from structlearn.step_hook import StepHook
    from structlearn.torch_utils.example_inputs import Example
    from structlearn.training.task_losses import Criterion
    from structlearn.weight_decay import Decay


class Training(PreparedModel):
    """A model with its methods, and their hooks on its optimizer. :func:`prepare` creates one.

    Layers are converted and regularizers attached immediately. The structure, pruners and penalties are created with
    the optimizer, so move the model to its device before that.

    Everything else runs in the optimizer's own hooks, right before and right after each step. So gradient accumulation,
    clipping, a GradScaler, and wrappers such as Lightning's work unchanged.

    The ranks of a torch.distributed group are assumed to train one model synchronously (see :meth:`wrap`).

    Args:
        model: The model; it is modified in place.
        methods: The methods, in any order.
        setting: Information about the task and the data.
        criterion: The loss function; None: that of the task.
        seed: Seed for the methods' random numbers; None: use torch's global generator.
    """

    def __init__(
        self,
        model: nn.Module,
        methods: Sequence[Method],
        setting: Setting,
        *,
        criterion: Criterion | None = None,
        seed: int | None = None,
    ) -> None:
        self._loss = TrainingLoss(setting.task, criterion, causal=is_causal_language_model(model))
        check_methods(methods, criterion=self._loss.is_custom)
        super().__init__(model, methods, setting, seed)
        self._tracker = EpochTracker()
        self._sizes: SizeModels | None = None
        self._optimizer_hooks: OptimizerHooks | None = None
        self._initial_lrs: list[dict[str, Any]] = []
        self._create_optimizer: Callable[[], Optimizer] | None = None

    # --- the optimizer ---------------------------------------------------------------------------------

    def refuse_bypass(self) -> None:
        """Make it an error to train the model without :meth:`optimizer` or :meth:`begin`, if methods need them."""
        if methods := methods_needing_optimizer(self.methods, self.regularizers):
            reserve_until_optimizer(self.model, methods)
            self._manual_updates = ManualUpdateDetector(self.model, methods)

    def optimizer(
        self, make: Callable[..., Optimizer] | None = None, *, decay: Decay = "all", **options: Any
    ) -> Optimizer:
        """Create the model's optimizer, with the hooks of all methods on its steps.

        Args:
            make: An optimizer class or factory, called with the parameters and `options`. The default is that of a
                method (`auto`, Alrao); otherwise SGD, with the learning rate 1 for scaled layers
                (:mod:`structlearn.scala`), or else 0.02 with the momentum 0.9.
            decay: Parameters that the option `weight_decay` applies to: "all", or "weights", which excludes biases and
                normalization layers.
            **options: Options of the optimizer.

        Raises:
            ValueError: the optimizer is incompatible with the methods, or lacks parameters of the model.
        """
        create = partial(create_optimizer, self.model, self.methods, make, options, decay=decay, seed=self._seed)
        optimizer = self.begin(create())
        self._create_optimizer = create
        self._evaluate_with_average(optimizer)
        return optimizer

    def _evaluate_with_average(self, optimizer: Optimizer) -> None:
        for average in [each for each in self.acting if isinstance(each, ScheduleFreeAverage)]:
            self._evaluation = AveragedEvaluation(average)
            self.acting.append(self._evaluation)
            optimizer.register_step_post_hook(self._evaluation.forget_average)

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
            cuts: Whether optimizer steps make the cuts towards a size. If not, the caller makes them.
            warn: Shows a warning about units that cannot be pruned.
        """
        if self._optimizer is not None:
            raise ValueError("this training has an optimizer already; prepare the model again for another one")
        check_optimizer(optimizer, self.model, self.methods)
        self._samples = samples or self._example_on_device
        if method := self._unit_removal():
            self._create_pruner(method, optimizer, warn)
            if distillation := find_self_distillation(self.regularizers):
                assert isinstance(self.pruner, StepPruner)
                with attribute_errors_to(method, self.model):
                    distillation.begin(self.pruner.structure, self.pruner.remaining_share)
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
        return optimizer

    def _create_step_hooks(self, optimizer: Optimizer) -> list[StepHook]:
        collectives = Collectives(self._model_device())
        of_methods, hooks = create_step_hooks(self.model, self.methods, self.setting, self.sparsifier, collectives)
        for hook in of_methods:
            hook.bind(optimizer)
        self.acting += of_methods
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

    @property
    def learning_rate(self) -> float:
        """The learning rate of the first parameter group; with `auto`, the one that it has chosen, without warm-up."""
        if self._optimizer is None:
            raise RuntimeError("there is no optimizer yet; call run.optimizer() first")
        scale = self._optimizer.scale if isinstance(self._optimizer, ScheduleFreeAdamW) else 1.0
        return float(self._optimizer.param_groups[0]["lr"] * scale)

    # --- one step --------------------------------------------------------------------------------------

    def loss(self, outputs: Any, targets: Any = None) -> Tensor:
        """Return the loss of a batch, including the methods' terms; call backward on it.

        In evaluation mode it is the task's loss alone.

        Args:
            outputs: The outputs of :attr:`model`: a tensor, or an object with `logits` or a `loss`, as in transformers.
            targets: Regression values or class indices; or class probabilities, in the shape of the outputs.
                Outputs with a `loss` need them only for methods that use targets. A causal model's are not shifted.
        """
        self._loss.check_outputs(outputs)
        if not self.model.training:
            return self._loss.in_evaluation(outputs, targets)
        self._check_ready()
        loss = self._loss.in_training(self.model, self.regularizers, outputs, targets)
        for each in self.acting:
            each.observe_loss(loss)
        return loss

    def count_targets(self, targets: Tensor) -> Tensor:
        """Return the number of targets that :meth:`loss` averages: a batch's weight in accumulated gradients."""
        return self._loss.count_targets(targets)

    def _check_ready(self) -> None:
        """Raise RuntimeError if there are methods, and no optimizer that calls them."""
        if self.methods and self._optimizer is None:
            raise RuntimeError(
                "the methods act around the steps of an optimizer that run.optimizer(...) has made, and there is none "
                "yet; call it before the first step"
            )
        if self.sparsifier is not None and not self.sparsifier.levels:
            raise RuntimeError("this training was prepared with resuming=True; load its state before the first step")

    # --- the end of an epoch ---------------------------------------------------------------------------

    def end_epoch(self, score: float) -> Epoch:
        """Report an epoch's validation score. A pruning method then removes units and updates its phase.

        In a torch.distributed group, all ranks call this, and rank 0 decides for all of them.

        Args:
            score: Validation accuracy of the current model; for a regression, the negative loss.
        """
        self._check_ready()
        self._manual_updates.check()
        if self.pruner is None:
            return self._tracker.end_epoch(score, self._model_device())
        if not isinstance(self.pruner, Pruner):
            self.pruner.after_epoch(broadcast_value(float(score), self._model_device()))
            return Epoch(changed=False, best=self.pruner.best, phase=self.pruner.phase)
        method = next(each for each in self.methods if isinstance(each, UnitPruning))
        with self._training_weights():
            epoch = self._tracker.end_pruning_epoch(
                score, self._model_device(), method=method, pruner=self.pruner, samples=self._samples,
                run_model=self._run_model, apply=self.follow,
            )  # fmt: skip
        self._record_inputs()
        return epoch

    def _run_model(self) -> None:
        """Call the model on the latest training inputs; on the typical ones if it has seen none."""
        if self._inputs is None or not self._inputs.run(self.model):
            call_with_arguments(self.model, example_arguments(self.model, self._samples()))

    def next_level(self, batches: Batches = ()) -> bool:
        """Prune a lottery ticket further and restart its training. After the last level, do nothing and return False.

        Weights, running statistics, averages, the optimizer's state and its learning rate are reset. Recreate any
        scheduler, and any wrapper that is not from :meth:`wrap`. In a torch.distributed group, all ranks call this.

        Args:
            batches: Batches for scores that need data; :func:`prepare` passes them for the first level.

        Raises:
            ValueError: no method prunes single weights, or they cannot be scored.
        """
        if self.sparsifier is None:
            raise ValueError("only a ticket has levels; prepare the model with methods.ticket()")
        if len(self.sparsifier.levels) == self.sparsifier.planned:
            return False
        self._manual_updates.check()
        collectives = Collectives(self._model_device())
        with self._training_weights():
            choice = self.sparsifier.choose(batches, self._loss.of_task, collectives)
            self.follow(self.sparsifier.apply(choice, self._example_on_device(), collectives))
        self.start_again()
        if self.sparsifier.levels[-1].emptied:
            remedy = ', or give scope="layer"' * any(getattr(each, "scope", "") == "global" for each in self.methods)
            logging.getLogger(__name__).warning("%s%s", self.sparsifier.levels[-1].guard_warning(), remedy)
        return True

    def start_again(self) -> None:
        """Reset the state of the optimizer and the methods, after the model was rewound to its initial weights."""
        if self._optimizer is not None:
            reset_optimizer_state(self._optimizer)
            for group, rate in zip(self._optimizer.param_groups, self._initial_lrs, strict=False):
                group.update(copy.deepcopy(rate))
        for each in self.acting:
            each.start_again()
        self._tracker.best_score = -inf

    def drop_heads(self, best: int | None = None) -> None:
        """Remove all of Alrao's heads but one, together with their state in the optimizer and the methods.

        In a torch.distributed group, all ranks call this, and rank 0 decides for all of them. Recreate any wrapper
        that is not from :meth:`wrap` afterwards.

        Args:
            best: Index of the head to keep; by default the one with the highest posterior.

        Raises:
            ValueError: alrao is not among the methods.
        """
        if not isinstance(self.model, Alrao):
            raise ValueError("only alrao has several output layers; leave drop_heads out")  # noqa: TRY004
        self._check_ready()
        if self.model.only is None:
            chosen = int(self.model.switch.posterior().argmax()) if best is None else best
            self.follow(Decision(head=broadcast_value(chosen, self._model_device())))

    # --- results and state -----------------------------------------------------------------------------

    def export_model(self, size: float | str | None = None) -> nn.Module:
        """Return the trained model as a copy made of standard torch layers, in evaluation mode.

        It has the averaged weights of `auto`, `ema` or `swa`, scalings and switches folded into the weights, Alrao's
        best head, and no regularizers. Removed blocks are deleted where that is safe, and a model of transformers gets
        the configuration of its pruned sizes if there is one. Training can continue afterwards.

        Args:
            size: One of the `sizes` of `budget`; by default the current one. An earlier size's model is on the CPU.

        Raises:
            ValueError: the training has no such size, or has not come to it.
        """
        if size is not None:
            if self._sizes is None:
                raise ValueError(f"got the size {size}, but this training has no sizes; see methods.budget(sizes=...)")
            if (kept := self._sizes.get(size)) is not None:
                return finish_export(kept, self.setting.inputs, self.methods)
        self._manual_updates.check()
        has_stepped = self._optimizer is not None and bool(self._optimizer.state)
        never_cut = isinstance(self.pruner, Pruner) and not self._tracker.epochs
        if never_cut and has_stepped and hasattr(self.model, "main_input_name"):
            warnings.warn(  # transformers' own Trainer has made the steps, most likely
                "no unit was removed, because run.end_epoch was never called; call it after each epoch, or train with "
                "structlearn.huggingface.Trainer",
                stacklevel=2,
            )
        cut = None if self._step_cuts is None else partial(self._step_cuts.cut_copy_to_budget, size=size)
        model = self._exporter.export(self._cut_followers(), self._example_if_given(), cut)
        return finish_export(model, self.setting.inputs, self.methods)

    plain = export_model

    def state_dict(self) -> dict[str, Any]:
        """Return all state, as plain values and tensors: of the model, the optimizer and the methods."""
        return {
            "methods": [each.name for each in self.methods],
            "model": self.model.state_dict(),
            "optimizer": None if self._optimizer is None else self._optimizer.state_dict(),
            "plan": None if self.structure is None else self.structure.plan.as_dict(),
            **({"units": list(method.units)} if (method := self._unit_removal()) else {}),
            **({"attention": names} if (names := methods_with_attention(self.methods)) else {}),
            "head": self.head,
            "pruner": None if self.pruner is None else self.pruner.state_dict(),
            **({} if self.sparsifier is None else {"sparsity": self.sparsifier.state_dict()}),
            **({"regularizers": state} if (state := self.regularizers.state_dict()) else {}),
            **({"sizes": sizes} if self._sizes and (sizes := self._sizes.state_dict()) else {}),
            **({} if self._inputs is None else {"step_cuts": self._inputs.state_dict()}),
            "acting": [each.state_dict() for each in self.acting],
            "epochs": self._tracker.epochs,
            "best": self._tracker.best_score,
        }

    def load_state_dict(self, state: dict[str, Any], *, partial: bool = False) -> None:
        """Load the result of :meth:`state_dict` into a training prepared in the same way, with its optimizer.

        Methods continue with the `units` that they began with, and without `attention` if they began without it.

        Args:
            state: The state.
            partial: It lacks the optimizer and tensors of the model, which a trainer saves and loads itself.

        Raises:
            ValueError: the methods are others, or there is no optimizer yet; or this training has removed units that
                the state has, or has another teacher.
        """
        has_optimizer = None if partial else self._optimizer is not None
        check_state_fits(state, [each.name for each in self.methods], self.head, has_optimizer)
        self._restore_options(state)
        self.regularizers.load_state_dict(state.get("regularizers", {}))
        if self._sizes is not None:
            self._sizes.load_state_dict(state.get("sizes", []), lambda plan: self.follow(Decision(plan)))
        if self.structure is not None and (plan := plan_between(self.structure.plan, Plan.from_dict(state["plan"]))):
            self.follow(Decision(plan))
        self._manual_updates.stop()
        if state.get("head") != self.head:
            self.follow(Decision(head=state["head"]))
        with self._training_weights():
            self.model.load_state_dict(state["model"], strict=not partial)
        if self._optimizer is not None and not partial:
            self._optimizer.load_state_dict(state["optimizer"])
        if self.pruner is not None:
            self.pruner.load_state_dict(state["pruner"])
        if self._inputs is not None and "step_cuts" in state:
            self._inputs.load_state_dict(state["step_cuts"])
        self._record_inputs()
        if self.sparsifier is not None:
            self.sparsifier.load_state_dict(state["sparsity"])
        for each, hook_state in zip(self.acting, state["acting"], strict=True):
            each.load_state_dict(hook_state)
        self._tracker.epochs, self._tracker.best_score = int(state["epochs"]), float(state.get("best", -inf))
