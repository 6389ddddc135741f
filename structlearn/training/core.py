"""The training core: everything that happens to a model, whoever runs the loop.

A run's engine, a user's loop and the ranks of `local_sgd` or `gossip` differ only in when they make these calls::

    begin(optimizer)                      # from here on, the methods act in the optimizer's hooks
    begin_level(step)                     # masks, or the next size
    at a pause, after step `next_pause` or if `rate_control.wants_pause`:
        rate_control.recover_if_diverged()
        prune_after_step(step)            # copy the teacher and cut, or save a rewind point
    at the end of an epoch:
        prune_after_epoch(epoch)
        with evaluation_weights(): ...
        cuts.observe_score(epoch, score)
        adjust_strengths(score, valid_loss)

All ranks make each call, with no message in flight.
"""

import copy
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.arguments.hook_names import renamed_method_problem
from structlearn.budget import BudgetPruner, StepPruner
from structlearn.interfaces.rate_control import RateControl
from structlearn.interfaces.replicas import Replicas, SingleReplica
from structlearn.interfaces.step_hook import RENAMED_HOOKS, StepHook
from structlearn.interfaces.weight_average import WeightAverage
from structlearn.methods.method import Method, Setting
from structlearn.methods.scala import Scaled
from structlearn.methods.sparsity import Sparsity
from structlearn.methods.unit_pruning import UnitRemoval
from structlearn.pruning.cut_decision import Decision
from structlearn.pruning.pruner import BasePruner
from structlearn.rebuild.pruned_shape import restore_uncut
from structlearn.rebuild.transformers_models import disable_hub_kernels
from structlearn.regularizers.self_distillation import find_self_distillation
from structlearn.sharding.blocks import choose_sharded_blocks
from structlearn.sparse import Sparsifier
from structlearn.sparse.sparsifier import reset_optimizer_state
from structlearn.structure import Cut, Plan, Structure
from structlearn.structure.plan import plan_between
from structlearn.structure.uncut_sizes import knows_uncut_sizes
from structlearn.structure.unreached.protection import protection_warning
from structlearn.torch_utils.averaging_rules import averaged_tensors, real_view
from structlearn.torch_utils.example_inputs import Example, example_arguments, place_arguments
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.optimizer_traits import optimizer_traits
from structlearn.torch_utils.restore_state import override_attribute, preserve_rng_state, preserve_values
from structlearn.training.auto_strength import AutoStrength
from structlearn.training.bypass_guard import reserve_for_optimizer
from structlearn.training.checked_structure import checked_structure
from structlearn.training.compatibility import attribute_errors_to, check_methods, check_optimizer, refuse_hook_problem
from structlearn.training.cuts.base import Cuts
from structlearn.training.cuts.by_level import LevelCuts
from structlearn.training.cuts.by_step import AwaitedCuts
from structlearn.training.cuts.for_pruner import cuts_for_pruner
from structlearn.training.method_setup import attach_regularizers, convert_model, create_step_hooks, study_example
from structlearn.training.model_analysis import ModelAnalysis
from structlearn.training.model_copies import ModelCopies
from structlearn.training.model_export import ModelExporter
from structlearn.training.notices import log_message
from structlearn.training.optimizer_hooks import OptimizerHooks
from structlearn.training.saved_options import convert_again, has_other_batch_norms, method_of_state, replace_parameters
from structlearn.training.state_check import check_same_sets
from structlearn.training.strength_knobs import find_knobs
from structlearn.training.training_inputs import TrainingInputs
from structlearn.training.weight_knobs import find_weight_knobs
from structlearn.training.wrappers import ModelWrappers

if TYPE_CHECKING:  # FSDP takes a second to import
    from structlearn.sharding.model_shards import ModelShards


