"""The interface of an exported model: its named input tensors, their dynamic axes, and the outputs that it returns."""

import inspect
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from keyword import iskeyword
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor, nn

from structlearn.arguments.signatures import read_signature
from structlearn.hpc.methods.final_model import FinishedRun
from structlearn.hpc.methods.sharded_analysis import shorten_sequences
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.runtime.object_names import using_objects
from structlearn.hpc.task.task_setup import TaskData, build_task
from structlearn.tasks.batch_tree import iter_tensors, map_tensors
from structlearn.torch_utils.example_inputs import KeywordArguments
from structlearn.torch_utils.model_outputs import find_logits
from structlearn.torch_utils.restore_state import use_buffer_copies

Inputs = Tensor | tuple[Tensor, ...]
"""The input tensors of an exported model, in the order of their names."""
Axis = tuple[int, int]
"""(index, size in the example): one axis of all inputs that have this size at this index."""


@dataclass(frozen=True)
class ModelSignature:
    """The arguments of a model's call. Their tensors are the inputs of an export; all else is constant.

    Attributes:
        positional: the positional arguments of an example.
        keywords: its keyword arguments.
        names: the name of each tensor in them.
    """

    positional: tuple[Any, ...]
    keywords: Mapping[str, Any]
    names: tuple[str, ...]

    @classmethod
    def of(cls, model: nn.Module, positional: tuple[Any, ...], keywords: Mapping[str, Any]) -> Self:
        """Name the tensors as ``forward`` does. A single positional one is `input`."""
        parameters = [f"input_{number}" for number in range(len(positional))]
        with suppress(ValueError):  # compiled code has no signature
            for number, each in zip(range(len(positional)), read_signature(model.forward).parameters.values()):  # noqa: B905
                if each.kind in {each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD}:
                    parameters[number] = each.name
        names = tuple(_tensor_names({**dict(zip(parameters, positional, strict=True)), **keywords}, ""))
        names = tuple(re.sub(r"\W|^(?=\d)", "_", name) + "_" * iskeyword(name) for name in names)
        return cls(positional, keywords, names if keywords or len(names) != 1 else ("input",))

    @property
    def example(self) -> Inputs:
        """The tensors of the example."""
        tensors = tuple(iter_tensors((self.positional, self.keywords)))
        return tensors[0] if len(tensors) == len(self.positional) == 1 and not self.keywords else tensors

    def __call__(self, model: nn.Module, inputs: Inputs) -> Any:
        """Call a model with other tensors, and return :func:`select_outputs` of its result."""
        given = iter(iter_tensors(inputs))
        positional, keywords = map_tensors(lambda _: next(given), (self.positional, self.keywords))
        return select_outputs(model(*positional, **keywords))


def _tensor_names(tree: Any, path: str) -> Iterator[str]:
    if isinstance(tree, Tensor):
        yield path
    elif isinstance(tree, Mapping | tuple | list):
        for key, each in tree.items() if isinstance(tree, Mapping) else enumerate(tree):
            yield from _tensor_names(each, f"{path}_{key}" if path else str(key))


def select_outputs(output: Any) -> Any:
    """Return the logits of a model's output or, if it has none, its tensors in a plain tuple or dict."""
    if (logits := find_logits(output)) is not None:
        return logits
    if isinstance(output, tuple | list):
        return tuple(iter_tensors(output))
    fields = output if isinstance(output, Mapping) else getattr(output, "__dict__", {})
    return dict(zip(_tensor_names(fields, ""), iter_tensors(fields), strict=True))


class TensorInterface(nn.Module):
    """A model that takes the tensors of a signature, by position or by name, and returns :func:`select_outputs`."""

    def __init__(self, model: nn.Module, signature: ModelSignature) -> None:
        super().__init__()
        self.model, self.training = model, False

        def forward(*tensors: Tensor, **named: Tensor) -> Any:
            return signature(self.model, (*tensors, *(named[name] for name in signature.names[len(tensors) :])))

        # torch.export finds the dynamic shapes of keyword arguments only by their parameters.
        parameters = [inspect.Parameter(name, inspect.Parameter.POSITIONAL_OR_KEYWORD) for name in signature.names]
        forward.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        self.forward = forward


