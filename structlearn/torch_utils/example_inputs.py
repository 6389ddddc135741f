"""Turn an example input (a tensor, tuple, list or dict) into the arguments of a model call."""

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import combinations, count
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence
from torch.utils._pytree import tree_leaves, tree_map_only

from structlearn.arguments.signatures import read_signature
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import model_device, preserve_python_rng_state, preserve_rng_state

type Example = Tensor | tuple[Any, ...] | list[Any] | Mapping[str, Any]
"""A batch, a tuple or list of positional arguments, or a dict of keyword arguments."""
LABEL_KEYS: Final = ("labels", "label")
"""Keys of a dict that hold its targets: the name that transformers' models take, and that of many datasets."""
MISSING_GRADIENTS: Final = re.compile(r"(not|n't) require grad|requires_grad=False")
"""How torch says that `autograd.grad`, `backward`, `register_hook` or `retain_grad` has met no graph."""
_NEEDS_GRADIENTS: Final = "_structlearn_needs_gradients"
"""An attribute of a model, so that its copies have it too."""
_MAX_LENGTH_ARGUMENTS: Final = 3
"""The most arguments that are tried as lengths together, as for three packed texts."""
_HOST_POSITIONS: Final[WeakKeyDictionary[nn.Module, dict[object, list[int]]]] = WeakKeyDictionary()
"""What :func:`place_arguments` has found, so that a loop over batches does not copy the model for each."""


class KeywordArguments(dict[str, Any]):
    """Keyword arguments, stored as the last entry of a tuple of arguments."""


def example_arguments(model: nn.Module, example: Example) -> tuple[Any, ...]:
    """Return an example as arguments for :func:`call_with_arguments`.

    A list or dict is passed as one argument if the model takes it that way, as in `forward(self, batch)`. Otherwise it
    is unpacked. If the signature allows both, a call on a copy of the model decides.
    """
    if isinstance(example, tuple):
        return example
    whole = (example,)
    if not isinstance(example, list | Mapping):
        return whole
    spread = tuple(example) if isinstance(example, list) else (KeywordArguments(example),)
    if isinstance(example, Mapping) and getattr(model, "main_input_name", None) in example:  # a model of transformers
        return spread
    return (
        whole
        if matches_signature(model, whole) and (not matches_signature(model, spread) or runs_on_copy(model, whole))
        else spread
    )


def call_with_arguments(function: Any, arguments: tuple[Any, ...]) -> Any:
    """Call a model or function with the result of :func:`example_arguments`.

    A model that :func:`needs_gradients` gets them, for all floating-point inputs.
    """
    if not needs_gradients(function):
        return _call(function, arguments)
    with torch.enable_grad():
        return _call(function, map_arguments(_differentiable, arguments))


def _differentiable(tensor: Tensor) -> Tensor:
    return tensor.detach().requires_grad_() if tensor.is_floating_point() else tensor


def needs_gradients(model: object) -> bool:
    """Return whether :func:`detect_need_of_gradients` has found that a model fails without them."""
    return _NEEDS_GRADIENTS in getattr(model, "__dict__", ())


def detect_need_of_gradients(model: nn.Module, example: Example) -> None:
    """Mark a model that differentiates in its forward pass, and leaves it to its caller to turn gradients on."""
    arguments = example_arguments(model, example)
    for device in ("meta", None):
        try:
            with torch.no_grad(), preserve_rng_state(model), preserve_python_rng_state():
                placed = place_arguments(model, arguments, device or model_device(model))
                _call(copy_model(model, device, lazy=True), map_arguments(torch.clone, placed))
        except Exception as error:  # noqa: BLE001 - it may need values; the method that traces it reports other errors
            if not MISSING_GRADIENTS.search(str(error)):
                continue
            vars(model)[_NEEDS_GRADIENTS] = True
        return


def _call(function: Any, arguments: tuple[Any, ...]) -> Any:
    if arguments and isinstance(arguments[-1], KeywordArguments):
        return function(*arguments[:-1], **arguments[-1])
    return function(*arguments)


def arguments_to_device(arguments: tuple[Any, ...], device: Any) -> tuple[Any, ...]:
    """Move all tensors among the arguments to a device, including those in lists and dicts."""
    return map_arguments(lambda tensor: tensor.to(device), arguments)


