"""Copies of a model's latest training inputs, for methods that run it again in a loop that they do not control."""

from collections import deque
from collections.abc import Iterator
from itertools import count
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from structlearn.structure.residual_blocks import is_inside
from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms
from structlearn.training.user_loop.training_calls import TrainingCalls, map_tensors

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
    part: str = ""
    """The name of the module that was called; empty for the model itself."""


class InputRecorder(TrainingCalls):
    """The arguments of the latest calls of a model in training, or of its parts.

    Args:
        model: The model.
        samples: Older calls are dropped while the others have this many samples.

    Attributes:
        seen_samples: The number of samples in all calls since a state was loaded.
    """

    def __init__(self, model: nn.Module, samples: int) -> None:
        super().__init__(model)
        self._samples, self._dtype = samples, next(model.parameters()).dtype
        self._calls: dict[str, deque[RecordedCall]] = {}
        self.seen_samples = 0

    def keep(self, args: tuple[Any, ...], kwargs: dict[str, Any], part: str = "") -> None:
        """Add a copy of a call's arguments."""
        copies = map_tensors([list(args), kwargs], lambda each: each.detach().clone())
        tensors = [each for each in _leaves(copies) if isinstance(each, Tensor)]
        samples = next((len(each) for each in tensors if each.dim()), ASSUMED_BATCH_SIZE)
        nbytes = sum(each.numel() * each.element_size() for each in tensors)
        on_host = [number for number, tensor in enumerate(tensors) if tensor.is_cpu]
        on_host = on_host if len(on_host) < len(tensors) else []
        if part not in self._calls:  # it replaces the modules around it and inside it
            self._calls = {name: calls for name, calls in self._calls.items() if not _are_nested(name, part)}
        calls = self._calls.setdefault(part, deque())
        calls.append(RecordedCall(copies, samples, nbytes, on_host, part))
        self.seen_samples += samples
        while len(calls) > 1 and (
            sum(call.samples for call in calls) - calls[0].samples >= self._samples
            or sum(call.nbytes for call in calls) > MAX_KEPT_BYTES / len(self._calls)
        ):
            calls.popleft()

    def drop_failed_call(self, module: nn.Module) -> None:
        """Forget the call of the model that has just raised an error: it would do so again in every replay."""
        if module is self._model and self._is_training(module) and self._calls.get(""):
            self._calls[""].pop()

    def _all_calls(self) -> list[RecordedCall]:
        self.collect_traced_calls()
        return [call for calls in self._calls.values() for call in calls]

    @property
    def has_calls(self) -> bool:
        """Whether it holds any call. It has none between the load of a state and the next batch."""
        return bool(self._all_calls())

    def latest_calls(self) -> list[RecordedCall]:
        """Return the last call of each part."""
        self.collect_traced_calls()
        return [calls[-1] for calls in self._calls.values()]

    def calls(self) -> list[Any]:
        """Return the calls for :meth:`replay`, without those that have infinite or NaN inputs.

        A bad batch would spoil statistics long after training has recovered from it, or has skipped it.
        """
        calls = self._all_calls()
        return [call for call in calls if _is_finite(call.arguments)] or calls  # all of them may have masks of -inf

    def replay(self, model: nn.Module, call: Any) -> None:
        """Make one of the calls again, on the model or a copy."""
        args, kwargs = self.arguments_for(model, call)
        with torch.compiler.set_stance("force_eager"):  # a compiled part would be compiled again for these modes
            model.get_submodule(call.part)(*args, **kwargs)

    def arguments_for(self, model: nn.Module, call: RecordedCall) -> Any:
        """Return a copy of a call's positional and keyword arguments, as the model takes them now."""
        weight, follow_the_model = next(model.parameters()), {self._dtype, torch.float16, torch.bfloat16}
        numbers = count()

        def convert(tensor: Tensor) -> Tensor:
            # The model may have been moved or cast since, and 16-bit inputs may have relied on autocast.
            is_cast = tensor.is_floating_point() and weight.is_floating_point() and tensor.dtype in follow_the_model
            device = "cpu" if next(numbers) in call.on_host else weight.device
            return tensor.to(device, weight.dtype if is_cast else tensor.dtype, copy=True)

        return map_tensors(call.arguments, convert)

    def state_dict(self) -> dict[str, Any]:
        """Return how the script calls the model. The calls themselves stay out, because checkpoints get published."""
        return {"direct": list(self.direct), "in_evaluation": self.in_evaluation}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`, and the calls of a state that has some."""
        self.collect_traced_calls()
        self._calls.clear()
        self.seen_samples = 0
        for number, (arguments, samples, nbytes) in enumerate(state.get("inputs", ())):
            on_host = state["on_host"][number] if "on_host" in state else []
            part = state["parts"][number] if "parts" in state else ""
            self._calls.setdefault(part, deque()).append(RecordedCall(arguments, samples, nbytes, on_host, part))
        self.direct, self.in_evaluation = list(state.get("direct", ())), bool(state.get("in_evaluation"))
        if self.direct and self._is_attached:
            self.attach()

    def record(self, *, enabled: bool) -> None:
        """Begin to keep inputs, or stop and drop them."""
        if enabled:
            self.attach()
        else:
            self.remove()
            self._calls.clear()

    def run(self, model: nn.Module) -> int:
        """Make the calls again, on the model or a copy, and return their number."""
        calls = self.calls()
        for call in calls:
            self.replay(model, call)
        return len(calls)


class BatchNormInputs(InputRecorder):
    """Keeps only the calls that lead to a BatchNorm."""

    def _watches(self, module: nn.Module) -> bool:
        return bool(tracking_batch_norms(module))

    def keep(self, args: tuple[Any, ...], kwargs: dict[str, Any], part: str = "") -> None:
        """Add a call, except that of a bare BatchNorm, whose inputs have come through the training weights."""
        if not part or any(True for _ in self._model.get_submodule(part).children()):
            super().keep(args, kwargs, part)


def _are_nested(one: str, other: str) -> bool:
    return not one or not other or is_inside(one, other) or is_inside(other, one)


def _leaves(value: Any) -> Iterator[Any]:
    """Yield the contents of nested lists, tuples and dicts."""
    if type(value) in (list, tuple, dict):
        for each in value.values() if type(value) is dict else value:
            yield from _leaves(each)
    else:
        yield value


def is_plain_data(value: Any) -> bool:
    """Return whether nested lists, tuples and dicts hold only tensors, numbers, text and None."""
    return all(isinstance(leaf, Tensor | int | float | str | None) for leaf in _leaves(value))


def _is_finite(inputs: Any) -> bool:
    tensors = (each for each in _leaves(inputs) if isinstance(each, Tensor) and each.layout == torch.strided)
    return all(each.isfinite().all() for each in tensors)
