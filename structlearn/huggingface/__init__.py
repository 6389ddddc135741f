"""transformers' `Trainer` for a prepared model. Nothing imports this module, so transformers stays optional."""

import json
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import fields
from pathlib import Path
from typing import Any, Final

import torch
import transformers
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.optim import Optimizer
from transformers.trainer_utils import get_last_checkpoint

from structlearn.arguments.signatures import read_signature
from structlearn.budget import StepPruner
from structlearn.huggingface.huggingface_job import OLD_TRANSFORMERS, JobCallback
from structlearn.interfaces.process_group import Collectives
from structlearn.interfaces.weight_average import WeightAverage
from structlearn.methods.optimizer_method import find_optimizer_method
from structlearn.methods.unit_pruning import UnitRemoval
from structlearn.migrations.trainer_checkpoint import upgrade_trainer_state
from structlearn.structure.uncut_sizes import was_cut
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.restore_state import override_attribute, preserve_modes
from structlearn.torch_utils.sparse_gradients import clip_gradient_norm
from structlearn.torch_utils.state_tree import flatten_state, unflatten_state
from structlearn.training import Training
from structlearn.training.prepare_model import model_inputs

__all__ = ["JobCallback", "Trainer"]

STATE_FILE: Final = "structlearn.safetensors"
"""The file in each of Trainer's checkpoints that holds the methods' state."""
OPTIMIZER_ARGUMENTS: Final = (
    "learning_rate", "lr_scheduler_type", "lr_scheduler_kwargs", "warmup_steps", "warmup_ratio", "weight_decay",
    "optim", "optim_args", "adam_beta1", "adam_beta2", "adam_epsilon",
)  # fmt: skip
"""Trainer's arguments that have no effect with `auto` and `schedule_free`."""


