"""`Training`, which `prepare` returns: the interface of all methods to a training loop.

The core (``core.py``) does the work, and ``user_loop/`` follows what the script does between these calls.
"""

import logging
import os
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any, ClassVar, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.arguments.checks import check_count
from structlearn.inspection.weight_decay import Decay
from structlearn.interfaces.process_group import is_distributed
from structlearn.methods import auto
from structlearn.methods.exchange import ExchangeMethod
from structlearn.methods.method import Method, Setting
from structlearn.methods.rules import defaults_to_auto
from structlearn.pruning import Pruner
from structlearn.pruning.cut_decision import Decision
from structlearn.pruning.pruner_adapter import PrunerAdapter
from structlearn.sparse.weight_scores import Batches
from structlearn.structure import Cut
from structlearn.torch_utils.example_inputs import Example
from structlearn.torch_utils.fsdp_modules import reshard
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.restore_state import override_attribute
from structlearn.training.compatibility import check_methods, check_sharding
from structlearn.training.core import TrainingCore
from structlearn.training.model_export import finish_export
from structlearn.training.optimizer_factory import create_optimizer, optimizer_decay
from structlearn.training.task_losses import Criterion
from structlearn.training.training_loss import TrainingLoss
from structlearn.training.user_loop.handover import Handover
from structlearn.training.user_loop.loop import UserLoop
from structlearn.training.user_loop.saved_state import SavedState
from structlearn.training.wrappers import WrappedModel


class Epoch(NamedTuple):
    """Result of :meth:`structlearn.Training.end_epoch`."""

    changed: bool
    """Whether this call has removed units; on the way to a size, optimizer steps do that instead."""
    best: bool
    """Whether this was the best epoch so far: keep a copy of the model, by ``run.export_model()``.

    With a pruning method, only fine-tuning epochs count.
    """
    phase: str
    """``pruning``, ``fine_tuning`` or ``done``; empty without a pruning method."""