@torch.no_grad()
def find_signature(finished: FinishedRun, model: nn.Module) -> ModelSignature | None:
    """Return how a run's model is called: with a batch's inputs, or else as the run's custom task calls it.

    Returns:
        None if a custom task never calls the model itself, but only its parts.
    """
    batch = finished.example if finished.batch is None else finished.batch
    arguments = finished.call.without_labels().arguments(batch)
    signature = ModelSignature.of(model, *arguments)
    is_built_by_task = finished.config.task is not None and finished.call.passing == "whole"
    if not finished.has_trial_batch or (not is_built_by_task and _takes(model, signature, signature.example)):
        return signature
    if finished.config.task is None:  # it needs its labels, as a model with an encoder and a decoder does
        return ModelSignature.of(model, *finished.call.arguments(batch))
    calls: list[ModelSignature] = []
    hook = model.register_forward_pre_hook(
        lambda _, positional, keywords: calls.append(ModelSignature.of(model, positional, keywords)), with_kwargs=True
    )
    with hook, using_objects(finished.objects), use_buffer_copies(model), suppress(RunError):
        task = build_task(finished.config, TaskData(finished.data["task"], 0), model, finished.call)
        task.score_sums(model, [batch if finished.batch is not None else (batch, torch.zeros(len(batch)).long())])
    return next((each for each in calls if _takes(model, each, each.example)), None)


def shorten_signature(model: nn.Module, signature: ModelSignature) -> ModelSignature:
    """Return the call with a few tokens of each sequence, if the model takes that; otherwise the call as it is."""
    *positional, keywords = shorten_sequences((*signature.positional, KeywordArguments(signature.keywords)))
    short = replace(signature, positional=tuple(positional), keywords=dict(keywords))
    shapes = [[tensor.shape for tensor in iter_tensors(each.example)] for each in (short, signature)]
    return short if shapes[0] != shapes[1] and _takes(model, short, short.example) else signature


def _takes(model: nn.Module, signature: ModelSignature, inputs: Inputs) -> bool:
    """Return whether a model gives some outputs for these inputs."""
    try:
        with torch.no_grad(), use_buffer_copies(model), torch.random.fork_rng(devices=[]):
            return bool(list(iter_tensors(signature(model, map_tensors(torch.clone, inputs)))))
    except Exception:  # noqa: BLE001 - a forward pass may raise any error
        return False


class DynamicAxes(NamedTuple):
    """The axes along which a model takes inputs of other sizes."""

    batch: frozenset[Axis] = frozenset()
    lengths: frozenset[Axis] = frozenset()

    @classmethod
    def find(cls, model: nn.Module, signature: ModelSignature, *, lengths: bool) -> Self:
        """Try the model with other sizes on the first axis of its example and, with `lengths`, on the others."""
        example = signature.example

        def is_free(axes: Collection[Axis]) -> bool:
            return any(_takes(model, signature, resize_inputs(example, axes, size)) for size in (nearby, doubled))

        axes = {axis for each in iter_tensors(example) for axis in enumerate(each.shape) if axis[1]}
        free = {axis for axis in sorted(axes) if (lengths or not axis[0]) and is_free({axis})}
        batch = frozenset(axis for axis in free if not axis[0])
        return cls(batch, frozenset(free - batch if free == batch or is_free(free) else ()))


def nearby(size: int) -> int:
    """Return a size next to another: shorter or, if that is short, longer."""
    return size - 1 if size > 4 else size + 1


def doubled(size: int) -> int:
    """Return a size for a model that takes only multiples of its stride."""
    return 2 * size


def single(_: int) -> int:
    """Return the size that traces treat differently from all others."""
    return 1


def resize_inputs(inputs: Inputs, axes: Collection[Axis], new_size: Callable[[int], int] = nearby) -> Inputs:
    """Return inputs with another size on some axes. Entries keep their order, so padding stays at its end."""

    def resize(values: Tensor) -> Tensor:
        if values.dim() == 1 and values.numel() and values.dtype in {torch.int32, torch.int64}:
            longest = int(values.max())
            if any(index and size == longest for index, size in axes):  # the lengths of padded sequences
                values = (values * new_size(longest) // longest).clamp(min=1)
        for index, size in set(enumerate(values.shape)).intersection(axes):
            values = values.index_select(index, torch.arange(new_size(size)) * size // new_size(size))
        return values

    resized: Inputs = map_tensors(resize, inputs)
    return resized