class Trainer(transformers.Trainer):  # type: ignore[misc]
    """transformers' Trainer, which takes the result of :func:`structlearn.prepare` in place of the model.

    For example::

        run = structlearn.prepare(model, m.label_smoothing(), m.ema(), example=batch)
        trainer = Trainer(run, args, train_dataset=train, eval_dataset=valid)
        trainer.train()
        trainer.save_model("final")               # run.export_model()

    The optimizer is the one that `args` describe, unless ``run.optimizer(...)`` was called before, or a method has its
    own. `auto` and `schedule_free` get no schedule, and their averaged weights are evaluated and saved.
    A pruning method takes each evaluation as the end of an epoch, with `metric_for_best_model` or else the loss.
    One that prunes to a size needs no evaluations, and gets the number of steps from Trainer.
    Strengths that are `auto` follow `eval_loss`, so `eval_dataset` must not be the test set.
    Only methods that Trainer documents for subclasses are overridden: its callbacks can neither give a loss the model's
    own, nor restore the shape of a pruned model before its weights are loaded.

    - `max_grad_norm` clips before penalties add their gradients; the method `clip` clips afterwards.
    - With accumulation or several processes, each batch counts by its labels that are not -100.
    - `evaluate` and `predict` use the average of `ema` or `swa`, and Alrao's mixture. The schedule multiplies Alrao's
      rates.
    - `train` trains all levels of a `ticket`, and stops when a pruning method has finished its fine-tuning.
    - Checkpoints hold the methods' state. Resume after the same `prepare`, with ``resuming=True`` if it would draw
      other masks.
    - ``from_pretrained`` loads the result of `save_model` if a configuration can describe it: give `budget`
      ``uniform=True``, and masks ``remove_units=False``. Otherwise use :func:`structlearn.save_pruned`.

    These are refused:

    - `compute_loss_func` (give `prepare` a `criterion`), `label_smoothing_factor`, DeepSpeed, FSDP and DataParallel.
      Trainer chooses DataParallel if one process sees several GPUs: set ``CUDA_VISIBLE_DEVICES=0``.
    - A rate, schedule or optimizer in `args` beside `auto` or `schedule_free`.
    - Several processes with `alrao`, `ticket` or structured pruning; `local_sgd`, `gossip` and `async_mean`.
    - Structured pruning with `load_best_model_at_end`, or with neither a size nor evaluations.

    Args:
        run: The prepared model.
        *arguments: Trainer's arguments after the model.
        **options: Trainer's arguments by name.

    Raises:
        ValueError: an argument would bypass a method.
    """

    def __init__(self, run: Training, *arguments: Any, **options: Any) -> None:
        if not isinstance(run, Training):
            raise TypeError(f"this Trainer takes the result of structlearn.prepare, got a {type(run).__name__}")
        if run.exchanges_weights:
            raise ValueError(
                "Trainer connects its processes with DistributedDataParallel, and saves on one of them; leave "
                "local_sgd, gossip and async_mean out, or write the loop yourself"
            )
        if not hasattr(transformers.Trainer, "get_batch_samples"):
            raise ImportError(OLD_TRANSFORMERS)
        self.run = run
        inner = model_traits(run.model).model
        self._is_wrapped = inner is not run.model
        """Whether a method's wrapper must be called in place of the model that Trainer knows."""
        super().__init__(inner, *arguments, **options)
        _check_arguments(self)
        self.compute_loss_func = run.loss  # with one, Trainer leaves the weights of accumulated batches to compute_loss
        if self._is_wrapped or self.args.fp16_full_eval or self.args.bf16_full_eval:
            run.model.to(self.args.device)  # Trainer would do so later, or not for all of it
        self.optimizer: Optimizer = self._hooked_optimizer()
        self.lr_scheduler: Any
        if self._average is not None and self.lr_scheduler is None:
            self.lr_scheduler = transformers.get_constant_schedule(self.optimizer)
        if run.strengths and self.args.eval_strategy == "no":
            raise ValueError(
                f"auto sets {', '.join(run.strengths)} from the validation loss, and Trainer would not evaluate; give "
                f'it an eval_dataset of validation samples and eval_strategy="epoch"'
            )
        if run.strengths and isinstance(self.eval_dataset, dict):
            raise ValueError(
                f"auto sets {', '.join(run.strengths)} from one validation loss, and eval_dataset is a dict; give the "
                f"validation samples alone, and pass other sets to trainer.evaluate"
            )
        if run.pruner is not None or run.strengths:
            self.add_callback(_EpochEnds(run))

    def _hooked_optimizer(self) -> Optimizer:
        """Return the optimizer whose steps call the methods."""
        run, given = self.run, self.optimizer
        if run.active_optimizer is None:
            if given is None and find_optimizer_method(run.methods) is not None:
                return run.optimizer()
            return run.begin(self.create_optimizer())
        if given not in {None, run.active_optimizer} or self.optimizer_cls_and_kwargs is not None:
            raise ValueError("this training has an optimizer already, from run.optimizer(...); give Trainer no other")
        return run.active_optimizer

    # --- one step --------------------------------------------------------------------------------------

    def get_batch_samples(self, epoch_iterator: Any, num_batches: int, device: torch.device) -> tuple[list[Any], Any]:
        """Return the batches of a step, and the number of their targets, averaged over the processes."""
        batches, _ = super().get_batch_samples(epoch_iterator, num_batches, device)
        count = sum((self._count_targets(each).to(device) for each in batches), torch.zeros((), device=device))
        return batches, Collectives(device).all_reduce(count) / self.args.world_size

    def compute_loss(
        self,
        model: nn.Module,
        inputs: Mapping[str, Any],
        return_outputs: bool = False,
        num_items_in_batch: Any = None,
    ) -> Any:
        """Return ``run.loss`` of a batch; in training, times the batch's fraction of the targets of its step."""
        if self._is_wrapped:
            model = self.run.model.train(self.model.training)
        outputs = model(**model_inputs(self.model, inputs))
        loss = self.run.loss(outputs, inputs.get("labels"))
        if self.model.training and num_items_in_batch is not None:
            count = self._count_targets(inputs)
            loss = torch.where(count > 0, loss * torch.where(count > 0, count / num_items_in_batch, 0.0), 0.0)
        if isinstance(outputs, Tensor):  # Trainer would take the first sample's outputs for a loss
            outputs = {"logits": outputs}
        return (loss, outputs) if return_outputs else loss

    def _count_targets(self, batch: Mapping[str, Any]) -> Tensor:
        """Return the number of terms in a batch's mean loss: of its labels or, without these, of its samples."""
        if isinstance(labels := batch.get("labels"), Tensor):
            return self.run.count_targets(labels)
        first = next(each for each in batch.values() if isinstance(each, Tensor) and each.dim())
        return torch.full((), len(first), device=first.device)

    # --- training and evaluation -----------------------------------------------------------------------

    def train(self, resume_from_checkpoint: str | bool | None = None, *arguments: Any, **options: Any) -> Any:
        """Train as Trainer does; a lottery ticket once for each level. A checkpoint also restores the methods."""
        if "device" not in read_signature(transformers.Trainer.get_batch_samples).parameters:
            raise ImportError(OLD_TRANSFORMERS)  # only here, because such a version can evaluate and save
        checkpoint = resume_from_checkpoint
        if checkpoint is True:
            checkpoint = get_last_checkpoint(self.args.output_dir) or True  # without one, Trainer raises the error
        if checkpoint and checkpoint is not True:
            self._load_methods(Path(checkpoint))
        while True:
            with self._clipping_after_measurement():
                result = super().train(checkpoint, *arguments, **options)
            if self.args.load_best_model_at_end and self.state.best_model_checkpoint is not None:
                self._load_methods(Path(self.state.best_model_checkpoint))
            if self.run.sparsifier is None or not self.run.next_level():
                return result
            checkpoint = None

    @contextmanager
    def _clipping_after_measurement(self) -> Iterator[None]:
        """Apply `max_grad_norm` inside the optimizer's step, because `auto` measures the unclipped gradient."""
        limit = self.args.max_grad_norm
        if not self.run.rate_control.chooses_lr or not limit or limit < 0:
            yield
            return

        def clip(*_: Any) -> None:
            clip_gradient_norm(self.run.model.parameters(), limit)

        optimizer = self.run.active_optimizer
        assert optimizer is not None
        with optimizer.register_step_pre_hook(clip), override_attribute(self.args, "max_grad_norm", 0.0):
            yield

    def log(self, logs: dict[str, float], *arguments: Any, **options: Any) -> None:
        """Log as Trainer does; the learning rate of `auto` is the one that it has chosen."""
        if self.run.rate_control.chooses_lr and "learning_rate" in logs:
            logs["learning_rate"] = self.run.learning_rate
        super().log(logs, *arguments, **options)

    def evaluation_loop(self, *arguments: Any, **options: Any) -> Any:
        """Evaluate or predict, with the averaged weights of `ema` or `swa`; the model itself loads those of `auto`."""
        needs_average = self.run.average is not None and not self.run.average.in_optimizer
        with self.run.evaluation_weights(local=True) if needs_average else nullcontext():
            return super().evaluation_loop(*arguments, **options)

    def prediction_step(self, model: nn.Module, *arguments: Any, **options: Any) -> Any:
        """Predict a batch; with Alrao, by the mixture of its heads."""
        model = self.run.model.eval() if self._is_wrapped else model
        return super().prediction_step(model, *arguments, **options)

    # --- files -----------------------------------------------------------------------------------------

    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        """Save ``run.export_model()``. A checkpoint gets the layers as they are trained, and the methods' state."""
        if _internal_call and output_dir is not None:
            super().save_model(output_dir, _internal_call)
            if self.args.should_save:
                self._save_methods(Path(output_dir))
            return
        model = self.run.export_model()
        if was_cut(model):
            warnings.warn(
                "units were removed, and no configuration has the sizes of the layers, so from_pretrained cannot load "
                "the model; save it with structlearn.save_pruned(run, folder), or give uniform=True to budget, or "
                "remove_units=False to a method that prunes single weights",
                stacklevel=2,
            )
        with override_attribute(self, "model", model):
            super().save_model(output_dir, _internal_call)

    @property
    def _average(self) -> WeightAverage | None:
        """The average that the optimizer holds, which the model loads by itself."""
        average = self.run.average
        return average if average is not None and average.in_optimizer else None

    def _save_methods(self, checkpoint: Path) -> None:
        """Write all that Trainer does not save itself."""
        state = self.run.state_dict()
        state["model"] = self._unsaved_tensors(checkpoint)
        del state["optimizer"]
        skeleton, tensors = flatten_state(state)
        copies = {name: each.to("cpu", copy=True).contiguous() for name, each in tensors.items()}
        save_file(copies, checkpoint / STATE_FILE, metadata={"skeleton": json.dumps(skeleton)})

    def _unsaved_tensors(self, checkpoint: Path) -> dict[str, Tensor]:
        """Return the model's state that Trainer would not load from a checkpoint, without frozen parameters.

        That is Alrao's own, and the weights that `save_pretrained` renames, such as most of a ViT's.
        """
        names: set[str] = set()
        for path in checkpoint.glob("model*.safetensors"):
            with safe_open(path, "pt") as file:
                names.update(file.keys())
        saved = [each for name, each in self.model.state_dict(keep_vars=True).items() if name in names]
        skipped = {*map(id, saved), *(id(each) for each in self.model.parameters() if not each.requires_grad)}
        tensors, values = self.run.model.state_dict(keep_vars=True), self.run.model.state_dict()
        return {name: values[name] for name, tensor in tensors.items() if id(tensor) not in skipped}

    def _load_methods(self, checkpoint: Path) -> None:
        """Restore the methods' state, and give the model the shape that it has in a checkpoint."""
        if not (path := checkpoint / STATE_FILE).is_file():
            raise ValueError(
                f"{checkpoint} has no {STATE_FILE} with the methods' state; resume from a checkpoint of this Trainer, "
                f"or load the weights with from_pretrained and prepare that model"
            )
        with safe_open(path, "pt") as file:
            state = unflatten_state(json.loads(file.metadata()["skeleton"]), load_file(path))
        state = upgrade_trainer_state(state)
        self.run.load_state_dict(state, partial=True)
        if self._average is not None and state["leads"] is not None:
            with preserve_modes(self.run.model):
                self.run.model.train()
                for name, lead in self._average.leads().items():
                    lead.copy_(state["leads"].get(name, torch.zeros((), device="cpu")))


