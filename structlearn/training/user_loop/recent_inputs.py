"""Copies of a model's latest training inputs, for methods that run it again in a loop that they do not control."""

from __future__ import annotations

from collections import deque
from contextlib import contextmanager
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from structlearn.torch_utils.model_hooks import EagerHook

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from torch.utils.hooks import RemovableHandle

MAX_KEPT_BYTES: Final = 2**27
"""Limit on the memory of the inputs that are kept; the latest batch is always kept."""
ASSUMED_BATCH_SIZE: Final = 64
"""Stands in for the number of samples in inputs that show no tensor, such as an object of the user's class."""


class RecordedCall(NamedTuple):
    """One call of a model, with the number of samples and bytes in its tensors."""

    arguments: list[Any]
    """The positional and the keyword arguments."""
    samples: int
    nbytes: int
    on_host: list[int]
    """The numbers of the tensors that were on the CPU while others were not, such as the lengths of sequences. Their
    present devices do not tell: loading a checkpoint may put all tensors on one."""


class RecentInputs:
    """The arguments of the latest calls of a model.

    Args:
        model: The model.
        samples: Older calls are dropped while the others have this many samples.
    """

    def __init__(self, model: nn.Module, samples: int) -> None:
        self._samples, self._dtype = samples, next(model.parameters()).dtype
        self._calls: deque[RecordedCall] = deque()

    def keep(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Add a copy of a call's arguments."""
        copies = _map_tensors([list(args), kwargs], lambda each: each.detach().clone())
        tensors = [each for each in _leaves(copies) if isinstance(each, Tensor)]
        samples = next((len(each) for each in tensors if each.dim()), ASSUMED_BATCH_SIZE)
        nbytes = sum(each.numel() * each.element_size() for each in tensors)
        on_host = [number for number, tensor in enumerate(tensors) if tensor.is_cpu]
        self._calls.append(RecordedCall(copies, samples, nbytes, on_host if len(on_host) < len(tensors) else []))
        while len(self._calls) > 1 and (
            sum(call.samples for call in self._calls) - self._calls[0].samples >= self._samples
            or sum(call.nbytes for call in self._calls) > MAX_KEPT_BYTES
        ):
            self._calls.popleft()

    def calls(self) -> list[Any]:
        """Return the calls for :meth:`replay`, without those that have infinite or NaN inputs.

        A bad batch would spoil statistics long after training has recovered from it, or has skipped it.
        """
        calls = list(self._calls)
        return [call for call in calls if _is_finite(call.arguments)] or calls  # all of them may have masks of -inf

    def replay(self, model: nn.Module, call: Any) -> None:
        """Make one of the calls again, on the model or a copy."""
        weight, follow_the_model = next(model.parameters()), {self._dtype, torch.float16, torch.bfloat16}
        numbers = count()

        def convert(tensor: Tensor) -> Tensor:
            # The model may have been moved or cast since, and 16-bit inputs may have relied on autocast.
            is_cast = tensor.is_floating_point() and weight.is_floating_point() and tensor.dtype in follow_the_model
            device = "cpu" if next(numbers) in call.on_host else weight.device
            return tensor.to(device, weight.dtype if is_cast else tensor.dtype, copy=True)

        args, kwargs = _map_tensors(call.arguments, convert)
        model(*args, **kwargs)

    def clear(self) -> None:
        """Drop all calls."""
        self._calls.clear()

    def state_dict(self) -> dict[str, Any]:
        """Return the calls, except those with objects that only a pickle could hold."""
        plain = Tensor | int | float | str | None
        calls = [call for call in self._calls if all(isinstance(leaf, plain) for leaf in _leaves(call.arguments))]
        state: dict[str, Any] = {"inputs": [[call.arguments, call.samples, call.nbytes] for call in calls]}
        if any(call.on_host for call in calls):
            state["on_host"] = [call.on_host for call in calls]
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        self._calls.clear()
        for number, (arguments, samples, nbytes) in enumerate(state["inputs"]):
            on_host = state["on_host"][number] if "on_host" in state else []
            self._calls.append(RecordedCall(arguments, samples, nbytes, on_host))


class InputRecorder(RecentInputs):
    """Keeps the arguments of a model's latest calls in training, by a hook, while :meth:`record` says so."""

    def __init__(self, model: nn.Module, samples: int) -> None:
        super().__init__(model, samples)
        self._model = model
        self._hook: RemovableHandle | None = None

    def record(self, *, enabled: bool) -> None:
        """Begin to keep inputs, or stop and drop them."""
        self._remove_hook()
        if enabled:
            hook = EagerHook(self._before_call, lambda: self._model.training and torch.is_grad_enabled())
            self._hook = self._model.register_forward_pre_hook(hook, with_kwargs=True, prepend=True)
        else:
            self.clear()

    def _before_call(self, _model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.keep(args, kwargs)

    def _remove_hook(self) -> None:
        if self._hook is not None:
            self._hook.remove()
        self._hook = None

    @contextmanager
    def detached(self) -> Iterator[None]:
        """Remove the hook within the block, so that copies of the model do not get it."""
        has_hook = self._hook is not None
        self._remove_hook()
        try:
            yield
        finally:
            if has_hook:
                self.record(enabled=True)

    def run(self, model: nn.Module) -> int:
        """Make the calls again, on the model or a copy, and return their number."""
        calls = self.calls()
        for call in calls:
            self.replay(model, call)
        return len(calls)


def _map_tensors(value: Any, function: Callable[[Tensor], Tensor]) -> Any:
    """Return nested lists, tuples and dicts with a function applied to their tensors."""
    if isinstance(value, Tensor):
        return function(value)
    if type(value) in (list, tuple):
        return type(value)(_map_tensors(each, function) for each in value)
    if type(value) is dict:
        return {key: _map_tensors(each, function) for key, each in value.items()}
    return value


def _leaves(value: Any) -> Iterator[Any]:
    """Yield the contents of nested lists, tuples and dicts."""
    if type(value) in (list, tuple, dict):
        for each in value.values() if type(value) is dict else value:
            yield from _leaves(each)
    else:
        yield value


def _is_finite(inputs: Any) -> bool:
    tensors = (each for each in _leaves(inputs) if isinstance(each, Tensor) and each.layout == torch.strided)
    return all(each.isfinite().all() for each in tensors)
