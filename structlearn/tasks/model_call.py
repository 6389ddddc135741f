"""Call a model with a batch, and line its logits up with the targets."""

import inspect
import warnings
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, Final, Literal, Self
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from structlearn.arguments.method_defaults import IGNORE_INDEX
from structlearn.arguments.signatures import read_signature
from structlearn.tasks.batch_tree import COLLATED_TARGETS, Batch, label_key, map_tensors, split_batch
from structlearn.tasks.own_loss import detect_label_shift
from structlearn.torch_utils.example_inputs import (
    KeywordArguments,
    find_host_positions,
    matches_signature,
    runs_on_copy,
)
from structlearn.torch_utils.model_outputs import find_logits, output_field
from structlearn.torch_utils.restore_state import trial_pass
from structlearn.torch_utils.train_eval_modes import evaluating

ForwardFn = Callable[..., Any]
"""A model, or its compiled form."""
_TRIALS: Final[WeakKeyDictionary[nn.Module, dict[object, bool]]] = WeakKeyDictionary()
"""Which calls of a model have worked, so that a loop over batches does not copy it for each."""


@dataclass(frozen=True)
class ModelCall:
    """How a model takes a batch, and how its logits line up with the targets.

    Attributes:
        labels_as: the parameter or key under which the model gets a dict's targets; None: it does not take them.
        needs_labels: whether it cannot be called without them.
        passing: ``spread``: a dict by keyword, and a tuple by position; ``single``: a dict's only input by position,
            because ``forward`` calls it otherwise; ``whole``: as one argument, as in ``forward(self, batch)``.
        shifts_labels: whether the logits at a position predict the next label, as in a causal language model.
        ignored_label: what the model's own loss takes in place of -100; 255 in the segmentation models of transformers.
        pads_targets: whether shifted targets end in an ignored one; otherwise the logits lose their last position.
            Padding saves a copy of the logits, but rounds differently, and stored runs must resume with their bits.
        host_positions: which of the arguments' tensors the model needs on the CPU. Their copies wait for the device.
    """

    labels_as: str | None = None
    needs_labels: bool = False
    passing: Literal["spread", "single", "whole"] = "spread"
    shifts_labels: bool = False
    ignored_label: int = IGNORE_INDEX
    pads_targets: bool = False
    host_positions: tuple[int, ...] = ()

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
    def from_signature(cls, model: nn.Module, batch: Batch, *, prefers_whole: bool = False) -> Self:
        """Return the call that suits the parameters of ``forward``, which gets a dict's targets if it takes them.

        If ``forward`` may take all inputs as one argument, calls on a copy of the model decide. Where they cannot,
        because both forms work or the model needs another device, `prefers_whole` does.
        """
        inputs = split_batch(batch)[0]
        if not isinstance(inputs, Mapping | tuple | list):
            return cls()
        key = label_key(batch) if isinstance(batch, Mapping) else None
        apart = cls._for_dict(model, inputs, key) if isinstance(inputs, Mapping) else cls()
        whole = replace(apart, passing="whole", labels_as=key)
        if not _may_take_whole(model, inputs):
            return apart
        if _runs(whole, model, batch):
            if not prefers_whole and _runs(apart, model, batch):
                return apart
            return replace(whole, needs_labels=not _runs(whole.without_labels(), model, batch))
        if apart.passing == "spread" and matches_signature(model, apart.packed_arguments(batch)):
            return apart
        return whole if prefers_whole and not _runs(apart, model, batch) else apart

    @classmethod
    def _for_dict(cls, model: nn.Module, inputs: Mapping[str, Any], key: str | None) -> Self:
        """Return the call that passes the entries of a dict one by one. `key` is that of its targets."""
        parameters = forward_parameters(model)
        takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
        labels_as = None
        if key is not None:
            labels_as = next((name for name in (key, "labels") if name in parameters), key if takes_any else None)
        first = next(iter(parameters.values()), None)
        needs_first = first is not None and first.default is first.empty and first.kind is not first.VAR_KEYWORD
        is_single = needs_first and len(inputs) == 1 and not inputs.keys() & parameters.keys()
        required = {name for name, parameter in parameters.items() if parameter.default is parameter.empty}
        needs_labels = labels_as in required
        return cls(
            labels_as, needs_labels, "single" if is_single else "spread", ignored_label=find_ignored_label(model)
        )

    def on_device(self, model: nn.Module, batch: Batch, device: torch.device) -> Self:
        """Return the call for a model and batches on a device. The lengths of packed sequences must not be there."""
        if device.type == "cpu":
            return self
        arguments = self.packed_arguments(map_tensors(Tensor.cpu, batch))
        return replace(self, host_positions=tuple(find_host_positions(model, arguments, device)))

    def keyword_notes(self, model: nn.Module, batch: Batch) -> Iterator[str]:
        """Yield a message if tensors of a batch reach only ``**kwargs``, where a misspelled key is lost in silence."""
        parameters, keywords = forward_parameters(model), self.without_labels().arguments(batch)[1]
        unnamed = [key for key, value in keywords.items() if isinstance(value, Tensor) and key not in parameters]
        if unnamed and not keywords.keys().isdisjoint(parameters):
            yield f"model: its forward has no parameter for {', '.join(unnamed)} of the batch, and may ignore that"

    def without_labels(self) -> Self:
        """Return the call that keeps the targets from the model."""
        return replace(self, labels_as=None, needs_labels=False)

    def inputs(self, batch: Batch) -> Any:
        """Return a batch without its targets: a tensor, a tuple of positional arguments, or a dict of keywords.

        A model that needs the targets gets them.
        """
        if self.needs_labels:
            positional, keywords = self.arguments(batch)
            return self.packed_arguments(batch) if positional else keywords
        inputs = split_batch(batch)[0]
        if self.passing == "whole" and not isinstance(inputs, Mapping):
            return (inputs,)
        if isinstance(inputs, list):
            return tuple(inputs)
        return next(iter(inputs.values())) if self.passing == "single" else inputs

    def arguments(self, batch: Batch) -> tuple[tuple[Any, ...], Mapping[str, Any]]:
        """Return the positional and the keyword arguments of the model for a batch."""
        inputs, targets = split_batch(batch)
        if isinstance(batch, Mapping):
            targets = batch.get(COLLATED_TARGETS, targets)
        may_be_padded = isinstance(targets, Tensor) and targets.is_signed()
        if self.labels_as is not None and self.ignored_label != IGNORE_INDEX and may_be_padded:
            targets = targets.masked_fill(targets == IGNORE_INDEX, self.ignored_label)
        labels = {} if self.labels_as is None or targets is None else {self.labels_as: targets}
        if self.passing == "single":
            return tuple(inputs.values()), labels
        if isinstance(inputs, Mapping):
            inputs = {**inputs, **labels}
        if self.passing == "whole" or not isinstance(inputs, dict | tuple | list):
            return (inputs,), {}
        return ((), inputs) if isinstance(inputs, dict) else (tuple(inputs), {})

    def packed_arguments(self, batch: Batch) -> tuple[Any, ...]:
        """Return :meth:`arguments` as one tuple, for ``call_with_arguments``."""
        positional, keywords = self.arguments(batch)
        return (*positional, KeywordArguments(keywords)) if keywords else positional

    def __call__(self, model: ForwardFn, batch: Batch) -> Any:
        """Return what the model returns for a batch."""
        positional, keywords = self.arguments(batch)
        if self.host_positions:
            positions = count()
            positional, keywords = map_tensors(
                lambda tensor: tensor.cpu() if next(positions) in self.host_positions else tensor,
                (positional, keywords),
            )
        return model(*positional, **keywords)

    def targets(self, batch: Batch) -> Any:
        """Return the targets of a batch that are predicted; None if it has none."""
        return self.shift_targets(split_batch(batch)[1])

    def shift_targets(self, targets: Any) -> Any:
        """Return the targets that are predicted: in a causal language model, all but the first of each sample."""
        if not (self.shifts_labels and isinstance(targets, Tensor) and targets.dim() > 1):
            return targets
        if not self.pads_targets:
            return targets[:, 1:]
        ignored = torch.full_like(targets[:, :1], 0 if targets.is_floating_point() else IGNORE_INDEX)
        return torch.cat([targets[:, 1:], ignored], 1)

    def shift_logits(self, logits: Tensor) -> Tensor:
        """Return the logits that have a target: in a causal language model, all but the last of each sample."""
        return logits[..., :-1, :] if self.shifts_labels and not self.pads_targets else logits