def _check_arguments(trainer: Trainer) -> None:
    """Raise ValueError for an argument of a Trainer that would bypass a method."""
    run, args = trainer.run, trainer.args
    if trainer.compute_loss_func is not None:
        raise ValueError("compute_loss_func would replace the methods' loss; give it as prepare(..., criterion=...)")
    if args.label_smoothing_factor:
        raise ValueError("label_smoothing_factor has no effect on the methods' loss; give methods.label_smoothing()")
    _check_devices(trainer)
    _check_optimizer_arguments(trainer)
    pruning = next((each for each in run.methods if isinstance(each, UnitRemoval)), None)
    if pruning is not None:
        _check_pruning_arguments(trainer, pruning)


def _check_devices(trainer: Trainer) -> None:
    """Raise ValueError for a way of using several GPUs that the methods do not allow, and name one that they do."""
    run, args = trainer.run, trainer.args
    has_levels = run.sparsifier is not None and run.sparsifier.planned > 1
    removes_units = any(isinstance(method, UnitRemoval) for method in run.methods)
    needs_one_process = removes_units or has_levels or model_traits(run.model).has_heads
    remedy = "use one process and one GPU (CUDA_VISIBLE_DEVICES=0 python ...), or "
    if needs_one_process:
        remedy += "a loop of your own with run.wrap(DistributedDataParallel)"
    else:
        remedy += "start one process for each GPU with torchrun"
    if trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:
        raise ValueError(
            f"DeepSpeed and FSDP work on copies of the weights, which bypasses the methods; without them, {remedy}"
        )
    if args.n_gpu > 1:
        raise ValueError(
            f"Trainer sees {args.n_gpu} GPUs and would use DataParallel, which works on copies of the weights and "
            f"bypasses the methods; {remedy}"
        )
    if args.world_size > 1 and needs_one_process:
        raise ValueError(
            f"Trainer cannot wrap the model again for several processes, as alrao, ticket and the methods that remove "
            f"units need; {remedy}"
        )


