"""A user's loop as a user of the training core: hooks follow what the script does, and make the calls that are due."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from math import inf
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.interfaces.averaging_optimizer import OptimizerAverage
from structlearn.interfaces.replicas import Replicas
from structlearn.interfaces.weight_average import WeightAverage
from structlearn.methods.swa import UniformAverage
from structlearn.rebuild.stock_saving import override_save_pretrained
from structlearn.regularizers import Regularizers
from structlearn.sparse.weight_scores import Criterion
from structlearn.structure.uncut_sizes import was_cut
from structlearn.structure.unit_merging import MERGING_SAMPLES
from structlearn.torch_utils.batch_norm_statistics import pool_batch_norm_statistics
from structlearn.torch_utils.fsdp_modules import fsdp_modules, is_under_fsdp, reshard
from structlearn.torch_utils.model_hooks import ModelHooks
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.optimizer_traits import optimizer_traits
from structlearn.torch_utils.shards import total_norm
from structlearn.training.bypass_guard import ManualUpdateDetector, reserve_until_optimizer
from structlearn.training.compatibility import methods_needing_optimizer
from structlearn.training.core import TrainingCore
from structlearn.training.saved_options import keep_published_scaling
from structlearn.training.training_inputs import ScoringData
from structlearn.training.user_loop.averaged_evaluation import AveragedEvaluation
from structlearn.training.user_loop.compiled_calls import CompiledCalls
from structlearn.training.user_loop.declared_copies import ModuleCopy, declare_copies
from structlearn.training.user_loop.first_batch import FirstBatch
from structlearn.training.user_loop.identical_batches import BatchSketch, BatchSketcher, identical_batches_warning
from structlearn.training.user_loop.late_parameters import LateParameters
from structlearn.training.user_loop.leftover_schedule import IgnoredSchedule, check_factor_on_rates
from structlearn.training.user_loop.opponents import watch_for_opponents
from structlearn.training.user_loop.plain_copies import PlainCopies
from structlearn.training.user_loop.pruned_weights import PrunedWeights
from structlearn.training.user_loop.recent_inputs import InputRecorder
from structlearn.training.user_loop.size_models import SizeModels
from structlearn.training.user_loop.twin_models import TwinModels
from structlearn.training.user_loop.weight_loads import Fingerprint, WeightLoads, are_different, take_fingerprint

METHODS_KEY: Final = "structlearn"
"""The entry of an optimizer's state dict that holds the methods' state."""


class UserLoop:
    """Follows loaded weights, unfrozen and added parameters, and leftover schedulers.

    It is also the core's :class:`~structlearn.training.training_inputs.TrainingInputs`. A run has none of these hooks.

    Args:
        core: The model with its methods.
        criterion: The task's loss, by which single weights are scored.

    Attributes:
        epochs: The number of completed epochs; counted only with a pruner.
        best_score: The best validation score so far; a pruner keeps its own.
        scoring_batches: The batches on which single weights are scored.
        create_optimizer: Returns a new optimizer like the training's, if ``run.optimizer`` has made that.
        lacks_state: Whether the optimizer has loaded a state dict without the methods' state, which is still missing.
    """

    def __init__(self, core: TrainingCore, criterion: Criterion) -> None:
        self.core, self.model, self._criterion = core, core.model, criterion
        self.epochs, self.best_score = 0, -inf
        self.scoring_batches = core.setting.batches or ()
        self.create_optimizer: Callable[[], Optimizer] | None = None
        self.lacks_state = False
        self.has_allocated_state = False
        """Whether torch.distributed.checkpoint has taken its empty step, without shards."""
        self.manual_updates = ManualUpdateDetector(self.model, "")
        self.pruned = PrunedWeights(self.model, self._describe_cuts, self._cut_to_weights, self.find_twins_before_load)
        self.loads = WeightLoads(self.model, core.step_hooks, self._before_load, self._after_load)
        self._sketcher = BatchSketcher(self.model)
        # These need the optimizer.
        self.late: LateParameters | None = None
        self.schedule: IgnoredSchedule | None = None
        self.evaluation: AveragedEvaluation | None = None
        self.recorder: InputRecorder | None = None
        self.sizes: SizeModels | None = None
        self.takes_turns = False
        """Whether the optimizer has been used again after another one had taken over its parameters."""
        self.is_closed = False
        """Whether `optimizer.close()` has ended the training, and replaced the training weights by any average."""
        self.first_batch = FirstBatch(core, self.pruned, self.copyable, self._after_pruner)
        self._compiled_calls = CompiledCalls(core, self._recorders)
        self._plain_copies = PlainCopies(self.model)
        declared = None if core.unit_removal is None else core.unit_removal.declared_copies
        self._declared_copies = declare_copies(self.model, declared or ())
        core.copies.followers += [copy.follow for copy in self._declared_copies]
        # `prepare` has copied the script's model, and has `add_copy`.
        self._twins = TwinModels(core) if declared is None and not core.setting.has_run else None
        self._has_inspected_copies = False
        self._prepared_weights: Fingerprint = {}
        """The fingerprint of the weights for which masks and teacher were chosen."""
        self._begun_weights: Fingerprint = {}
        """That of the weights which the optimizer and the step hooks have seen."""
        self._is_data_parallel = False
        self._fsdp_modules: list[Any] = []

    # --- the start -------------------------------------------------------------------------------------

    def watch_model(self) -> None:
        """Register the hooks that are needed before there is an optimizer."""
        methods = methods_needing_optimizer(self.core.methods, self.core.regularizers)
        if methods:
            reserve_until_optimizer(self.model, methods, self.core)
            self.manual_updates = ManualUpdateDetector(self.model, methods)
        if self._can_be_cut:
            self.pruned.attach()
            self._prepared_weights = take_fingerprint(self.model)

    def watch_optimizer(self, optimizer: Optimizer) -> None:
        """Register the other hooks. The core has the optimizer already, and calls :meth:`before_methods`."""
        core = self.core
        self._fsdp_modules = fsdp_modules(self.model)
        self.late = LateParameters(self.model, optimizer)
        if core.unit_removal is not None:
            self.recorder = InputRecorder(self.model, MERGING_SAMPLES)
            self.recorder.in_evaluation = core.awaits_example
            self.record_inputs()
            self._save_for_stock_transformers()
        if core.cuts.final_fraction is not None:
            self.sizes = SizeModels(core)
        if self.sizes is not None or core.awaits_example:
            optimizer.register_step_post_hook(torch.compiler.disable(self._after_step))  # a step may be compiled
        if core.methods:
            self._begun_weights = take_fingerprint(self.model)
            self.loads.attach()
            self._plain_copies.attach()
        if self._can_be_cut or was_cut(self.model):
            self.pruned.attach()
        if core.rate_control.chooses_lr:
            self.schedule = IgnoredSchedule(optimizer, core.warn)
            optimizer.register_step_post_hook(self.schedule.after_step)
            watch_for_opponents(optimizer, core.rate_control, self.model)
        core.rate_control.watch_first_step()
        if self._compares_batches:
            self._sketcher.attach()
        if self.sizes is not None or not core.setting.has_run:
            self._compiled_calls.attach()

    def _save_for_stock_transformers(self) -> None:
        """Without a `run` there is no export. The override outlives the training, as the pruned sizes do."""
        if getattr(self.core.unit_removal, "uniform", False) and not self.core.setting.has_run:
            override_save_pretrained(self.model)
            for copy in self._declared_copies:
                if isinstance(copy, ModuleCopy):
                    override_save_pretrained(copy.module)

    def _recorders(self) -> list[InputRecorder]:
        possible = [self.recorder, None if self.evaluation is None else self.evaluation.inputs]
        return [recorder for recorder in possible if recorder is not None]

    def _after_pruner(self) -> None:
        self.sizes = SizeModels(self.core)
        self.record_inputs()

    def evaluate_with_average(self, optimizer: Optimizer) -> None:
        """Let `eval()` and `state_dict()` of the model use the average, if the optimizer holds one."""
        if self.evaluation is not None:
            self.evaluation.remove()
        if isinstance(self.core.average, OptimizerAverage):
            self.evaluation = AveragedEvaluation(self.core.average)
            self.core.acting.append(self.evaluation)
            optimizer.register_step_pre_hook(self.evaluation.restore)  # before a closure computes the gradients
            optimizer.register_step_post_hook(torch.compiler.disable(self._watch_writes))  # after cuts and exchanges
            if not self.core.setting.has_run:  # copies of run.model keep the training weights, as released
                self._plain_copies.before_copying = self.evaluation.before_copying

    def _watch_writes(self, *_: Any) -> None:
        """Count all changes of the weights as the script's, until the next step."""
        if self.evaluation is not None:
            self.evaluation.writes.watch()

    def settle_writes(self) -> None:
        """Let the average follow the script's writes, and count no further changes until a step has ended."""
        if self.evaluation is not None:
            self.evaluation.writes.settle()

    @property
    def _can_be_cut(self) -> bool:
        prunes = self.core.unit_removal is not None or self.core.sparsifier is not None
        return prunes or model_traits(self.model).has_heads

    def check_manual_updates(self) -> None:
        """Raise RuntimeError if the model was trained without its optimizer, unless the methods are all in the loss."""
        if not self.core.regularizers.heard or methods_needing_optimizer(self.core.methods, Regularizers()):
            self.manual_updates.check()

    # --- the model without these hooks -----------------------------------------------------------------

    @contextmanager
    def training_weights(self, *, detaches: bool = True) -> Iterator[None]:
        """Give the model its training weights within the block, where the hooks that watch the loop do nothing.

        Args:
            detaches: Also take these hooks off, because the block may copy or change the model.
        """
        reshard(self.model)
        with ExitStack() as stack:
            if self.evaluation is not None:
                stack.enter_context(self.evaluation.training_weights())
            for hooks in self.all_hooks():
                stack.enter_context(hooks.detached() if detaches else hooks.muted())
            if detaches:
                stack.enter_context(self.first_batch.taking_example())
            yield

    @contextmanager
    def copyable(self) -> Iterator[None]:
        """Do as :meth:`training_weights`, and also take off the hooks that look for manual updates."""
        with self.manual_updates.detached(), self.training_weights():
            yield

    def all_hooks(self) -> list[ModelHooks]:
        """Return the hooks that watch the loop."""
        rows = self.core.rate_control.model_hooks
        possible = [
            self.pruned,
            self.loads,
            rows,
            self.evaluation,
            self.recorder,
            self._compiled_calls,
            self._sketcher,
            self._plain_copies,
        ]
        return [hooks for hooks in possible if hooks is not None]

    def restore_training_weights(self) -> None:
        """Give the model its training weights, until it is evaluated again."""
        reshard(self.model)
        if self.evaluation is not None:
            self.evaluation.restore()

    # --- training inputs -------------------------------------------------------------------------------

    def record_inputs(self) -> None:
        """Keep the latest training inputs while a cut is to come that runs the model on them."""
        if self.recorder is not None:
            self.recorder.record(enabled=self.core.cuts.needs_inputs)

    def replay(self, model: nn.Module) -> int:
        """Call a model on the latest training inputs, and return the number of calls."""
        return 0 if self.recorder is None else self.recorder.run(model)

    def fit_statistics(self, average: WeightAverage, replicas: Replicas) -> None:
        """Fit the BatchNorm statistics of the merged average to each rank's inputs, and pool them over the ranks."""
        if self.evaluation is not None:
            self.evaluation.finalize(self.model)
        elif not (isinstance(average, UniformAverage) and average.fit_statistics(self.model)):
            return
        if replicas.size > 1:
            pool_batch_norm_statistics(self.model, replicas.all_reduce)

    def scoring_data(self, replicas: Replicas) -> ScoringData:
        """Return the batches that the user has given this rank."""
        return ScoringData(self.scoring_batches, self._criterion, self.core.example_on_device())

    # --- around each step ------------------------------------------------------------------------------

    def is_step_empty(self) -> bool:
        """Return whether a step would have nothing to do, even for parameters that were just unfrozen."""
        optimizer = self.core.active_optimizer
        assert optimizer is not None
        assert self.late is not None
        groups = optimizer.param_groups
        gradients = [weight.grad for group in groups for weight in group["params"] if weight.grad is not None]
        if not optimizer.state and not any(group.get("lr", 1) for group in groups):
            # torch.distributed.checkpoint allocates the state by such a step, with gradients of zero.
            if self._fsdp_modules:
                return not total_norm(gradients)
            if self.evaluation is not None and gradients and not any(gradient.any() for gradient in gradients):
                self.has_allocated_state = True
                return True
        if gradients:
            return False
        self._check_sharded_first()
        unfrozen = map(self.model.get_parameter, self.late.unfrozen())
        return not self.core.setting.has_run and all(parameter.grad is None for parameter in unfrozen)

    def _check_sharded_first(self) -> None:
        if not self._fsdp_modules and self.core.methods and is_under_fsdp(self.model):
            raise RuntimeError("fully_shard has replaced the parameters of this optimizer; create it after fully_shard")

    def before_methods(self) -> None:
        """Follow the script, once the gradients of a step are ready and before any method sees them."""
        assert self.late is not None
        # First: all that follows needs the training weights.
        for module in self._fsdp_modules:
            module.reshard()
        if self.evaluation is not None:
            self.evaluation.before_methods()
        if self._sketcher.is_active:
            self._compare_batches(self._sketcher.finish())
        self._catch_up()
        # Before pruning makes copies of its own.
        if not self._has_inspected_copies and (self.core.awaits_example or self.core.next_pause):
            torch.compiler.disable(self._inspect_copies)()
        if self.recorder is not None and self.core.awaits_example:
            torch.compiler.disable(self.first_batch.before_step)(self.recorder)
        if self.recorder is not None:
            self.recorder.before_step()
        self.loads.before_step()
        if self._is_data_parallel:
            self.late.average_gradients()
        if self.schedule is not None:
            self.schedule.before_step()

    def _inspect_copies(self) -> None:
        for copy in self._declared_copies:
            copy.check_shapes()
        if self._twins is not None:
            self._twins.find_in_first_step(is_resumed=self.loads.has_stepped)
        self._has_inspected_copies = True

    def find_twins_before_load(self) -> None:
        """Look for undeclared copies of a model that may be about to resume, while they still have its weights."""
        if self._twins is not None and self.core.awaits_example:
            self._twins.find_before_load()

    @property
    def _compares_batches(self) -> bool:
        """Whether the ranks meet in :meth:`before_first_step` anyway. Otherwise a collective could hang a script."""
        return self.core.replicas.size > 1 and (self.schedule is not None or self.core.structure is not None)

    def _compare_batches(self, sketch: BatchSketch) -> None:
        if self.loads.has_stepped:  # resumed ranks do not meet
            return
        warning = identical_batches_warning(self.core.replicas.all_gather(sketch))
        if warning and self.core.wrappers.is_data_parallel():
            self.core.warn(warning)

    def _catch_up(self) -> None:
        """Follow what the user has changed since the last step."""
        assert self.late is not None
        core = self.core
        if self.lacks_state and (core.structure is not None or any(hook.state_dict() for hook in core.acting)):
            core.warn(
                f"the optimizer's state_dict that was loaded has no entry {METHODS_KEY!r}, so "
                f"{', '.join(method.name for method in core.methods)} cannot continue where they were, and auto may "
                f"choose too low a rate; save the whole of optimizer.state_dict()"
                f"{', or run.state_dict()' if core.setting.has_run else ''}"
                f"{'. flatten_optimizer_state_dict drops that entry' if self._fsdp_modules else ''}"
            )
        self.lacks_state = False
        if not self.loads.has_stepped:
            self.before_first_step()
        if self.late.have_changed():
            self._update_parameters(self.late.unfrozen())

    def _update_parameters(self, unfrozen: Sequence[str]) -> None:
        assert self.late is not None
        added = self.late.update(unfrozen)
        self._is_data_parallel = self.core.wrappers.is_data_parallel()
        if added:
            for hook in self.core.acting:
                hook.after_parameters_added(added)

    def before_first_step(self) -> None:
        """Decide again what depends on the initial weights, if the user has replaced them in any way."""
        core = self.core
        assert core.active_optimizer is not None
        self._check_sharded_first()
        check_factor_on_rates(core.active_optimizer, core.warn)
        if not core.methods:
            return
        now = take_fingerprint(self.model)
        changes = [are_different(now, self._prepared_weights), are_different(now, self._begun_weights)]
        if self.schedule is not None or core.structure is not None:
            changes = core.replicas.in_step.broadcast_value(changes)  # only rank 0 may have loaded weights
        since_prepare, since_begin = changes
        if since_prepare:
            core.adopt_initial_weights()
        core.agree_on_pruning_rules()
        self.record_inputs()
        if since_begin or (since_prepare and core.sparsifier is not None):
            self._inspect_weights(core.active_optimizer)

    def _inspect_weights(self, optimizer: Optimizer) -> None:
        for hook in self.core.acting:
            hook.after_init()
        optimizer_traits(optimizer).inspect_weights()

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        if self.sizes is None:
            return
        step = self.sizes.pruner.steps
        if step == 1:
            self.sizes.check_first_step(optimizer)
        if self._cuts_after_step:
            self._prune_if_due(step)

    @property
    def _cuts_after_step(self) -> bool:
        """Whether cuts follow a step at once. Other ranks have step counts of their own, and cut at a pause."""
        return self.core.replicas.replicated

    def _prune_if_due(self, step: int) -> None:
        """Keep the model of a finished size, and make a cut, as far as they are due after a step. Collective."""
        if self.sizes is not None:
            self.sizes.keep_if_due(step)
        if self.core.next_pause is not None and step >= self.core.next_pause:
            for copy in self._declared_copies:
                copy.check_shapes()
            with self.training_weights(), nullcontext() if self._twins is None else self._twins.cutting():
                self.core.prune_after_step(step)
            self.record_inputs()
            # Even without a cut, the model has new hooks. And a compiled function of the script's is no known wrapper.
            torch.compiler.reset()

    # --- loads -----------------------------------------------------------------------------------------

    def _before_load(self) -> None:
        self.restore_training_weights()

    def _after_load(self, is_new: bool) -> None:
        keep_published_scaling(self.model)
        if self.evaluation is not None:
            self.evaluation.after_restart()
            self.evaluation.has_loaded_weights = is_new and self.loads.has_stepped
            self.evaluation.load_if_evaluating()

    def _cut_to_weights(self, cuts: dict[str, Any], weights: dict[str, Any]) -> None:
        if not self.core.setting.has_run and not self.loads.has_stepped:
            self.first_batch.resize_for(cuts, weights)
        elif "plan" in cuts:
            self.core.cut_to(cuts)

    def _describe_cuts(self) -> dict[str, Any]:
        plan, head = self.core.plan, self.core.head
        return {"plan": plan.as_dict(), "head": head} if plan or head is not None else {}

    def restore_options(self, state: dict[str, Any]) -> None:
        """Continue with the options of a saved training, which may give the model other layers and step hooks."""
        core, optimizer = self.core, self.core.active_optimizer
        parameters = set(self.model.parameters())
        core.restore_options(state, self.create_optimizer)
        if optimizer is None:
            return
        if self.evaluation is not None and self.evaluation not in core.acting:
            self.evaluate_with_average(optimizer)
        if self.late is not None and parameters != set(self.model.parameters()):
            decay = self.late.decay
            self.late = LateParameters(self.model, optimizer)
            self.late.decay = decay

    def arrange_parameters(self, state: dict[str, Any]) -> None:
        """Give the optimizer the parameter groups of a saved training."""
        if self.late is not None and "parameters" in state:
            self.late.arrange(state["parameters"])
            self._is_data_parallel = self.core.wrappers.is_data_parallel()

    def exchange_state(self) -> dict[str, Any]:
        """Return what the optimizer's state dict holds of an exchange."""
        return {}

    def before_plain_optimizer_state(self) -> None:
        """Take note that the optimizer is about to load a state dict without the methods' state."""

    def loading_optimizer(self, steps: int | None = None) -> AbstractContextManager[None]:
        """Return the context for a part of that load. The last part gives the step from which an exchange continues."""
        return self.training_weights()
