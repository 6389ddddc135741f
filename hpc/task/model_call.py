"""Call a model with a batch, and line its logits up with the targets."""

import inspect
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Self

import torch
from torch import Tensor, nn

from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, describe_tree, label_key, map_tensors, split_batch
from structlearn.torch_utils.model_outputs import find_logits, output_field
from structlearn.torch_utils.restore_state import trial_pass
from structlearn.torch_utils.train_eval_modes import evaluating
from structlearn.training.model_conventions import is_causal_language_model
from structlearn.training.task_losses import TASK_LOSSES

ForwardFn = Callable[..., Any]
"""A model, or its compiled form."""


@dataclass(frozen=True)
class ModelCall:
    """How a model takes a batch, and how its logits line up with the targets.

    Attributes:
        labels_as: the parameter of ``forward`` that gets a dict's targets; None: the model does not take them.
        single_input: whether a dict's only input is passed by position, because ``forward`` calls it otherwise.
        shifts_labels: whether the logits at a position predict the next label, as in a causal language model.
        ignored_label: what the model's own loss takes in place of -100; 255 in the segmentation models of transformers.
    """

    labels_as: str | None = None
    single_input: bool = False
    shifts_labels: bool = False
    ignored_label: int = IGNORE_INDEX

    @classmethod
    def for_model(cls, model: nn.Module, batch: Batch) -> Self:
        """Return the call for a model that methods have not changed yet, and a batch on its device."""
        call, labels = cls.from_signature(model, batch), split_batch(batch)[1]
        if call.labels_as is None or not isinstance(labels, Tensor) or labels.dim() != 2 or labels.is_floating_point():
            return call
        try:
            with trial_pass(model), evaluating(model):
                shifts = _loss_shifts_labels(call, model, batch)
        except Exception:  # noqa: BLE001 - it may need a GPU; any other error comes again when the task is tried
            shifts = is_causal_language_model(model)
        return replace(call, shifts_labels=shifts)

    @classmethod
    def from_signature(cls, model: nn.Module, batch: Batch) -> Self:
        """Return the call that suits the parameters of ``forward``, which gets a dict's targets if it takes them."""
        inputs = split_batch(batch)[0]
        if not isinstance(inputs, Mapping):
            return cls()
        parameters, key = _forward_parameters(model), label_key(batch) if isinstance(batch, Mapping) else None
        takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
        first = next(iter(parameters.values()), None)
        needs_first = first is not None and first.default is first.empty and first.kind is not first.VAR_KEYWORD
        return cls(
            next((name for name in (key, "labels") if name in parameters), key if takes_any else None) if key else None,
            single_input=len(inputs) == 1 and not inputs.keys() & parameters.keys() and needs_first,
            ignored_label=_ignored_label(model),
        )

    def check_signature(self, name: str, model: nn.Module, batch: Batch) -> None:
        """Raise ConfigError if the parameters of a model's ``forward`` do not take a batch."""
        positional, keywords = self.arguments(batch)
        parameters = _forward_parameters(model)
        try:
            inspect.Signature(list(parameters.values())).bind(*positional, **keywords)
        except TypeError as error:
            if parameters:
                raise ConfigError(
                    f"model.name: {name} does not take the batch {describe_tree(batch)}: its forward("
                    f"{', '.join(parameters)}) {error}. A dict is passed by keyword and a tuple by position, without "
                    f"the targets, which are `labels` or the last entry; rename or remove entries (data.collate), "
                    f"or write a task"
                ) from None

    def keyword_notes(self, model: nn.Module, batch: Batch) -> Iterator[str]:
        """Yield a message if tensors of a batch reach only ``**kwargs``, where a misspelled key is lost in silence."""
        parameters, keywords = _forward_parameters(model), self.without_labels().arguments(batch)[1]
        unnamed = [key for key, value in keywords.items() if isinstance(value, Tensor) and key not in parameters]
        if unnamed and not keywords.keys().isdisjoint(parameters):
            yield f"model: its forward has no parameter for {', '.join(unnamed)} of the batch, and may ignore that"

    def without_labels(self) -> Self:
        """Return the call that keeps the targets from the model."""
        return replace(self, labels_as=None)

    def inputs(self, batch: Batch) -> Any:
        """Return a batch without its targets: a tensor, a tuple of positional arguments, or a dict of keywords."""
        inputs = split_batch(batch)[0]
        return next(iter(inputs.values())) if self.single_input else inputs

    def arguments(self, batch: Batch) -> tuple[tuple[Any, ...], Mapping[str, Any]]:
        """Return the positional and the keyword arguments of the model for a batch."""
        inputs, targets = split_batch(batch)
        if self.labels_as is not None and self.ignored_label != IGNORE_INDEX and isinstance(targets, Tensor):
            targets = targets.masked_fill(targets == IGNORE_INDEX, self.ignored_label)
        labels = {} if self.labels_as is None or targets is None else {self.labels_as: targets}
        if self.single_input:
            return tuple(inputs.values()), labels
        if isinstance(inputs, Mapping):
            return (), {**inputs, **labels}
        return tuple(inputs) if isinstance(inputs, tuple | list) else (inputs,), {}

    def __call__(self, model: ForwardFn, batch: Batch) -> Any:
        """Return what the model returns for a batch."""
        positional, keywords = self.arguments(batch)
        return model(*positional, **keywords)

    def shift_targets(self, targets: Any) -> Any:
        """Return the targets that are predicted: in a causal language model, all but the first of each sample."""
        return targets[:, 1:] if self.shifts_labels and targets is not None else targets

    def shift_logits(self, logits: Tensor) -> Tensor:
        """Return the logits that have a target: in a causal language model, all but the last of each sample."""
        return logits[..., :-1, :] if self.shifts_labels else logits


def _loss_shifts_labels(call: ModelCall, model: nn.Module, batch: Batch) -> bool:
    """Return whether the model's loss compares the logits of a position with the next label, not with its own.

    With labels that alternate between 0 and 1, such a loss pushes the logit of a position's own label down.
    """
    labels = torch.ones_like(split_batch(batch)[1]).cumsum(1) % 2
    output = call(model, {**map_tensors(torch.clone, batch), label_key(batch): labels})
    logits, loss = find_logits(output), output_field(output, "loss")
    if logits is None or loss is None or logits.shape[:-1] != labels.shape:
        return False
    has_graph = logits.requires_grad and loss.requires_grad
    (gradient,) = torch.autograd.grad(loss, logits, allow_unused=True) if has_graph else (None,)
    if gradient is not None:
        return bool(gradient.gather(-1, labels[..., None]).sum() > 0)
    shifted, plain = TASK_LOSSES["sequence"](logits[:, :-1], labels[:, 1:]), TASK_LOSSES["sequence"](logits, labels)
    return bool((shifted - loss).abs() < (plain - loss).abs())  # the logits are a copy of those in the loss


def _ignored_label(model: nn.Module) -> int:
    config = getattr(model, "config", None)
    found = getattr(config, "semantic_loss_ignore_index", getattr(config, "loss_ignore_index", None))
    return found if isinstance(found, int) else IGNORE_INDEX


def _forward_parameters(model: nn.Module) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of a model's ``forward``; none for compiled code without a signature."""
    try:
        return inspect.signature(model.forward).parameters
    except ValueError:
        return {}


def require_logits(output: Any) -> Tensor:
    """Return the result of :func:`find_logits`. Raises RunError if there is none."""
    if (logits := find_logits(output)) is None:
        raise RunError(
            f"model: it returns {describe_tree(output)}, but predictions are needed here; return a tensor, or an "
            f"object or dict with `logits`"
        )
    return logits