def _may_take_whole(model: nn.Module, inputs: Any) -> bool:
    """Return whether a model's signature leaves open that it takes a dict, tuple or list as one argument."""
    if isinstance(inputs, Mapping):
        later_parameters = list(forward_parameters(model))[1:]
        if inputs.keys() & {getattr(model, "main_input_name", None), *later_parameters}:
            return False
    return matches_signature(model, (inputs,))


def _runs(call: ModelCall, model: nn.Module, batch: Batch) -> bool:
    """Return whether a copy of the model takes a batch in this way."""
    inputs = split_batch(batch)[0]
    trial = (call, tuple(inputs) if isinstance(inputs, Mapping) else len(inputs))
    known = _TRIALS.setdefault(model, {})
    if trial not in known:
        with warnings.catch_warnings(action="ignore"):  # torch warns of tensor["key"] before it fails
            known[trial] = runs_on_copy(model, call.packed_arguments(map_tensors(torch.clone, batch)))
    return known[trial]


def _loss_shifts_labels(call: ModelCall, model: nn.Module, batch: Batch) -> bool:
    """Return whether the model's loss compares the logits of a position with the next label, not with its own.

    The labels of this trial alternate between 0 and 1, so that the two differ at every position.
    """
    labels = torch.ones_like(split_batch(batch)[1]).cumsum(1) % 2
    output = call(model, {**map_tensors(torch.clone, split_batch(batch)[0]), label_key(batch): labels})
    logits, loss = find_logits(output), output_field(output, "loss")
    return logits is not None and loss is not None and detect_label_shift(loss, logits, labels).shifts


def is_causal_language_model(model: nn.Module) -> bool:
    """Return whether a model's logits at a position predict the label at the next one."""
    generates = getattr(model, "can_generate", lambda: False)()
    return bool(generates) and not getattr(getattr(model, "config", None), "is_encoder_decoder", False)


def find_ignored_label(model: nn.Module) -> int:
    """Return the label that a model's own loss leaves out."""
    config = getattr(model, "config", None)
    found = getattr(config, "semantic_loss_ignore_index", getattr(config, "loss_ignore_index", None))
    return found if isinstance(found, int) else IGNORE_INDEX


def forward_parameters(model: nn.Module) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of a model's ``forward``; none for compiled code without a signature."""
    try:
        return read_signature(model.forward).parameters
    except ValueError:
        return {}