def _with_declaration(setting: Setting, methods: Sequence[Method]) -> Setting:
    """Let all methods know what the user has declared to `auto` about the weights.

    `pretrained=False` also asks for a high rate on trained weights. So it must not let other methods draw new weights,
    and counts only for `structlearn.optimizer`, which has no such methods and no argument `trained`.
    """
    for method in methods:
        declared = method.declares_pretrained
        if setting.trained is None and declared is not None and (declared or not setting.has_run):
            return replace(setting, trained=declared)
    return setting


class TrainingCore:
    """A model with its methods and its optimizer. :class:`~structlearn.Training` adds what a user's loop needs.

    Attributes:
        replicas: The ranks that train the model; see :meth:`connect`.
        inputs: Where training inputs come from between steps. Whoever runs the loop sets it.
        cuts: The schedule of pruning.
        acting: The methods' step hooks. :attr:`average` and :attr:`rate_control` are among them, if there are any.
        version: The number of cuts so far.
        last_decision: The last cut, for ranks that have missed it because another was lost.
        holds_result: Whether the model holds the evaluation weights, so that no average may be loaded into it again.
    """

    model: nn.Module
    """The model to train; it takes the same arguments as the one that was given."""
    structure: Structure | None = None
    """The model's dependency groups, if a method prunes; for a pruner, available once there is an optimizer."""
    pruner: BasePruner | None = None
    sparsifier: Sparsifier | None = None
    """The masks, and what each level has kept, if a method prunes single weights."""
    shards: "ModelShards | None" = None
    """Set before :meth:`begin`, which then shards the model, once the pruner has traced it on the host."""
    analysis: ModelAnalysis = ModelAnalysis()
    """Makes the trial passes of :meth:`begin`."""
    inputs: TrainingInputs
    _optimizer_hooks: OptimizerHooks

    def __init__(self, model: nn.Module, methods: Sequence[Method], setting: Setting, seed: int | None = None) -> None:
        check_methods(methods, criterion=False)
        self.methods = sorted(methods, key=lambda method: method.last - method.first)
        setting = study_example(model, methods, _with_declaration(setting, methods))
        self.setting, self._seed = setting, seed
        is_redrawn = any(method.adds_scaling for method in methods)
        self._first_setting = replace(setting, trained=setting.is_pretrained(model)) if is_redrawn else setting
        """The setting for converting the model again, when its weights no longer show whether it was pretrained."""
        if any(method.removes_units or method.masks_weights for method in methods):
            disable_hub_kernels(model)
        self.model = convert_model(model, self.methods, setting, seed)
        self.regularizers = attach_regularizers(self.model, self.methods, setting)
        self.distillation = find_self_distillation(self.regularizers)
        self.auto_strength = AutoStrength(find_knobs(self.regularizers.each), setting.samples)
        self.acting: list[StepHook] = []
        self.average: WeightAverage | None = None
        self.rate_control = RateControl()
        self.rate_control.pretrained = setting.trained
        self.replicas = Replicas(self.model)
        self.cuts = Cuts()
        self.version, self.last_decision = 0, Decision()
        self.holds_result = False
        self.wrappers, self.copies = ModelWrappers(self.model), ModelCopies(self.model)
        self._exporter = ModelExporter(self.model, self.regularizers, self._copyable)
        self._report: Callable[[int, str], object] = log_message
        self._optimizer: Optimizer | None = None
        self._create_sparsifier()

    def connect(self, replicas: Replicas, report: Callable[[int, str], object] | None = None) -> None:
        """Train with these ranks from now on. `report` takes the messages for the user, in place of the logger."""
        self.replicas, self._report = replicas, report or self._report
        self.rate_control.connect(replicas, self._report)

    def warn(self, text: str) -> None:
        """Report a warning once for all ranks."""
        if self.replicas.is_first:
            self._report(logging.WARNING, text)

    @property
    def active_optimizer(self) -> Optimizer | None:
        """The optimizer that has the methods' hooks; None before there is one."""
        return self._optimizer

    @property
    def learning_rate(self) -> float:
        """The learning rate of the first parameter group; with `auto`, the one that it has chosen, without warm-up."""
        if self._optimizer is None:
            raise RuntimeError("there is no optimizer yet; call run.optimizer() first")
        return self._first_lr(self._optimizer) * optimizer_traits(self._optimizer).scale

    def _first_lr(self, optimizer: Optimizer) -> float:
        lr = optimizer.param_groups[0].get("lr")
        return math.nan if lr is None else float(lr)

    @property
    def strengths(self) -> dict[str, float]:
        """The current value of each strength that is `auto`, such as ``{"shade_strength": 0.03}``."""
        return dict(self.auto_strength.strengths)

    @property
    def head(self) -> int | None:
        """Index of Alrao's only remaining head; None while all are present, and without Alrao."""
        return model_traits(self.model).kept_head

    @property
    def plan(self) -> Plan:
        """All cuts so far as one: the remaining units, as indices into the uncut model."""
        return Plan() if self.structure is None else self.structure.plan

    @property
    def unit_removal(self) -> UnitRemoval | None:
        """The method that removes units, if there is one."""
        return next((method for method in self.methods if isinstance(method, UnitRemoval)), None)

    def step_hooks(self) -> list[StepHook]:
        """Return the hooks that follow cuts and loads, and that shape an export. The pruner is not among them."""
        hooks = [hook for hook in self.acting if not (self.holds_result and hook.loads_average)]
        return hooks if self.sparsifier is None else [*hooks, self.sparsifier]

    def example_on_device(self) -> Example:
        """Return the example batch on the model's device."""
        given, device = self.setting.example, next(self.model.parameters()).device
        if isinstance(given, Tensor):
            return given.to(device)
        return place_arguments(self.model, example_arguments(self.model, given), device)

    def _copyable(self) -> AbstractContextManager[None]:
        """Return a context in which the model has its training weights, and no hooks that watch a user's loop."""
        return nullcontext()

    # --- the start -------------------------------------------------------------------------------------

    def begin(
        self,
        optimizer: Optimizer,
        samples: Callable[[], Example] | None = None,
        *,
        warn: Callable[[str], None] | None = None,
    ) -> Optimizer:
        """Create the pruner and the step hooks; :meth:`structlearn.Training.begin` describes the arguments."""
        if self._optimizer is not None:
            raise ValueError("this training has an optimizer already; prepare the model again for another one")
        check_optimizer(optimizer, self.model, self.methods, has_run=self.setting.has_run)
        self._samples = samples or self.example_on_device
        for method in self.methods:
            if isinstance(method, Scaled) and (warning := method.outputs_warning(self.model)):
                (warn or self.warn)(warning)
        if self.unit_removal is not None and not self.setting.has_run:
            assert self.unit_removal.size_target is not None
            self.cuts = AwaitedCuts(self.unit_removal.size_target, self.setting.steps)
        elif self.unit_removal is not None:
            self._create_pruner(self.unit_removal, optimizer, warn or self.warn)
            self._report_start(warn or self.warn)
            self._begin_distillation(self.unit_removal)
        if self.shards is not None:
            self.shards.apply(self.analysis.result("sharded blocks", self._choose_sharded_blocks), optimizer)
            if self.pruner is not None:
                self.pruner.after_move()
        hooks = self._create_step_hooks(optimizer)
        self._optimizer = optimizer
        self._initial_lrs = [copy.copy(group.get("lr")) for group in optimizer.param_groups]
        self._optimizer_hooks = OptimizerHooks(optimizer, self.regularizers, self.pruner, hooks)
        if self.setting.has_run and self.shards is None:  # torch cannot swap a tensor that has weak references
            reserve_for_optimizer(self.model, optimizer)
        return optimizer

    def _choose_sharded_blocks(self) -> list[str]:
        arguments = example_arguments(self.model, self.analysis.shortened(self.example_on_device()))
        names = {module: name for name, module in self.model.named_modules()}
        return [names[block] for block in choose_sharded_blocks(self.model, arguments, has_task=self.setting.has_task)]

    @property
    def awaits_example(self) -> bool:
        """Whether :meth:`begin_pruning` is still to come."""
        return isinstance(self.cuts, AwaitedCuts)

    def begin_pruning(self, example: Example) -> None:
        """Create the pruner of a training that has begun without an example."""
        assert self.unit_removal is not None
        assert self._optimizer is not None
        self.setting = replace(self.setting, inputs=example, trained=self.setting.is_pretrained(self.model))
        if knows_uncut_sizes(self.model):  # the model is pruned in place, and the script's line has run again
            self.setting = replace(self.setting, restore_uncut=restore_uncut)
        with self._copyable(), preserve_rng_state(self.model):
            self._exporter = ModelExporter(self.model, self.regularizers, self._copyable)  # for the present `forward`
            self._create_pruner(self.unit_removal, self._optimizer, self.warn)
        self._report_start(self.warn)
        self._optimizer_hooks.pruner = self.pruner

    def _create_sparsifier(self) -> None:
        for method in self.methods:
            if isinstance(method, Sparsity):
                # Masks that were chosen by gradients would make untrained weights look pretrained.
                self.rate_control.pretrained = self.setting.is_pretrained(self.model)
                with attribute_errors_to(method):
                    self.structure = Structure(self.model, self.example_on_device(), ["channels"])
                    self.sparsifier = method.sparsifier(self.structure, self.setting, self._seed)
                self.cuts = LevelCuts(self.sparsifier)

    def _create_pruner(self, method: UnitRemoval, optimizer: Optimizer, warn: Callable[[str], None]) -> None:
        if self.plan:
            raise ValueError(
                "the model was cut to the pruned weights that were loaded and used, so its pruning cannot continue; "
                "prepare it again, and load the state_dicts of the model and the optimizer before you call it"
            )
        with self._copyable(), attribute_errors_to(method):
            warn_of_sets = warn if method.size_target is None else lambda _: None  # StepCuts says more about them
            trace = partial(self._trace_structure, method, warn_of_sets)
            self.structure = self.analysis.structure("structure", self.model, trace)
            only_counts = method.size_target is not None and method.size_target.measure != "latency"
            setting = replace(
                self.setting,
                pruned_copy=partial(self.pruned_copy, lazy=only_counts),
                typical_inputs=self._samples,
                flop_counter=self.analysis.flops_by_module,
                ranks=self.replicas.to("hear the latency of rank 0"),
            )
            self.pruner = method.prune(self.structure, setting, optimizer)
        warning = method.optimizer_warning(optimizer)
        if warning:
            warn(warning)
        if self.pruner is not None:
            refuse_hook_problem(method, renamed_method_problem(self.pruner, RENAMED_HOOKS))
        self.cuts = cuts_for_pruner(self.pruner, method, self._samples, optimizer, setting.steps)

    def _trace_structure(self, method: UnitRemoval, warn: Callable[[str], None]) -> Structure:
        example, typical = self.example_on_device(), self.analysis.shortened(self._samples())
        short = self.analysis.shortened(example)
        structure = checked_structure(self.model, short, typical, method.units, warn, method.declared_calls)
        limits_flops = method.size_target is not None and method.size_target.measure == "flops"
        if limits_flops and short is not example and structure.larger_example is not None:
            # FLOPs are counted on the batch that has reached all routed experts, so that needs the full length.
            return checked_structure(self.model, example, typical, method.units, warn, method.declared_calls)
        return structure

    def _report_start(self, warn: Callable[[str], None]) -> None:
        """Say what can be pruned. This needs the pruner, whose budget may protect less than the structure would."""
        assert self.structure is not None
        for level, text in self.cuts.start_messages():
            if level >= logging.WARNING:
                warn(text)
            elif self.replicas.is_first:
                self._report(level, text)
        unreached = protection_warning(self.structure.protections, self.structure.protected, self.structure.widths)
        if unreached:
            warn(unreached)

    def _begin_distillation(self, method: UnitRemoval) -> None:
        if self.distillation is None:
            return
        assert isinstance(self.pruner, StepPruner)
        if self.pruner.next_cut is None:  # the uncut model is within its budget
            self.distillation.enabled = False
        with self._copyable(), attribute_errors_to(method):
            self.distillation.begin(self.pruner.structure, self.pruner.remaining_share, self.replicas.in_step)

    def _create_step_hooks(self, optimizer: Optimizer) -> list[StepHook]:
        """Give the methods new step hooks, and return all hooks in the order of their calls."""
        setting = replace(self.setting, trained=self.rate_control.pretrained)
        self.acting, hooks = create_step_hooks(
            self.model, self.methods, setting, self.sparsifier, self.replicas.in_step, self.regularizers.each
        )
        for hook in self.acting:
            hook.bind(optimizer)
            if isinstance(hook, WeightAverage):
                self.average = hook
            if isinstance(hook, RateControl):
                self.rate_control = hook
        self.connect(self.replicas)
        knobs = [*find_knobs(self.regularizers.each), *find_weight_knobs(self.acting, optimizer)]
        self.auto_strength = AutoStrength(knobs, self.setting.samples)
        return hooks

    def adopt_initial_weights(self) -> None:
        """Choose the masks and the teacher again, because the model has got other weights before its first step."""
        with self._copyable():
            # Weights from a checkpoint before the first step are masked already.
            if self.sparsifier is not None and not self.sparsifier.masks.are_applied():
                self.rate_control.pretrained = self.setting.is_pretrained(self.model)
                self._choose_masks_again(self.sparsifier)
            # With an exchange, a rank cannot tell here what the others have loaded, and all must cut alike.
            if isinstance(self.pruner, BudgetPruner) and self.unit_removal is not None and self.replicas.replicated:
                self.pruner.adapt(pretrained=self.setting.is_pretrained(self.model))
                if self.distillation is not None:
                    self.distillation.remove()
                    self.distillation.decide(pretrained=self.pruner.merges, example=self.setting.inputs)
                    self._begin_distillation(self.unit_removal)

    def agree_on_pruning_rules(self) -> None:
        """Prune as rank 0 does: each rank has judged its own weights, before a wrapper broadcast them. Collective."""
        if isinstance(self.pruner, BudgetPruner):
            pretrained = self.replicas.in_step.broadcast_value(self.pruner.merges)
            if pretrained != self.pruner.merges:
                self.pruner.adapt(pretrained=pretrained)

    def _choose_masks_again(self, earlier: Sparsifier) -> None:
        # Units that are gone cannot come back, and ranks with weights of their own cannot choose within a step.
        if self.plan or self.replicas.has_other_weights:
            earlier.masks.on_weights()
            return
        earlier.finalize(self.model)
        self._create_sparsifier()
        assert self.sparsifier is not None
        hooks = self._optimizer_hooks.acting
        hooks[hooks.index(earlier)] = self.sparsifier
        self.follow(self.cuts.begin_level(0, self.replicas, self.inputs) or Decision())
        self.sparsifier.begin(hooks, self.replicas)

    # --- the life cycle --------------------------------------------------------------------------------

    def watch_gradients(self, watch: Callable[[], None]) -> None:
        """Have a function called in each step, once the methods have changed the gradients."""
        self._optimizer_hooks.after_methods = watch

    def observe_loss(self, loss: Tensor) -> None:
        """Pass a training loss on to the step hooks."""
        for hook in self.acting:
            hook.observe_loss(loss)

    @property
    def next_pause(self) -> int | None:
        """The step of the next cut or rewind point, the same on all ranks; None if this level has no more."""
        return self.cuts.next_pause

    def prune_after_step(self, step: int, *, ends_level: bool = False) -> bool:
        """Make the cut that is due after a step, or at a level's end all that remain. Return whether units are gone."""
        version = self.version
        while self.next_pause is not None and (ends_level or step >= self.next_pause):
            self._copy_teacher_if_due()
            self._follow_together(self.cuts.after_step(step, self.replicas, self.inputs), f"step {step}")
            self.last_decision = Decision()  # all ranks have applied it, and its shifts may be as large as the model
            if self.replicas.is_first:
                for level, text in self.cuts.step_messages():
                    self._report(level, text)
        return self.version > version

    def _copy_teacher_if_due(self) -> None:
        """Make the ranks' model their teacher, right before the first cut."""
        if self.distillation is None or self.cuts.position.last_cut:
            return
        # If a rank was lost during an earlier try, only some of the others may have their copy.
        if not any(self.replicas.to("ask whether the teacher is copied").all_gather(self.distillation.waits_for_cut)):
            return
        # This early, the averages of `ema` and `swa` lag far behind the model, or have not begun.
        uses_average = self.average is not None and self.average.in_optimizer
        with self.evaluation_weights() if uses_average else self.replicas.consensus():
            if self.distillation.waits_for_cut:
                self.distillation.set_teacher(self.model)

    def prune_after_epoch(self, epoch: int) -> bool:
        """Make the cut that is due at the end of an epoch, counted from 1. Return whether units are gone."""
        decision = self.cuts.at_epoch_end(epoch, self.replicas, self.inputs)
        self._follow_together(decision, f"epoch {epoch}")
        return bool(decision)

    def begin_level(self, step: int) -> None:
        """Begin the next level after a step: head for the next size, or mask more weights and start again."""
        decision = self.cuts.begin_level(step, self.replicas, self.inputs)
        if decision is not None:
            self.follow(decision)
            self.start_again()
            self.replicas.reset_to_model()
        elif self.average is not None:
            self.average.begin_level(step)

    def start_again(self) -> None:
        """Reset the state of the optimizer and the methods, after the model was rewound to its initial weights."""
        with self._copyable():
            if self._optimizer is not None:
                reset_optimizer_state(self._optimizer)
                for group, lr in zip(self._optimizer.param_groups, self._initial_lrs, strict=False):
                    if lr is not None:
                        group["lr"] = copy.deepcopy(lr)
            for hook in self.acting:
                hook.after_restart()
        self.auto_strength.start_again()

    @contextmanager
    def evaluation_weights(self, *, local: bool = False) -> Iterator[None]:
        """Give the model the consensus of the ranks' weights, or of their averages, within the block.

        Afterwards each rank has its own weights back, bit for bit.

        Args:
            local: Use this rank's own weights or average. Then no other rank takes part.
        """
        if self.holds_result:
            yield
            return
        replicas = SingleReplica() if local else self.replicas
        with self._copyable(), override_attribute(self, "holds_result", value=True), ExitStack() as stack:
            if self.average is not None and self.average.is_due:
                stack.enter_context(self._merged_average(self.average, replicas))
                self.inputs.fit_statistics(self.average, replicas.to("measure the statistics of the mean weights"))
            else:
                stack.enter_context(replicas.consensus())
            yield

    @contextmanager
    def _merged_average(self, average: WeightAverage, replicas: Replicas) -> Iterator[None]:
        tensors = set(averaged_tensors(self.model).values())
        if replicas.has_other_weights:  # the merge also gives it another rank's counters
            tensors.update(each for each in self.model.buffers() if each.layout == torch.strided and all(each.stride()))
        with preserve_values(map(real_view, tensors), offload=True):
            average.finalize(self.model)
            replicas.merge_averages()
            yield

    @torch.no_grad()
    def merge_replicas(self) -> None:
        """Let all ranks continue from the mean of their weights, and of the averages that their optimizers hold."""
        if self.average is None or not self.average.in_optimizer:
            self.replicas.restart_from_mean()
            return
        assert self._optimizer is not None
        self.average.apply_writes()
        optimizer_traits(self._optimizer).init_state()
        parameters, leads = dict(self.model.named_parameters()), self.average.leads()
        with self._merged_average(self.average, self.replicas):
            merged = {name: parameters[name].clone() for name in leads}
        self.replicas.restart_from_mean()
        for name, lead in leads.items():
            lead.copy_(parameters[name] - merged[name])

    def adjust_strengths(self, score: float, valid_loss: float, train_loss: float | None = None) -> None:
        """Update the automatic strengths from what all ranks share; without `train_loss`, from their mean losses."""
        ranks = self.replicas.to("agree on the strengths")
        if train_loss is None:
            self.auto_strength.end_epoch(valid_loss, ranks, score)
        else:
            self.auto_strength.update(train_loss, valid_loss, ranks, score)

    # --- cuts and copies -------------------------------------------------------------------------------

    def _follow_together(self, decision: Decision | None, when: str) -> None:
        """Apply the decision that all ranks have received, and check that they hold the same structure afterwards."""
        if decision is None:
            return
        if decision:
            self.follow(decision)
        assert self.structure is not None
        held = self.replicas.to("compare what is cut").all_gather([self.plan.digest, self.structure.widths])
        others = [str(rank) for rank, structure in enumerate(held) if structure != held[0]]
        if others:
            raise self.replicas.error(
                f"after {when} rank(s) {', '.join(others)} hold a network of another structure than rank 0 "
                f"(digests {[digest for digest, _ in held]}); a device or the network between them is faulty"
            )

    @torch.no_grad()
    def follow(self, decision: Decision) -> Cut:
        """Apply a pruning decision to the model, the optimizer's state, and all methods."""
        with self._copyable():
            if self.average is not None:
                self.average.apply_writes()
            shifts: Mapping[str, Tensor] = {}
            if decision.head is not None:
                cut: Cut = model_traits(self.model).keep_head(decision.head, self._optimizer)
                if self.structure is not None:
                    self.structure.version += 1  # so that a pruner's penalty is rebuilt
                self.copies.keep(decision.head)
            else:
                assert self.structure is not None
                if self._optimizer is not None:
                    optimizer_traits(self._optimizer).before_cut()
                shifts = decision.shift(self.structure)
                apply = self.structure.apply if self.pruner is None else self.pruner.cut
                with nullcontext() if self.shards is None else self.shards.changing_shapes():
                    cut = apply(decision.plan, self._optimizer)
                self.copies.follow(cut, shifts)
            self.followed(cut, shifts)
        self.last_decision = decision
        return cut

    def followed(self, cut: Cut, shifts: Mapping[str, Tensor]) -> None:
        """Notify all methods except the pruner that the model was pruned, and of the bias shifts made before."""
        self.regularizers.restructured()
        for hook in self.step_hooks():
            hook.after_shift(shifts)
            hook.after_cut(cut)
        self.wrappers.follow(cut)
        self.replicas.restructure(cut, shifts)
        self.version += 1

    def export_copy(self, cut: Callable[[nn.Module], None] | None = None) -> nn.Module:
        """Return a copy of the model made of standard layers, with the final weights. `cut` prunes it further."""
        example = None if self.setting.inputs is None else self.example_on_device()
        return self._exporter.export(self.step_hooks(), example, cut)

    def pruned_copy(self, plan: Plan | None = None, *, lazy: bool = True) -> nn.Module:
        """Return a model with the layers and sizes of an export, after one more cut if a plan is given.

        With `lazy`, its frozen weights take no memory: it can be counted, but not timed.
        """
        assert self.structure is not None
        return self._exporter.pruned_copy(self.structure, plan or Plan(), lazy=lazy)

    # --- state -----------------------------------------------------------------------------------------

    def state_parts(self) -> dict[str, Any]:
        """Return the methods' state by name, without the parts that this training does not have.

        To resume, load "regularizers" into the uncut model, since a teacher is a copy of that. Then call :meth:`cut_to`
        with "plan" and "head", and load the weights and the optimizer's state. "acting" comes last.
        """
        optional = {
            "head": self.head,
            "plan": None if self.structure is None else self.plan.as_dict(),
            "regularizers": self.regularizers.state_dict() or None,
            "auto_strength": self.auto_strength.state_dict() or None,
        }
        parts = {name: state for name, state in optional.items() if state is not None}
        return {**parts, **self.cuts.state_dict(), "acting": [hook.state_dict() for hook in self.acting]}

    def load_regularizers(self, parts: Mapping[str, Any]) -> None:
        """Load the regularizers and their strengths. Raises ValueError if a teacher or a strength is another."""
        self.regularizers.load_state_dict(parts.get("regularizers", {}))
        self.auto_strength.load_state_dict(parts.get("auto_strength", {}))

    def cut_to(self, parts: Mapping[str, Any]) -> None:
        """Prune the model to a saved "plan" in one cut, and to a saved "head".

        The model is always built at full size, so there is one way to build it, and the code that prunes optimizer and
        exchange in training also does so here. Rejected: storing the shapes of all layers.
        """
        saved, method = Plan.from_dict(parts.get("plan") or {}), self.unit_removal
        if saved and self.structure is None and method is not None:  # there is no optimizer yet
            example = self.example_on_device()
            with self._copyable():
                self.structure = checked_structure(
                    self.model, example, example, method.units, lambda _: None, method.declared_calls
                )
        if self.structure is not None:
            saved = self.structure.with_whole_blocks(saved)
        missing = plan_between(self.plan, saved)
        if missing and self.structure is not None:
            self.follow(Decision(missing))
        if parts.get("head") != self.head:
            self.follow(Decision(head=parts["head"]))

    def restore_options(self, state: Mapping[str, Any], create_optimizer: Callable[[], Optimizer] | None) -> None:
        """Continue with the `attention` and the `units` that a saved training began with."""
        parameters, optimizer = set(self.model.parameters()), self._optimizer
        has_new_layers = self._restore_layers(state)
        if optimizer is None:
            return
        if has_new_layers:
            with preserve_rng_state(self.model):
                replace_parameters(optimizer, self.model, parameters, create_optimizer)
                self._optimizer_hooks.acting = self._create_step_hooks(optimizer)
            reserve_for_optimizer(self.model, optimizer)
        method, units = self.unit_removal, tuple(state["units"])
        if method is None or (method.units == units and not has_new_layers):
            return
        assert self.structure is not None
        if self.plan:
            check_same_sets(self.structure, method.units, units)
            return
        restored = replace(method, units=units)  # type: ignore[type-var]  # all its subclasses have the option
        self.methods[self.methods.index(method)] = restored
        self._create_pruner(restored, optimizer, lambda _: None)
        self._optimizer_hooks.pruner = self.pruner
        if self.distillation is not None and isinstance(self.pruner, StepPruner):
            self.distillation.match_features(self.structure, self.pruner.remaining_share)

    def _restore_layers(self, state: Mapping[str, Any]) -> bool:
        """Give an uncut model the layers and masks of a saved training, if that has fewer. Return whether it has."""
        with self._copyable(), preserve_rng_state(self.model):
            saved = [method_of_state(method, state, self.model, self.setting) for method in self.methods]
            changed = [method for method, own in zip(saved, self.methods, strict=True) if method is not own]
            if has_other_batch_norms(state, self.model, self._first_setting):
                self._first_setting = replace(self._first_setting, without_batch_norm=())
                changed = [method for method in saved if method.adds_scaling or method in changed]
            if not changed:
                return False
            if self.head is not None or self.plan:
                raise ValueError(
                    f"this state's {changed[0].name} gave the model other layers, and this training has already "
                    f"removed units; prepare the model again (a sparse one with resuming=True), then load the state"
                )
            if self.sparsifier is not None:
                self.sparsifier.finalize(self.model)
            for method in changed:
                convert_again(self.model, method, self._first_setting)
            self.methods = saved
            self._create_sparsifier()
        self.regularizers.restructured()
        self.wrappers.rebuild()
        return True