class Training(TrainingCore):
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

    exchanges_weights: ClassVar[bool] = False
    """Whether the class implements the exchanges, such as `gossip`."""
    _has_warned_of_floor = False

    def __init__(
        self,
        model: nn.Module,
        methods: Sequence[Method],
        setting: Setting,
        *,
        criterion: Criterion | None = None,
        seed: int | None = None,
    ) -> None:
        self._loss = TrainingLoss.for_model(model, setting.task, criterion)
        check_methods(methods, criterion=self._loss.is_custom)
        if not self.exchanges_weights and any(isinstance(each, ExchangeMethod) for each in methods):
            raise ValueError("exchanges need a DistributedTraining; create it with structlearn.prepare")
        super().__init__(model, methods, setting, seed)
        self.inputs = self._loop = self._create_loop()
        self._state = SavedState(self._loop)

    def _create_loop(self) -> UserLoop:
        return UserLoop(self, self._loss.of_task)

    # --- the optimizer ---------------------------------------------------------------------------------

    def refuse_bypass(self) -> None:
        """Make it an error to train the model without :meth:`optimizer` or :meth:`begin`, if methods need them."""
        self._loop.watch_model()

    def optimizer(
        self, make: Callable[..., Optimizer] | None = None, *, decay: Decay = "all", **options: Any
    ) -> Optimizer:
        """Create the model's optimizer, with the hooks of all methods on its steps.

        Parameters that are unfrozen later join it, unless you add them yourself or another optimizer trains them. Its
        `state_dict` also holds the state of the methods, so that and the model's resume the training.

        Args:
            make: An optimizer class or factory, called with the parameters and `options`. The default is that of a
                method (`auto`, Alrao), and `auto` for `scalp`, `norm` or `bn_lasso` with a `target`; otherwise SGD, at
                0.02 with the momentum 0.9. Scaled layers (:mod:`structlearn.scala`) get SGD at the rate 1. They also
                get the default rate of a run from torch's SGD, Adam, AdamW, Adagrad and RMSprop.
            decay: Parameters that the option `weight_decay` applies to: "all", or "weights", which excludes biases and
                normalization layers.
            **options: Options of the optimizer. `weight_decay` may be "auto": see :meth:`end_epoch`.

        Raises:
            ValueError: the optimizer is incompatible with the methods, or lacks parameters of the model.
        """
        reshard(self.model)
        is_left_open = make is None and not options and decay == "all" and self.active_optimizer is None
        # The saved state of an exchange could not follow a change of the optimizer.
        stays_sgd = self._first_setting.trained or self.exchanges_weights
        if is_left_open and not stays_sgd and defaults_to_auto(self.methods):
            self.methods.insert(0, auto())
            self._state.has_default_auto = True
        create = partial(create_optimizer, self.model, self.methods, make, options, decay=decay, seed=self._seed)
        optimizer = self.begin(create())
        self._loop.create_optimizer = create
        self._manage_own_optimizer(optimizer, decay)
        return optimizer

    def _manage_own_optimizer(self, optimizer: Optimizer, decay: Decay) -> None:
        assert self._loop.late is not None
        self._loop.late.decay = optimizer_decay(self.methods, decay)
        self._loop.evaluate_with_average(optimizer)

    def _begin_without_run(self, optimizer: Optimizer) -> Handover:
        """Begin for `structlearn.optimizer`, whose user may do whatever torch allows with an optimizer."""
        self.begin(optimizer)
        if any(method.has_own_optimizer for method in self.methods):
            self._manage_own_optimizer(optimizer, "all")
        return Handover(self._loop, optimizer, self.finish)  # its hook on the optimizer keeps it alive

    def begin(
        self,
        optimizer: Optimizer,
        samples: Callable[[], Example] | None = None,
        *,
        cuts: bool = True,
        warn: Callable[[str], None] | None = None,
    ) -> Optimizer:
        """Register the methods' hooks on an optimizer that was created for :attr:`model`, and return it.

        Args:
            optimizer: The optimizer.
            samples: Returns typical inputs, for a trial pruning and for `absorb`; by default the example.
            cuts: Whether optimizer steps make the cuts towards a size. If not, the caller makes them, and saves the
                methods' state itself.
            warn: Shows a warning about units that cannot be pruned; by default rank 0 logs it.
        """
        check_sharding(self.model, self.methods)
        super().begin(optimizer, samples, warn=warn)
        optimizer.register_step_post_hook(self._loop.manual_updates.stop)
        if cuts:
            self._optimizer_hooks.before_methods = self._loop.before_methods
            self._optimizer_hooks.is_step_empty = self._loop.is_step_empty
            self._loop.watch_optimizer(optimizer)
            self._state.watch_optimizer(optimizer)
        return optimizer

    def set_steps(self, steps: int) -> None:
        """Give the number of optimizer steps, if it was not known at :func:`prepare`; call it before the first step."""
        self.cuts.set_steps(check_count("steps", steps))
        self.setting = replace(self.setting, steps=steps)

    def _first_lr(self, optimizer: Optimizer) -> float:
        return super()._first_lr(optimizer) if self._loop.schedule is None else self._loop.schedule.factors()[0]

    # --- wrappers and copies ---------------------------------------------------------------------------

    def wrap(self, wrapper: Callable[..., nn.Module], /, *arguments: Any, **options: Any) -> WrappedModel:
        """Return :attr:`model` in a wrapper that is rebuilt whenever the model is pruned.

        Train with the result::

            model = run.wrap(DistributedDataParallel, device_ids=[rank])
            model = run.wrap(torch.compile)
            model = run.wrap(lambda model: torch.compile(DistributedDataParallel(model)))

        A plain DistributedDataParallel wrapper follows cuts too, unless it has its own process group or a communication
        hook. So does a plain ``torch.compile(run.model)``.

        On the way to a size, each cut clears torch's compiler caches. A compiled model runs eagerly between cuts that
        are fewer than 500 steps apart. ``model.compile()`` and compiled functions compile again after every cut.

        Args:
            wrapper: A class or function that takes the model and returns a module.
            *arguments: Its arguments after the model.
            **options: Its arguments by name.
        """
        return self.wrappers.add(partial(wrapper, self.model, *arguments, **options), lambda: self.cuts.is_cut_soon)

    def add_copy(self, other: nn.Module) -> None:
        """Register a copy of :attr:`model`, such as torch's AveragedModel, to be pruned whenever the model is.

        Otherwise its next update after a cut fails on the sizes of tensors. Save the copy's `state_dict` yourself, and
        load it after that of the training. `ema` and `swa` follow cuts by themselves.

        Raises:
            ValueError: it is not a copy of the model in its current shape.
        """
        self.copies.add(other)

    def followed(self, cut: Cut, shifts: Mapping[str, Tensor]) -> None:
        """Notify all methods except the pruner that the model was pruned, and of the bias shifts made before."""
        super().followed(cut, shifts)
        if self.cuts.final_fraction is not None:
            self.wrappers.warn_of_narrow_convolutions()

    def _copyable(self) -> AbstractContextManager[None]:
        return self._loop.copyable()

    # --- ranks: a loop that uses these also runs with `local_sgd` or `gossip` --------------------------

    @property
    def rank(self) -> int:
        """The number of this process in the torch.distributed group; 0 without one."""
        return self.replicas.rank

    @property
    def world_size(self) -> int:
        """The number of processes in the torch.distributed group; 1 without one."""
        return self.replicas.size

    @property
    def local_rank(self) -> int:
        """The number of this process on its machine, as torchrun has announced it; 0 without a group."""
        return int(os.environ.get("LOCAL_RANK", "0")) if is_distributed() else 0

    @property
    def exchange_statistics(self) -> dict[str, Any]:
        """What the ranks have exchanged; empty without an exchange."""
        return {}

    def consensus(self) -> AbstractContextManager[None]:
        """Return a context in which :attr:`model` represents all ranks, as it always does if they are synchronous."""
        return nullcontext()

    def finish(self) -> None:
        """Leave the same model on all ranks after the loop. Synchronous ranks have it already."""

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
        loss, task_loss = self._loss.in_training(self.model, self.regularizers, outputs, targets)
        self.auto_strength.observe_loss(task_loss)
        self.observe_loss(loss)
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

    def end_epoch(self, score: float, *, valid_loss: float | None = None) -> Epoch:
        """Report an epoch's validation score. A pruning method then removes units and updates its phase.

        In a torch.distributed group, all ranks call this, and rank 0 decides for all of them. With `auto`, it waits
        for the device, and recovers if the last steps have diverged.

        Strengths that are `auto` follow the validation loss minus the training loss. With N training `samples`, that
        gap counts as at least the smaller of 50 / N and 0.25. All ranks get the same strengths. Under
        DistributedDataParallel, a loop that resumes within an epoch gets slightly different ones.

        Args:
            score: Validation accuracy of the current model; for a regression, the negative loss. If it falls,
                strengths that are `auto` are lowered.
            valid_loss: The mean of :meth:`loss` on validation samples, never on test samples. Strengths that are `auto`
                need it, and are updated now. The ranks' values are averaged.
        """
        self._check_ready()
        self._loop.check_manual_updates()
        if self.strengths and valid_loss is None:
            raise ValueError(
                f"auto sets {', '.join(self.strengths)} from the validation loss; pass it: "
                f"run.end_epoch(score, valid_loss=...)"
            )
        return self._end_epoch(float(score), valid_loss)

    def _end_epoch(self, score: float, valid_loss: float | None) -> Epoch:
        loop = self._loop
        score = self.replicas.to("hear the score of the first rank").broadcast_value(score)
        is_better = score > loop.best_score
        loop.best_score = max(loop.best_score, score)
        with loop.training_weights(detaches=False):
            if not self.holds_result:  # otherwise the ranks have looked before they took their consensus
                self.rate_control.recover_if_diverged(inspects=True)
            if self.strengths and valid_loss is not None:
                self.adjust_strengths(score, float(valid_loss))
            if self.pruner is None or self.unit_removal is None:
                return Epoch(changed=False, best=is_better, phase="")
            loop.epochs += 1
            changed = self.prune_after_epoch(loop.epochs)
        self.cuts.observe_score(loop.epochs, score)
        if self.cuts.warning:
            self.warn(f"{self.unit_removal.name}: {self.cuts.warning}")
        loop.record_inputs()
        return Epoch(changed, self.pruner.best, self.pruner.phase)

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
        if self.cuts.next_level is None:
            return False
        self._loop.check_manual_updates()
        with self._loop.training_weights(), override_attribute(self._loop, "scoring_batches", batches):
            self.begin_level(0)
        level = self.sparsifier.levels[-1]
        warning = level.guard_warning() if level.emptied else self.sparsifier.lost_outputs_warning()
        if warning:
            if self.sparsifier.scope == "global":
                warning += ', or give scope="layer"'
            logging.getLogger("structlearn").warning("%s", warning)
        return True

    def start_again(self) -> None:
        """Reset the state of the optimizer and the methods, after the model was rewound to its initial weights."""
        super().start_again()
        self._loop.best_score = -inf

    def drop_heads(self, best: int | None = None) -> None:
        """Remove all of Alrao's heads but one, together with their state in the optimizer and the methods.

        In a torch.distributed group, all ranks call this, and rank 0 decides for all of them. Recreate any wrapper
        that is not from :meth:`wrap` afterwards.

        Args:
            best: Index of the head to keep; by default the one with the highest posterior. With `ema` or `swa`, that is
                the averaged posterior, by which the model is evaluated and exported.

        Raises:
            ValueError: alrao is not among the methods.
        """
        if not model_traits(self.model).has_heads:
            raise ValueError("only alrao has several output layers; leave drop_heads out")
        self._check_ready()
        self._keep_head(best)

    def _keep_head(self, head: int | None) -> None:
        if self.head is None:
            if head is None:
                with self.evaluation_weights(local=True):
                    head = model_traits(self.model).best_head()
            self.follow(Decision(head=self.replicas.to("hear which head stays").broadcast_value(head)))

    # --- results ---------------------------------------------------------------------------------------

    def export_model(self, size: float | str | None = None) -> nn.Module:
        """Return the trained model as a copy made of standard torch layers, except for MaxMin, in evaluation mode.

        It has the averaged weights of `auto`, `ema` or `swa`, scalings and switches folded into the weights, Alrao's
        best head, and no regularizers. Removed blocks are deleted where that is safe, and a model of transformers gets
        the configuration of its pruned sizes if there is one. Training can continue afterwards.

        If folding would change the outputs, as for a switch behind a layer with a hook, it warns and does not fold.
        Under `fully_shard`, all ranks call this, and each gets the whole model on the CPU.

        Args:
            size: One of the `sizes` of `budget`; by default the current one. An earlier size's model is on the CPU.

        Raises:
            ValueError: the training has no such size, or has not come to it.
        """
        self._loop.pruned.load_now()
        if size is not None:
            if self._loop.sizes is None:
                raise ValueError(f"got the size {size}, but this training has no sizes; see methods.budget(sizes=...)")
            if (kept := self._loop.sizes.get(size)) is not None:
                return finish_export(kept, self.setting.inputs, self.methods)
        self._loop.check_manual_updates()
        has_stepped = self._optimizer is not None and bool(self._optimizer.state)
        never_cut = isinstance(self.pruner, Pruner | PrunerAdapter) and not self._loop.epochs
        if never_cut and has_stepped and hasattr(self.model, "main_input_name"):
            warnings.warn(  # transformers' own Trainer has made the steps, most likely
                "no unit was removed, because run.end_epoch was never called; call it after each epoch, or train with "
                "structlearn.huggingface.Trainer",
                stacklevel=2,
            )
        if self.strengths and self.auto_strength.was_never_updated:
            warnings.warn(
                f"{', '.join(self.strengths)} was never adjusted, because auto has heard no validation loss; "
                f"call run.end_epoch(score, valid_loss=...) after each epoch",
                stacklevel=2,
            )
        if not self._has_warned_of_floor and (warning := self.auto_strength.floor_warning()):
            self._has_warned_of_floor = True
            self.warn(warning)
        cut = None if self._loop.sizes is None else partial(self._loop.sizes.cut_copy_to_budget, size=size)
        return finish_export(self.export_copy(cut), self.setting.inputs, self.methods)

    def state_dict(self) -> dict[str, Any]:
        """Return all state, as plain values and tensors: of the model, the optimizer and the methods."""
        return self._state.state_dict()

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
        self._state.load_state_dict(state, partial=partial)
