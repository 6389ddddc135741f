"""Choose the task of a run, and try it on one batch, so that a mismatch is reported before the first step."""

import inspect
import operator
from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields, replace
from functools import partial
from typing import Any, Final, NamedTuple, cast

import torch
from torch import Tensor, nn

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.custom_code import TaskSection
from structlearn.hpc.config.sections.data_common import ChannelAxis
from structlearn.hpc.config.user_code import call_user_function, describe_user_error
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.task.custom_loss import CustomLoss, build_custom_loss
from structlearn.hpc.task.custom_task import CustomTask, ModelLossTask
from structlearn.hpc.task.loss_reduction import Reduction, preserve_loss_state
from structlearn.hpc.task.plain_loss import LossFacts, RowLossTask, TreeLossTask
from structlearn.hpc.task.plain_loss_setup import inspect_loss
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.hpc.task.task import Task
from structlearn.methods.method import Task as TaskKind
from structlearn.regularizers import Regularizers
from structlearn.tasks.batch_tree import Batch, describe_tree, label_key, map_tensors, split_batch
from structlearn.tasks.model_call import ModelCall, forward_parameters
from structlearn.tasks.own_loss import OWN_LOSS_REPLACED, is_plain_multilabel_loss
from structlearn.tasks.target_kinds import TARGET_KINDS
from structlearn.torch_utils.model_outputs import find_logits, output_field
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.reductions import accumulation_dtype
from structlearn.torch_utils.restore_state import trial_pass
from structlearn.torch_utils.train_eval_modes import eval_modules, evaluating, set_train_mode

_CLASS_ADVICE: Final = ", number the classes from 0 (data.encode_targets: true), or set data.task: regression"
_INPUT_ADVICE: Final = (
    ". A custom model gets its inputs as they were collated; data.convert_inputs: true makes those of pairs float32 or "
    "int64 and divides uint8 by 255, and data.move_channels: auto puts an image's channels first"
)


class TaskData(NamedTuple):
    """What a task needs to know about the data."""

    kind: TaskKind
    outputs: int
    """Number of classes or targets; 0: as many as the model has."""
    scaler: TargetScaler | None = None
    """The scaler that has standardized the regression targets."""
    batch: Callable[[], Batch] | None = None
    """Returns a batch on the device, the same on all ranks; None if none is needed, or the task only predicts."""
    has_soft_labels: bool = False
    """Whether training batches have probabilities in place of classes, which a model's own loss may not take."""
    loss_facts: LossFacts | None = None
    """What a finished run has found of a custom loss that is not aligned."""
    field_axis: ChannelAxis = None
    """The axis of the fields in a sample's targets."""


def has_plain_loss(config: Config) -> bool:
    """Return whether a custom loss gets outputs and targets untouched. Alrao's heads give outputs of their own."""
    return config.loss is not None and not config.loss.is_aligned and not config.optimizer.has_unit_rates


def needs_trial_batch(config: Config, kind: TaskKind, *, is_tree: bool) -> bool:
    """Return whether a task is set up on a real batch. For the others, the shapes of the data say all."""
    return is_tree or config.task is not None or kind not in {"classification", "sequence", "regression"}


def build_task(
    config: Config,
    data: TaskData,
    model: nn.Module,
    call: ModelCall,
    regularizers: Regularizers | None = None,
    notify: Callable[[str], None] = lambda _: None,
    as_forward: Callable[..., Any] = operator.call,
    user: Any = None,
) -> Task:
    """Return the task: the user's, else that of a model that returns its own loss, else a built-in one.

    The model, the user's task and the random generators are left as they are.

    Args:
        config: the run.
        data: the kind of targets, and a batch.
        model: the model with its methods, on its device.
        call: how the model takes a batch.
        regularizers: the model's regularizers.
        notify: called with messages for the user.
        as_forward: see :class:`CustomTask`.
        user: the `user_object` of an earlier task for this run, which is then not built again.

    Raises:
        ConfigError: the model does not take the batch, or does not return what the task needs.
    """
    first, regularizers = next(model.parameters()), regularizers or Regularizers()
    device, dtype = first.device, accumulation_dtype(first.real)
    is_mixture = model_traits(model).own_loss is not None
    built_in = SupervisedTask(
        data.kind,
        device,
        getattr(torch, config.compute.precision),
        data.outputs,
        regularizers,
        call.without_labels() if is_mixture or data.has_soft_labels else call,  # its own loss knows neither
        mixture=model if is_mixture else None,
        field_axis=data.field_axis,
        deviation=None if data.scaler is None else data.scaler.std.to(device),
        criterion=build_custom_loss(
            config.loss,
            device,
            data.kind,
            one_hot=data.has_soft_labels,
            dtype=dtype,
            user=user,
            scaler=data.scaler,
            field_axis=data.field_axis,
        ),
    )
    if config.loss is not None and config.loss.is_built_in:
        built_in.reduction = Reduction("weighted", is_distance=True)
    if data.loss_facts is not None and (data.batch is None or built_in.criterion is None):
        return _plain_loss_task(built_in, data.loss_facts)
    if data.batch is None:
        return built_in if config.task is None else _create_custom_task(config.task, built_in, as_forward, user)
    batch = data.batch()
    try:
        with trial_pass(model):
            if config.task is not None:
                return _try_custom_task(_create_custom_task(config.task, built_in, as_forward, user), model, batch)
            built_in.call = built_in.call.on_device(model, batch, device)
            with evaluating(model):
                forward = partial(_call_model, config, built_in, model, batch)
                output = forward()
                if not has_plain_loss(config):
                    return _fit_to_output(config.model.name, built_in, model, batch, output, notify)
                facts = data.loss_facts or inspect_loss(config, built_in, output, forward, batch, notify)
                if facts.takes_rows:
                    built_in.typical_count = max(1, split_batch(batch)[1].numel())
                return _plain_loss_task(built_in, facts)
    except RunError as error:
        raise ConfigError(str(error)) from error


