"""`Training`, which `prepare` returns: the interface of all methods to a training loop.

It has the steps, the epochs and the export; the other modules of this package do the work.
"""

from __future__ import annotations

import copy
import logging
import os
import warnings
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

import torch
from torch import distributed

from structlearn.alrao import Alrao
from structlearn.interfaces.process_group import Collectives, broadcast_value, is_distributed
from structlearn.methods.exchange import ExchangeMethod
from structlearn.methods.unit_pruning import UnitPruning
from structlearn.pruning import Pruner
from structlearn.pruning.cut_decision import Decision
from structlearn.sparse.sparsifier import reset_optimizer_state
from structlearn.torch_utils.example_inputs import call_with_arguments, example_arguments
from structlearn.training.compatibility import (
    check_methods,
)
from structlearn.training.epoch_end import Epoch
from structlearn.training.model_export import finish_export
from structlearn.training.resumable_model import ResumableModel
from structlearn.training.training_loss import TrainingLoss

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor, nn

    from structlearn.methods.method import Method, Setting
    from structlearn.sparse.weight_scores import Batches
    from structlearn.training.task_losses import Criterion


class Training(ResumableModel):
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
        self._loss = TrainingLoss.for_model(model, setting.task, criterion)
        check_methods(methods, criterion=self._loss.is_custom)
        if not self.exchanges_weights and any(isinstance(each, ExchangeMethod) for each in methods):
            raise ValueError("local_sgd and gossip need a DistributedTraining; create it with structlearn.prepare")
        super().__init__(model, methods, setting, seed)

    # --- ranks: a loop that uses these also runs with `local_sgd` or `gossip` --------------------------

    @property
    def rank(self) -> int:
        """The number of this process in the torch.distributed group; 0 without one."""
        return distributed.get_rank() if is_distributed() else 0

    @property
    def world_size(self) -> int:
        """The number of processes in the torch.distributed group; 1 without one."""
        return distributed.get_world_size() if is_distributed() else 1

    @property
    def local_rank(self) -> int:
        """The number of this process on its machine, as torchrun has announced it; 0 without a group."""
        return int(os.environ.get("LOCAL_RANK", "0")) if is_distributed() else 0

    @property
    def exchange_statistics(self) -> dict[str, Any]:
        """What `local_sgd` or `gossip` has exchanged; empty without them."""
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
        if self._estimate is not None and not torch.compiler.is_compiling():
            self._estimate.stop()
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

    def end_epoch(self, score: float, *, valid_loss: float | None = None) -> Epoch:
        """Report an epoch's validation score. A pruning method then removes units and updates its phase.

        In a torch.distributed group, all ranks call this, and rank 0 decides for all of them.

        Args:
            score: Validation accuracy of the current model; for a regression, the negative loss.
            valid_loss: The mean of :meth:`loss` on validation samples, never on test samples. Strengths that are `auto`
                need it, and are updated now. The ranks' values are averaged.
        """
        self._check_ready()
        self._check_manual_updates()
        if self.strengths:
            if valid_loss is None:
                raise ValueError(
                    f"auto sets {', '.join(self.strengths)} from the validation loss; pass it: "
                    f"run.end_epoch(score, valid_loss=...)"
                )
            with self._training_weights(detaches=False):
                self._adjust_strengths(float(valid_loss))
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

    def _adjust_strengths(self, valid_loss: float) -> None:
        self.auto_strength.end_epoch(valid_loss, Collectives(self._model_device()))

    @property
    def strengths(self) -> dict[str, float]:
        """The current value of each strength that is `auto`, such as ``{"shade_strength": 0.03}``."""
        return dict(self.auto_strength.strengths)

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
        self._check_manual_updates()
        with self._training_weights():
            self._prune_weights(batches)
            self.start_again()
        if self.sparsifier.levels[-1].emptied:
            remedy = ', or give scope="layer"' * any(getattr(each, "scope", "") == "global" for each in self.methods)
            logging.getLogger(__name__).warning("%s%s", self.sparsifier.levels[-1].guard_warning(), remedy)
        return True

    def start_again(self) -> None:
        """Reset the state of the optimizer and the methods, after the model was rewound to its initial weights."""
        with self._training_weights():
            if self._optimizer is not None:
                reset_optimizer_state(self._optimizer)
                for group, rate in zip(self._optimizer.param_groups, self._initial_lrs, strict=False):
                    group.update(copy.deepcopy(rate))
            for hook in self.acting:
                hook.start_again()
        self.auto_strength.start_again()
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

    # --- results ---------------------------------------------------------------------------------------

    def export_model(self, size: float | str | None = None) -> nn.Module:
        """Return the trained model as a copy made of standard torch layers, in evaluation mode.

        It has the averaged weights of `auto`, `ema` or `swa`, scalings and switches folded into the weights, Alrao's
        best head, and no regularizers. Removed blocks are deleted where that is safe, and a model of transformers gets
        the configuration of its pruned sizes if there is one. Training can continue afterwards.

        If folding would change the outputs, as for a switch behind a layer with a hook, it warns and does not fold.

        Args:
            size: One of the `sizes` of `budget`; by default the current one. An earlier size's model is on the CPU.

        Raises:
            ValueError: the training has no such size, or has not come to it.
        """
        self._pruned.load_now()
        if size is not None:
            if self._sizes is None:
                raise ValueError(f"got the size {size}, but this training has no sizes; see methods.budget(sizes=...)")
            if (kept := self._sizes.get(size)) is not None:
                return finish_export(kept, self.setting.inputs, self.methods)
        self._check_manual_updates()
        has_stepped = self._optimizer is not None and bool(self._optimizer.state)
        never_cut = isinstance(self.pruner, Pruner) and not self._tracker.epochs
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
        cut = None if self._step_cuts is None else partial(self._step_cuts.cut_copy_to_budget, size=size)
        model = self._exporter.export(self._cut_followers(), self._example_if_given(), cut)
        return finish_export(model, self.setting.inputs, self.methods)

    plain = export_model