def _check_pruning_arguments(trainer: Trainer, method: UnitRemoval) -> None:
    """Raise ValueError for an argument of a Trainer that does not suit a method that removes units."""
    args, name = trainer.args, method.name
    if args.load_best_model_at_end:
        raise ValueError(f"load_best_model_at_end cannot bring back the units that {name} has removed; leave it out")
    if method.size_target is not None:
        return
    if args.eval_strategy == "no":
        raise ValueError(f"{name} removes units after evaluations, and there are none; set eval_strategy")
    if isinstance(trainer.eval_dataset, dict) and args.metric_for_best_model is None:
        raise ValueError(f"{name} needs one score, and there are several evaluation sets; set metric_for_best_model")


def _check_optimizer_arguments(trainer: Trainer) -> None:
    """Raise ValueError for an optimizer, or an option of one, that `auto` or `schedule_free` would ignore."""
    method = find_optimizer_method(trainer.run.methods)
    if method is None or not method.averages_weights:
        return
    name = method.name
    if trainer.optimizer not in {None, trainer.run.active_optimizer} or trainer.optimizer_cls_and_kwargs is not None:
        raise ValueError(f"{name} has an optimizer of its own; give Trainer no other")
    defaults = {each.name: each.default for each in fields(trainer.args) if each.name in OPTIMIZER_ARGUMENTS}
    values = {key: getattr(trainer.args, key) for key in defaults}
    if given := [key for key, value in values.items() if value and value not in (defaults[key], "constant")]:
        raise ValueError(
            f"{name} has an optimizer of its own and needs no schedule, so {', '.join(given)} would have no effect; "
            f"leave that out of TrainingArguments, and give options such as weight_decay to methods.{name}(...)"
        )


