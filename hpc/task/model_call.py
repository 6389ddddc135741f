"""Call a model with a batch, and find the logits and the loss in what it returns."""

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Self

from torch import Tensor, nn

from structlearn.hpc.data.batch_tree import Batch, describe_tree, label_key, split_batch
from structlearn.hpc.errors import ConfigError, RunError

ForwardFn = Callable[..., Any]
"""A model, or its compiled form."""


@dataclass(frozen=True)
class ModelCall:
    """How a model takes a batch, and how its logits line up with the targets.

    Attributes:
        labels_as: the parameter of ``forward`` that gets a dict's targets; None: the model does not take them.
        single_input: whether a dict's only input is passed by position, because ``forward`` calls it otherwise.
        shifts_labels: whether the logits at a position predict the next label, as in a causal language model.
    """

    labels_as: str | None = None
    single_input: bool = False
    shifts_labels: bool = False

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
                    f"its last entry, the targets; rename or remove entries (data.collate), or write a task"
                ) from None

    def inputs(self, batch: Batch) -> Any:
        """Return a batch without its targets: a tensor, a tuple of positional arguments, or a dict of keywords."""
        inputs = split_batch(batch)[0]
        return next(iter(inputs.values())) if self.single_input else inputs

    def arguments(self, batch: Batch) -> tuple[tuple[Any, ...], Mapping[str, Any]]:
        """Return the positional and the keyword arguments of the model for a batch."""
        inputs, targets = split_batch(batch)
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
        return logits[:, :-1] if self.shifts_labels else logits


def _forward_parameters(model: nn.Module) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of a model's ``forward``; none for compiled code without a signature."""
    try:
        return inspect.signature(model.forward).parameters
    except ValueError:
        return {}


def output_field(output: Any, name: str) -> Tensor | None:
    """Return the tensor that a model's output has as an attribute or under a key, if it has one."""
    found = output.get(name) if isinstance(output, Mapping) else getattr(output, name, None)
    return found if isinstance(found, Tensor) else None


def find_logits(output: Any) -> Tensor | None:
    """Return a model's output if it is a tensor, else its ``logits``, if it has any."""
    return output if isinstance(output, Tensor) else output_field(output, "logits")


def require_logits(output: Any) -> Tensor:
    """Return the result of :func:`find_logits`. Raises RunError if there is none."""
    if (logits := find_logits(output)) is None:
        raise RunError(
            f"model: it returns {describe_tree(output)}, but predictions are needed here; return a tensor, or an "
            f"object or dict with `logits`"
        )
    return logits
