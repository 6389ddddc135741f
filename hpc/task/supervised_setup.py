"""Adapt the built-in task to a custom loss and to ignored targets (-100, as in torch: padding, missing labels).

Batches that it can train on, but that were probably meant otherwise, get a note.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import one_hot

from structlearn.hpc.comm.communicator import Communicator, find_differing_ranks
from structlearn.hpc.config.checks.training_checks import auto_strength_keys
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.data import BatchLoader, DataSet, constant_baseline
from structlearn.hpc.data.dataset import TensorSamples
from structlearn.hpc.data.split_facts import MISSING_TARGETS_KEY
from structlearn.hpc.data.standardization import loss_targets
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.task.custom_loss import build_custom_loss
from structlearn.hpc.task.loss_reduction import Reduction, detect_reduction, preserve_loss_state, trial_targets
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import describe_tree, iter_tensors, split_batch
from structlearn.torch_utils.restore_state import trial_pass
from structlearn.torch_utils.train_eval_modes import evaluating

_MAX_SAMPLES_READ: Final = 128
"""Number of samples to read for their targets, if targets are not in memory."""
_CONSTANT_VALUES: Final = 1 << 20
"""Maximum number of output values on which the best constant prediction is fitted."""
_FAR_FROM_ONE: Final = 10.0
"""The factor by which targets' size may differ from 1, and their mean exceed their deviation, without a note."""
_FLOAT32_SQUARES: Final = 1e12
"""The factor by which targets' size may differ from 1 before float32 may fail to hold their squared errors."""