class _EpochEnds(transformers.TrainerCallback):  # type: ignore[misc]
    """Starts a pruner, ends an epoch at each evaluation that follows training steps, and stops once pruning is done."""

    def __init__(self, run: Training) -> None:
        self._run, self._is_due = run, False

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Give a method that prunes to a size the number of steps, unless it has that from the user or a checkpoint."""
        pruner = self._run.pruner
        if isinstance(pruner, StepPruner) and not pruner.steps and self._run.setting.steps is None:
            self._run.set_steps(state.max_steps)

    def on_step_end(self, *_: Any, **_named: Any) -> None:
        """Note that there is something new to evaluate."""
        self._is_due = True

    def on_train_end(self, *_: Any, **_named: Any) -> None:
        """Ignore the user's later evaluations."""
        self._is_due = False

    def on_evaluate(self, args: Any, state: Any, control: Any, metrics: Mapping[str, float], **_: Any) -> None:
        """End an epoch with the evaluation's score."""
        key = "eval_" + (args.metric_for_best_model or "loss").removeprefix("eval_")
        if self._is_due and key in metrics:
            self._is_due = False
            is_higher_better = args.metric_for_best_model is not None and args.greater_is_better
            score = metrics[key] if is_higher_better else -metrics[key]
            if self._run.end_epoch(score, valid_loss=metrics.get("eval_loss")).phase == "done":
                control.should_training_stop = True