def place_arguments(model: nn.Module, arguments: tuple[Any, ...], device: Any) -> tuple[Any, ...]:
    """Move the arguments of a model to its device, except those that it takes on the CPU.

    `pack_padded_sequence` needs its lengths there. If only some tensors are on the CPU, or a recurrent model gets
    integer vectors, calls on a copy of the model decide which stay: once for each model and kind of arguments.
    """
    if torch.device(device).type in {"cpu", "meta"}:
        return arguments_to_device(arguments, device)
    arguments = tuple(value.to(device) if isinstance(value, PackedSequence) else value for value in arguments)
    kind = tuple((tensor.is_cpu, tensor.dim(), tensor.dtype) for tensor in argument_tensors(arguments))
    known = _HOST_POSITIONS.setdefault(model, {})
    if kind not in known:
        known[kind] = find_host_positions(model, arguments, device)
    return _move_others(arguments, known[kind], device)


def find_host_positions(model: nn.Module, arguments: tuple[Any, ...], device: Any) -> list[int]:
    """Return which of the arguments' tensors stay on the CPU."""
    tensors = argument_tensors(arguments)
    on_host = [position for position, tensor in enumerate(tensors) if tensor.is_cpu]
    vectors = [position for position in on_host if _may_be_lengths(tensors[position])]
    if 0 < len(on_host) < len(tensors):
        candidates = [on_host, []]
    elif vectors and any(isinstance(module, nn.RNNBase) for module in model.modules()):
        candidates = [[]]
    else:
        return []
    for size in range(1, _MAX_LENGTH_ARGUMENTS + 1):
        candidates += map(list, combinations(vectors, size))
    for positions in candidates:
        with suppress(Exception), torch.no_grad(), preserve_rng_state(model):
            call_with_arguments(copy_model(model, lazy=True), _move_others(arguments, positions, device))
            return positions
    return candidates[0]  # the caller's own call will show the error


def _move_others(arguments: tuple[Any, ...], host_positions: list[int], device: Any) -> tuple[Any, ...]:
    positions = count()
    return map_arguments(lambda tensor: tensor if next(positions) in host_positions else tensor.to(device), arguments)


def place_example(model: nn.Module, example: Example) -> tuple[Any, ...]:
    """Return an example as the model's arguments, on its present device (:func:`place_arguments`)."""
    device = next((parameter.device for parameter in model.parameters()), None)
    arguments = example_arguments(model, example)
    return arguments if device is None else place_arguments(model, arguments, device)


def _may_be_lengths(tensor: Tensor) -> bool:
    return tensor.dim() == 1 and tensor.dtype in {torch.int32, torch.int64}


def argument_tensors(arguments: tuple[Any, ...]) -> list[Tensor]:
    """Return the tensors among the arguments, including those in lists and dicts."""
    leaves = tree_leaves([dict(each) if isinstance(each, KeywordArguments) else each for each in arguments])
    return [leaf for leaf in leaves if isinstance(leaf, Tensor)]


def map_arguments(function: Callable[[Tensor], Tensor], arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    """Apply a function to the tensors among the arguments, including those in lists and dicts."""

    def apply(value: Any) -> Any:
        return tree_map_only(Tensor, function, value)

    return tuple(
        KeywordArguments(apply(dict(each))) if isinstance(each, KeywordArguments) else apply(each) for each in arguments
    )


def matches_signature(model: nn.Module, arguments: tuple[Any, ...]) -> bool:
    """Return whether the parameters of a model's ``forward`` take these arguments."""
    try:
        call_with_arguments(read_signature(model.forward).bind, arguments)
    except TypeError:
        return False
    except ValueError:  # compiled code may have no signature
        pass
    return True


@torch.no_grad()
def call_on_copy(model: nn.Module, arguments: tuple[Any, ...]) -> Any:
    """Return the output of a copy of the model in evaluation mode. Torch's random state is unchanged.

    Raises:
        ValueError: the model cannot be copied, or fails on the arguments.
    """
    trial = copy_model(model, lazy=True)
    device = next((each.device for each in trial.parameters()), torch.device("cpu"))
    with preserve_rng_state(device):
        try:
            return call_with_arguments(trial, place_arguments(model, arguments, device))
        except Exception as error:
            raise ValueError(f"the model fails on the example ({error})") from error


def runs_on_copy(model: nn.Module, arguments: tuple[Any, ...]) -> bool:
    """Return whether :func:`call_on_copy` succeeds."""
    try:
        call_on_copy(model, arguments)
    except ValueError:
        return False
    return True