def _plain_loss_task(like: SupervisedTask, facts: LossFacts) -> Task:
    """Return the task of a custom loss that is not aligned. Without its criterion, it only predicts."""
    shared: dict[str, Any] = _shared_fields(like) | {"kind": facts.scored_as, "outputs": facts.outputs}
    if facts.takes_rows:
        return RowLossTask(criterion=like.criterion, deviation=like.deviation, facts=facts, **shared)
    return TreeLossTask(criterion=cast("CustomLoss", like.criterion), facts=facts, **shared)


def _create_custom_task(
    section: TaskSection, like: SupervisedTask, as_forward: Callable[..., Any], user: Any
) -> CustomTask:
    """Create the user's object. The task can predict, but must be tried before it computes losses."""
    user = call_user_function("task", section, {}) if user is None else user
    if not callable(getattr(user, "loss", None)):
        raise ConfigError(
            f"task.name: {section.name} gives a {type(user).__name__} without a method `loss`; name a class with "
            f"loss(self, model, batch)"
        )
    if isinstance(user, nn.Module):
        set_train_mode(user.to(like.device), eval_modules(user))
    if like.regularizers.change_targets:
        raise ConfigError(
            f"regularizers: one of them changes the targets, but {section.name} takes its own from the batch; change "
            f"them in its loss, or leave the regularizer out"
        )
    return CustomTask(name=section.name, user=user, as_forward=as_forward, **_shared_fields(like))


def _shared_fields(task: Task) -> dict[str, Any]:
    return {field.name: getattr(task, field.name) for field in fields(Task)}


def _try_custom_task(task: CustomTask, model: nn.Module, batch: Batch) -> CustomTask:
    """Call the user's methods once, to learn the form of their results."""
    with preserve_loss_state(task.user, task.device):
        with evaluating(model), task.scoring(), torch.no_grad():
            count = task.user_loss(model, map_tensors(torch.clone, batch))[1]
            keys = tuple(task.user_metrics(model, map_tensors(torch.clone, batch)))
        task = replace(task, typical_count=None if count is None else float(count) or 1.0, metric_keys=keys)
        if model.training:
            task.batch_loss(model, map_tensors(torch.clone, batch))
    return task


def _fit_to_output(
    name: str, task: SupervisedTask, model: nn.Module, batch: Batch, output: Any, notify: Callable[[str], None]
) -> Task:
    """Return the task that suits what the model returns for a batch."""
    logits, loss, targets = find_logits(output), output_field(output, "loss"), split_batch(batch)[1]
    if targets is not None and task.call.labels_as is None and task.kind in TARGET_KINDS:
        loss = None  # it has not seen the targets
    if task.kind not in TARGET_KINDS or not isinstance(targets, Tensor):
        if loss is None or task.criterion is not None:
            raise ConfigError(
                f"data: the batch {describe_tree(batch)} has no targets of a built-in task, so "
                f"{'the key loss does not apply' if task.criterion else 'there is no loss'}; put the targets under "
                f"`labels` (in a tuple: last) and set data.task, return a `loss` from the model, or write a task "
                f'(task: {{name: "module:Class"}})'
            )
        return ModelLossTask("custom", task.device, task.precision, 0, task.regularizers, task.call)
    targets, fits = task.call.shift_targets(targets), False
    if logits is not None:
        logits, targets = task.target_kind.align(task.call.shift_logits(logits).float(), targets)
        fits = task.target_kind.fits(logits, targets)
    if fits and logits is not None:
        task = replace(task, outputs=_count_outputs(name, task, logits, targets))
    task = replace(task, typical_count=max(1, targets.numel()))
    replaced = task.objective.replaces_own_loss
    if loss is not None and not replaced and not (fits and _is_multilabel_loss(task, model, batch)):
        return ModelLossTask(has_predictions=fits, **_shared_fields(task))
    if not fits and (logits is None or task.criterion is None):
        raise ConfigError(
            f"model.name: {name} returns {describe_tree(output)} for the targets {describe_tree(targets)}, but "
            f"data.task: {task.kind} needs logits of the shape {task.target_kind.output_shape}; return them as a "
            f"tensor or under `logits`, set another data.task, or give a loss that takes them"
        )
    if loss is not None and replaced and task.criterion is None:
        notify(OWN_LOSS_REPLACED)
    return task