def adapt_to_data(
    task: SupervisedTask,
    config: Config,
    dataset: DataSet,
    loader: BatchLoader,
    trial: tuple[Tensor | None, Tensor | None],
    comm: Communicator,
) -> SupervisedTask:
    """Return the task with what it needs to know of the targets and of a custom loss. Collective.

    Args:
        task: the task.
        config: the run.
        dataset: its samples.
        loader: their batches.
        trial: for a custom loss, the model's output for one sample (None: it has the usual shape for the task), and
            targets for outputs of that shape (None: take them from the dataset).
        comm: the ranks.

    Raises:
        ConfigError: the loss is a sum, and a strength is `auto`; or it is torch's, and targets are missing.
    """
    is_unread = task.typical_count is not None  # the targets of such data are not known before their batches
    task = replace(task, padded=is_unread or dataset.train.labelled_fraction() < 1)
    if task.criterion is None:
        return _adapt_regression(task, config, dataset, loader, comm) if task.kind == "regression" else task
    if task.reduction is not None:  # that of a built-in loss is known
        return task
    _refuse_unmasked_loss(config, dataset, loader)
    output, targets = trial
    targets = _sample_targets(config, dataset, loader) if targets is None else targets
    targets = trial_targets(targets.to(task.device), task.classes)
    if output is None:
        output = torch.empty(*targets.shape[1:], *[dataset.outputs] * (dataset.task != "regression"))
    with task.scoring():
        found = detect_reduction(task.criterion, output, targets)
    if find_differing_ranks(comm, found.kind, "compare the reductions of the loss"):  # a loss that draws at random
        found = Reduction("unknown")
    if found.kind == "sum" and (keys := ", ".join(auto_strength_keys(config))):
        raise ConfigError(
            f"loss: it is a sum over samples, but auto sets the strength of {keys} from the gap between the mean "
            f"losses of training and validation; let the loss return a mean, or give the strength as a number"
        )
    soft = None
    if found.kind == "weighted" and not targets.is_floating_point() and output.dim() == targets.dim():
        some = targets[targets.reshape(len(targets), -1).amax(1) >= 0].clamp(0, output.shape[-1] - 1)
        some = some[:: 1 + len(some) * output.numel() // 2**22]
        with task.scoring():
            soft = detect_reduction(task.criterion, output, one_hot(some, output.shape[-1]).float())
    return replace(task, reduction=found, soft_reduction=soft)


def _adapt_regression(
    task: SupervisedTask, config: Config, dataset: DataSet, loader: BatchLoader, comm: Communicator
) -> SupervisedTask:
    """Return the task for targets that may be missing, or that may be huge or tiny. Collective."""
    known, first = dataset.train.known_targets(), _example_targets(dataset, loader)
    if dataset.scaler is None and task.mixture is None:
        size = float(first.double().abs().nanmean())
        if size > _FLOAT32_SQUARES or 0 < size < 1 / _FLOAT32_SQUARES:  # the recorded loss is then taken in float64
            task = replace(task, deviation=torch.ones(1, dtype=torch.float64, device=task.device))
    if first[0].numel() == 1 or (known is not None and not known.isnan().any()):
        return replace(task, has_all_targets=True)
    if task.padded or task.mixture is not None:  # a mixture's loss is a mean over samples
        return task
    # Weights cost a collective in each step, so they are not taken merely because targets are unread.
    is_missing = (
        known is not None or sum(int(each.isnan().sum()) for each in _spaced_targets(config, dataset, loader)) > 0
    )
    return replace(task, padded=any(comm.all_gather(is_missing, "look for missing targets")))


def _example_targets(dataset: DataSet, loader: BatchLoader) -> Any:
    """Return some training targets: of all that are known, or else those of the first batch."""
    known = dataset.train.known_targets()
    return split_batch(loader.first_batch())[1] if known is None else trial_targets(known)


def _refuse_unmasked_loss(config: Config, dataset: DataSet, loader: BatchLoader) -> None:
    """Raise ConfigError if one of torch's losses would learn the marks that stand for missing targets."""
    name = "" if config.loss is None else config.loss.name
    if not name.startswith("torch.nn") or dataset.task not in {"regression", "multilabel", "custom"}:
        return
    if MISSING_TARGETS_KEY in dataset.details or _has_missing_targets(dataset, loader):
        raise ConfigError(
            f"loss.name: {name} does not ignore missing targets, and some samples lack some of theirs; leave the loss "
            f"out, remove these samples, or write a loss that masks out {_missing_mark(dataset)}"
        )


def _has_missing_targets(dataset: DataSet, loader: BatchLoader) -> bool:
    """Return whether one is among the training targets that are in memory, or else in the first batch."""
    train = dataset.train
    known = TensorSamples.known_targets(train) if isinstance(train, TensorSamples) else train.known_targets()
    targets = split_batch(loader.first_batch())[1] if known is None else known
    if not isinstance(targets, Tensor) or not targets.is_floating_point():
        return False
    return bool(targets.isnan().any() or (dataset.task == "multilabel" and (targets == IGNORE_INDEX).any()))


def _missing_mark(dataset: DataSet) -> str:
    return str(IGNORE_INDEX) if dataset.task == "multilabel" else "NaN"


def trial_prediction(
    task: SupervisedTask, model: nn.Module, config: Config, dataset: DataSet, loader: BatchLoader
) -> tuple[Tensor, Tensor]:
    """Return the `trial` of :func:`adapt_to_data` from real batches. The model is left as it is."""
    with trial_pass(model), evaluating(model), torch.no_grad():
        outputs, targets = task.predict(model, loader.first_batch())
    if task.kind == "custom" and dataset.task == "classification" and dataset.train.strata is not None:
        # A loss may weigh or ignore a rare class. Only real targets are sure to be valid for it.
        one_of_each = np.unique(dataset.train.strata, return_index=True)[1]
        more = _read_targets(np.repeat(one_of_each[:_MAX_SAMPLES_READ], 4), config, loader)
        targets = torch.cat([targets, *(each for each in more if each.shape[1:] == targets.shape[1:])])
    return outputs[0], targets


def _read_targets(index: Indices, config: Config, loader: BatchLoader) -> Iterator[Tensor]:
    """Return the targets of some training samples, batch by batch."""
    batches = np.array_split(index, -(-len(index) // config.data.batch_size))
    return (split_batch(batch)[1] for batch in loader.indexed_batches(batches))


def _spaced_targets(config: Config, dataset: DataSet, loader: BatchLoader) -> Iterator[Tensor]:
    """Return the targets of evenly spaced training samples, batch by batch."""
    samples = len(dataset.train)
    return _read_targets(np.linspace(0, samples - 1, min(_MAX_SAMPLES_READ, samples)).astype(np.int64), config, loader)


def _sample_targets(config: Config, dataset: DataSet, loader: BatchLoader) -> Tensor:
    """Return training targets as the loss gets them, the same on every rank."""
    train = dataset.train
    known = train.known_targets()
    if known is not None and train.in_memory:
        return loss_targets(trial_targets(known), dataset.scaler)
    if dataset.task == "classification" and train.strata is not None:
        return torch.from_numpy(train.strata).long()
    return torch.cat(list(_spaced_targets(config, dataset, loader)))


def constant_scores(task: SupervisedTask, config: Config, dataset: DataSet, plain: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``plain``, the result of ``DataSet.constant``, adapted to a custom loss of classes.

    The class that the loss ignores is left out, and ``custom_loss`` is its lowest value for a constant output. With
    class weights, a model that has learned may be less accurate than the most frequent class: only its loss shows it.
    """
    found = dict(plain)
    if task.kind != dataset.task:  # the outputs of a custom loss need not predict what the targets look like
        return {}
    if task.reduction is None or dataset.task not in {"classification", "sequence"}:
        return found
    for name, part in (("valid", dataset.valid), ("test", dataset.test)):
        if name in found and part.known_targets() is not None:  # tokens may stay in their files
            classes = np.asarray(part.known_targets())
            found[name] = constant_baseline.majority_class_scores(classes[classes != task.reduction.ignored_class])
            if math.isfinite(lowest := _constant_loss(task, config, torch.from_numpy(classes).long())):
                found[name]["custom_loss"] = lowest
    return found


def _constant_loss(task: SupervisedTask, config: Config, targets: Tensor) -> float:
    """Return the lowest custom loss for log-probabilities that are the same for all samples; nan if it is not found.

    It is found on the host: on a GPU, a loss that needs probabilities would end the process with an assertion.
    """
    assert task.reduction is not None
    host, samples = torch.device("cpu"), len(targets)
    loss = task.criterion if task.device == host else build_custom_loss(config.loss, host, task.kind)
    assert loss is not None
    most = max(2, _CONSTANT_VALUES // (targets[0].numel() * task.outputs))
    if task.is_joint and samples > min(most, task.reduction.joint_samples):
        return math.nan
    targets = targets[:: -(-samples // most)]
    logits = torch.zeros(task.outputs, requires_grad=True)
    optimizer = torch.optim.LBFGS([logits], max_iter=30, line_search_fn="strong_wolfe")

    def closure() -> Tensor:
        value = loss(logits.log_softmax(0).repeat(*targets.shape, 1), targets.clone())
        (logits.grad,) = torch.autograd.grad(value, logits)
        return value.detach()

    with preserve_loss_state(loss, host), task.scoring():
        try:
            if not closure().isfinite():  # the loss takes probabilities
                return math.nan
            optimizer.step(closure)
            return float(closure()) * (samples / len(targets) if task.batch_reduction == "sum" else 1)
        except RunError, RuntimeError:  # or outputs of another shape
            return math.nan


def loss_notes(task: SupervisedTask, config: Config, dataset: DataSet, ranks: int) -> Iterator[str]:
    """Yield messages for the user about how the loss treats targets and batches."""
    found = task.reduction
    if any(part.labelled_fraction() < 1 for part in dataset.parts().values()):
        ignoring = "the accuracy" if found and found.uses_unlabelled else "the loss and the accuracy"
        yield f"data: targets of {IGNORE_INDEX} (padding, or no label) are ignored in {ignoring}"
    if config.loss is None or config.loss.is_built_in or found is None:
        yield from _multi_label_note(dataset)
        return
    name = f"loss.name: {config.loss.name}"
    if MISSING_TARGETS_KEY in dataset.details and dataset.task == "regression":
        yield f"{name} gets the missing targets as NaN, and must mask them out"
    if found.uses_unlabelled:
        yield f"{name} does not ignore targets of {IGNORE_INDEX}; if they are padding, mask them out in the loss"
    if found.ignored_class is not None and task.kind != "custom":
        ignored = dict(enumerate(dataset.labels)).get(found.ignored_class, found.ignored_class)
        yield f"{name} ignores the class {ignored}, so the accuracy leaves it out, too"
    if dataset.scaler is not None:
        yield (
            f"{name} gets standardized targets (mean 0, standard deviation 1), and its values are in these units; if "
            f"it needs the targets as given, start a run with data.standardize_targets: false"
        )
    if found.kind in {"joint", "unknown"}:
        why = "is no mean or sum over samples" if found.kind == "joint" else "may be no plain mean over samples"
        yield from split_batch_notes(config, ranks, why)


def split_batch_notes(config: Config, ranks: int, why: str) -> Iterator[str]:
    """Yield a sentence if steps are made of several batches, although the loss, for this reason, needs a whole one."""
    splits = [f"accumulate: {config.accumulate}"] * (config.accumulate > 1)
    splits += [f"{ranks} ranks"] * (ranks > 1 and config.exchange.is_replicated)
    if splits and config.loss is not None:
        yield (
            f"loss.name: {config.loss.name} {why}: with {' and '.join(splits)}, a step averages the loss over batches "
            f"of {config.data.batch_size}, which differs from the loss of one large batch; for that, raise "
            f"data.batch_size on a single rank with accumulate: 1"
        )


def target_scale_notes(dataset: DataSet, loader: BatchLoader) -> Iterator[str]:
    """Yield a sentence if a regression's targets are not standardized, and are far from the outputs of a new model."""
    if dataset.task != "regression" or dataset.scaler is not None:
        return
    targets = _example_targets(dataset, loader)
    if not isinstance(targets, Tensor) or not targets.is_floating_point() or len(targets) < 2:
        return
    columns = targets.double().reshape(-1, targets.shape[-1] if targets.dim() == 2 else 1)
    mean, size = columns.nanmean(0), columns.square().nanmean(0).sqrt()
    std = torch.std(columns.where(~columns.isnan(), columns.nanmedian(0).values), 0)
    is_far = (size > _FAR_FROM_ONE) | (size < 1 / _FAR_FROM_ONE) | (mean.abs() > _FAR_FROM_ONE * std)
    if (is_far := is_far & (std > 0)).any():
        yield (
            f"data: the targets are learned as they are, with the mean {float(mean[is_far][0]):.3g} and the deviation "
            f"{float(std[is_far][0]):.3g}; if model and loss allow it, data.standardize_targets: true may learn far "
            f"better"
        )


def _multi_label_note(dataset: DataSet) -> Iterator[str]:
    """Yield a sentence if a regression's targets look like several labels for each sample."""
    if dataset.task != "regression" or dataset.outputs < 2:
        return
    targets = dataset.train.known_targets()
    if targets is not None and ((targets == 0) | (targets == 1) | targets.isnan()).all():
        yield (
            "data: all targets are 0 or 1, and are scored as numbers, by the mean squared error; for multi-label "
            "classification, set data.task: multilabel"
        )


def batch_notes(task: SupervisedTask, dataset: DataSet, loader: BatchLoader) -> Iterator[str]:
    """Yield messages for the user about the first training batch, if the task was tried on it."""
    if task.typical_count is None:
        return
    batch, is_stream = loader.first_batch(), dataset.train.is_stream
    inputs, targets = split_batch(batch)
    tensors = list(iter_tensors(inputs))
    if task.kind == "regression" and task.criterion is None:
        is_unknown = (targets == IGNORE_INDEX) | targets.isnan()
        if ((targets == 0) | (targets == 1) | is_unknown).all() and (targets == 1).any():
            yield (
                "data: the targets of a batch are zeros and ones, and are scored as numbers, by the mean squared "
                "error; for binary cross-entropy set data.task: multilabel, and for masks segmentation"
            )
    elif task.kind == "multilabel" and task.criterion is not None and (targets == IGNORE_INDEX).any():
        yield f"loss: it gets the unknown labels as {IGNORE_INDEX}, and must mask them out"
    elif (
        task.kind == "sequence"
        and is_stream
        and all(each.is_floating_point() and each.shape[:2] == targets.shape for each in tensors)
    ):
        yield (
            f"data: each item of the stream is taken for one sample, a sequence, so a batch is "
            f"{describe_tree(batch)}; if the items are batches already, join them in data.collate"
        )
