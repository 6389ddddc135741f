"""Evaluation with the averaged weights of a Schedule-Free optimizer in any loop, without a call that switches them."""

from __future__ import annotations

import warnings
from collections import deque
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn

from structlearn.schedule_free.average import BATCH_NORM_SAMPLES
from structlearn.step_hook import StepHook
from structlearn.torch_utils.batch_norm_statistics import recompute_batch_norm_statistics, tracking_batch_norms
from structlearn.torch_utils.restore_state import use_buffer_copies
from structlearn.torch_utils.spectral_norm import spectral_norms

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from structlearn.schedule_free import ScheduleFreeAverage
    from structlearn.structure import Cut

MAX_KEPT_BYTES: Final = 2**27
"""Limit on the memory of the training inputs that are kept for BatchNorm; the latest batch is always kept."""
ASSUMED_BATCH_SIZE: Final = 64
"""Stands in for the number of samples in inputs that show no tensor, such as an object of the user's class."""


class AveragedEvaluation(StepHook):
    """Makes a model compute with the averaged weights whenever it is called in evaluation mode and without gradients.

    The weights are swapped for the duration of each call, so all other code sees the training weights. BatchNorm
    statistics are recomputed for the average once after each step, on copies of the latest training inputs.

    Args:
        average: The average of the model's weights.
    """

    def __init__(self, average: ScheduleFreeAverage) -> None:
        self._average, self._model = average, average.model
        self._norms = tracking_batch_norms(self._model)
        self._dtype = next(self._model.parameters()).dtype
        self._inputs: deque[tuple[Any, int, int]] = deque()
        """The positional and keyword arguments of each call, with their number of samples and bytes."""
        self._other: list[tuple[Tensor, Tensor]] = []
        """Each tensor that has an average, with the values that it does not hold at the moment."""
        self._versions: list[tuple[int, int]] = []
        """Address and version counter of each parameter when the average was computed."""
        self._swapped = self._stepped = False
        self._handles: list[Any] = []
        self._attach()

    def _attach(self) -> None:
        before, after = _Hook(self._before_call, self._is_needed), _Hook(self._swap_back, self._is_needed)
        self._handles = [
            self._model.register_forward_pre_hook(before, with_kwargs=True, prepend=True),
            self._model.register_forward_hook(after, always_call=True),
            self._model.register_load_state_dict_post_hook(_Hook(self._after_load)),
        ]

    @contextmanager
    def detached(self) -> Iterator[None]:
        """Remove the hooks within the block: the model computes with the training weights, and can be copied."""
        self._swap_back()
        handles, self._handles = self._handles, []
        for handle in handles:
            handle.remove()
        try:
            yield
        finally:
            if handles:
                self._attach()

    # --- the model's hooks -----------------------------------------------------------------------------

    def _is_needed(self) -> bool:
        """Return whether the forward hooks may have work. In training without BatchNorm they have none."""
        return self._swapped or bool(self._norms) or not torch.is_grad_enabled()

    def _before_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._swap_back()  # after a KeyboardInterrupt, torch does not call the forward hook
        if torch.is_grad_enabled():
            if self._norms and self._model.training:
                self._keep_inputs(args, kwargs)
        elif not self._model.training and self._average.steps:
            # The user may have moved, cast or edited the weights since the last call.
            versions = [(each.data_ptr(), each._version) for each in self._model.parameters()]  # noqa: SLF001
            if self._other and versions == self._versions:
                self._swap()
            else:
                self._load_average()
                self._versions = versions

    def _swap_back(self, *_: Any) -> None:
        if self._swapped:
            self._swap()

    def _after_load(self, *_: Any) -> None:
        """Begin a new average at weights that are loaded in mid-training, since the old one does not belong to them."""
        self._other = []
        if self._stepped:
            self._average.optimizer.restart()
        elif not self._average.steps:
            self._average.inspect_weights()

    def _swap(self) -> None:
        held = [(tensor, tensor.data) for tensor, _ in self._other]
        for tensor, values in self._other:
            tensor.data = values
        self._other, self._swapped = held, not self._swapped
        torch.clear_autocast_cache()  # it holds casts of the other weights

    def _load_average(self) -> None:
        """Swap in copies of the tensors that the average changes, and turn them into the average."""
        parameters, statistics = dict(self._model.named_parameters()), _statistics(self._model)
        with torch.inference_mode(mode=False), torch.no_grad(), self.detached():
            self._other = [(parameters[name], parameters[name].detach().clone()) for name in self._average.leads()]
            self._swap()
            try:
                with use_buffer_copies(self._model):
                    self._average.answer(self._model)
                    self.answer(self._model)
                    fitted = _statistics(self._model)
            except BaseException:
                self._swap()
                self._other = []
                raise
            self._swap()
            self._other += zip(statistics, fitted, strict=True)
            self._swap()

    def _keep_inputs(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        copies = _map_tensors([list(args), kwargs], lambda each: each.detach().clone())
        tensors = [each for each in _leaves(copies) if isinstance(each, Tensor)]
        samples = next((len(each) for each in tensors if each.dim()), ASSUMED_BATCH_SIZE)
        self._inputs.append((copies, samples, sum(each.numel() * each.element_size() for each in tensors)))
        while len(self._inputs) > 1 and (
            sum(each[1] for each in self._inputs) - self._inputs[0][1] >= BATCH_NORM_SAMPLES
            or sum(each[2] for each in self._inputs) > MAX_KEPT_BYTES
        ):
            self._inputs.popleft()

    # --- as a step hook --------------------------------------------------------------------------------

    def forget_average(self, *_: Any) -> None:
        """Discard the average of the previous step. It is a post-hook of the optimizer's step."""
        self._other, self._stepped = [], True

    def follow(self, cut: Cut) -> None:
        """Discard the average in the old shapes."""
        self._other = []

    def start_again(self) -> None:
        """Discard the average of the old weights."""
        self._other = []

    def answer(self, model: nn.Module) -> None:
        """Recompute the BatchNorm statistics of the model, or of a copy, which holds the averaged weights."""
        self._average.replace_if_diverged(model)
        if not self._average.steps or self._norms.keys() <= set(self._average.frozen):
            return
        if not self._inputs:
            warnings.warn(
                "the BatchNorm statistics are those of the training weights, not of their average, because run.model "
                "was never called as a whole in training; train with run.model(inputs)",
                stacklevel=2,
            )
        weight, follow_the_model = next(model.parameters()), {self._dtype, torch.float16, torch.bfloat16}

        def convert(tensor: Tensor) -> Tensor:
            # The model may have been moved or cast since, and 16-bit inputs may have relied on autocast.
            is_cast = tensor.is_floating_point() and weight.is_floating_point() and tensor.dtype in follow_the_model
            return tensor.to(weight.device, weight.dtype if is_cast else tensor.dtype, copy=True)

        def forward(module: nn.Module, inputs: Any) -> None:
            args, kwargs = _map_tensors(inputs, convert)
            module(*args, **kwargs)

        # A bad batch would spoil the statistics long after training has recovered from it, or has skipped it.
        inputs = [each[0] for each in self._inputs]
        inputs = [each for each in inputs if _is_finite(each)] or inputs  # all of them may have masks of -inf
        for name, norm in tracking_batch_norms(model).items():
            if inputs and name not in self._average.frozen:
                norm.running_mean.nan_to_num_()
                norm.running_var.nan_to_num_()
        recompute_batch_norm_statistics(model, inputs, frozen=self._average.frozen, forward=forward)

    def state_dict(self) -> dict[str, Any]:
        """Return the latest training inputs, except those with objects that only a pickle could hold."""
        plain = Tensor | int | float | str | None
        return {"inputs": [list(each) for each in self._inputs if all(isinstance(x, plain) for x in _leaves(each))]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        self._inputs, self._other, self._stepped = deque(map(tuple, state["inputs"])), [], False


class _Hook:
    """A module hook that calls a function outside torch.compile, if a condition holds. A copy or pickle never does."""

    def __init__(self, call: Callable[..., None] | None = None, condition: Callable[[], bool] = lambda: True) -> None:
        self._call, self._condition = None if call is None else torch.compiler.disable(call), condition

    def __reduce__(self) -> tuple[Any, ...]:
        return _Hook, ()

    def __call__(self, _module: nn.Module, *arguments: Any) -> None:
        if self._call is not None and self._condition():
            self._call(*arguments)


def _statistics(model: nn.Module) -> list[Tensor]:
    """Return the buffers that are fitted to the weights: those of BatchNorm and spectral norm."""
    vectors = [vector for norm in spectral_norms(model) for vector in norm.vectors]
    norms = tracking_batch_norms(model).values()
    return list(dict.fromkeys([*vectors, *(each for norm in norms for each in (norm.running_mean, norm.running_var))]))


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