def check_signature(name: str, model: nn.Module, batch: Batch) -> None:
    """Raise ConfigError if the parameters of a model's ``forward`` do not take a batch."""
    positional, keywords = ModelCall.from_signature(model, batch).arguments(batch)
    parameters = forward_parameters(model)
    try:
        inspect.Signature(list(parameters.values())).bind(*positional, **keywords)
    except TypeError as error:
        if parameters:
            raise ConfigError(
                f"model.name: {name} does not take the batch {describe_tree(batch)}: its forward("
                f"{', '.join(parameters)}) {error}, and it fails on all inputs as one argument. A dict is passed by "
                f"keyword and a tuple by position, without the targets, which are `labels` or the last entry; rename "
                f"or remove entries (data.collate), or write a task"
            ) from None


def check_model_takes(config: Config, task: SupervisedTask, model: nn.Module, batch: Batch) -> None:
    """Raise ConfigError if a model fails on a batch. The model is left as it is."""
    with suppress(ConfigError), trial_pass(model), evaluating(model), torch.no_grad():
        _call_model(config, task, model, batch)
        return
    with trial_pass(model), evaluating(model):  # it may need gradients, which take more memory
        _call_model(config, task, model, batch)


def _call_model(config: Config, task: SupervisedTask, model: nn.Module, batch: Batch) -> Any:
    try:
        return task.forward(model, map_tensors(torch.clone, batch))
    except Exception as error:
        if isinstance(error, RuntimeError) and type(error) is not RuntimeError:  # a device that is full, say
            raise
        advice = "" if getattr(config.data, "convert_inputs", True) else _INPUT_ADVICE
        raise ConfigError(
            f"model.name: {config.model.name} fails on the batch {describe_tree(batch)}: "
            f"{describe_user_error(error)}; change the model, or the batch (data.collate){advice}"
        ) from error


def _is_multilabel_loss(task: SupervisedTask, model: nn.Module, batch: Batch) -> bool:
    """Return whether the model's loss is the built-in multi-label one, which is then preferred: it ignores -100."""
    if task.kind != "multilabel":
        return False
    labelled = {**map_tensors(torch.clone, batch), label_key(batch): split_batch(batch)[1].clamp(min=0)}
    loss = output_field(task.call(model, labelled), "loss")
    return loss is not None and is_plain_multilabel_loss(loss, *task.predict(model, labelled))


def _count_outputs(name: str, task: SupervisedTask, logits: Tensor, targets: Tensor) -> int:
    """Return the number of classes or targets. Raises ConfigError if the model has too few outputs for them."""
    found = logits.shape[task.target_kind.class_axis]
    needed = max(task.outputs, int(targets.max()) + 1 if task.target_kind.has_classes else 0)
    if found < needed and task.kind != "regression":  # its outputs fit the targets, which may be on a coarser grid
        raise ConfigError(
            f"model.name: {name} has {format_count(found, 'output')}, but the targets need {needed}; "
            f"give it one for each class" + _CLASS_ADVICE * (task.kind == "classification")
        )
    return task.outputs or found


def saliency_criterion(task: Task) -> Callable[[Any, Tensor], Tensor]:
    """Return the task's loss as a function of a model's output and the targets, by which single weights are scored."""

    def criterion(output: Any, targets: Tensor) -> Tensor:
        if isinstance(task, RowLossTask | TreeLossTask):
            return task.loss(output, targets)
        if isinstance(task, CustomTask) or task.kind not in TARGET_KINDS:
            raise ConfigError(
                "sparsity: this method scores weights by the loss of outputs and targets, which a custom task does not "
                "have; take a score that needs no data, such as magnitude"
            )
        aligned = task.target_kind.align(task.logits(output), task.call.shift_targets(targets))
        return task.loss(*aligned) if isinstance(task, SupervisedTask) else task.target_kind.loss(*aligned)

    return criterion
