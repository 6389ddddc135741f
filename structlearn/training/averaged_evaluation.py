"""Evaluation with the averaged weights of a Schedule-Free optimizer in any loop, without a call that switches them."""

from __future__ import annotations

import warnings
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from structlearn.schedule_free.average import BATCH_NORM_SAMPLES
from structlearn.step_hook import StepHook
from structlearn.torch_utils.batch_norm_statistics import recompute_batch_norm_statistics, tracking_batch_norms
from structlearn.torch_utils.restore_state import use_buffer_copies
from structlearn.torch_utils.spectral_norm import spectral_norms
from structlearn.training.recent_inputs import EagerHook, RecentInputs

if TYPE_CHECKING:
    from collections.abc import Iterator

    from structlearn.schedule_free import ScheduleFreeAverage
    from structlearn.structure import Cut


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
        self._inputs = RecentInputs(self._model, BATCH_NORM_SAMPLES)
        self._other: list[tuple[Tensor, Tensor]] = []
        """Each tensor that has an average, with the values that it does not hold at the moment."""
        self._versions: list[tuple[int, int]] = []
        """Address and version counter of each parameter when the average was computed."""
        self._swapped = self._stepped = False
        self._handles: list[Any] = []
        self._attach()

    def _attach(self) -> None:
        before, after = EagerHook(self._before_call, self._is_needed), EagerHook(self._swap_back, self._is_needed)
        self._handles = [
            self._model.register_forward_pre_hook(before, with_kwargs=True, prepend=True),
            self._model.register_forward_hook(after, always_call=True),
            self._model.register_load_state_dict_post_hook(EagerHook(self._after_load)),
        ]

    def remove(self) -> None:
        """Remove the hooks from the model."""
        self._swap_back()
        while self._handles:
            self._handles.pop().remove()

    @contextmanager
    def detached(self) -> Iterator[None]:
        """Remove the hooks within the block: the model computes with the training weights, and can be copied."""
        had_hooks = bool(self._handles)
        self.remove()
        try:
            yield
        finally:
            if had_hooks:
                self._attach()

    # --- the model's hooks -----------------------------------------------------------------------------

    def _is_needed(self) -> bool:
        """Return whether the forward hooks may have work. In training without BatchNorm they have none."""
        return self._swapped or bool(self._norms) or not torch.is_grad_enabled()

    def _before_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._swap_back()  # after a KeyboardInterrupt, torch does not call the forward hook
        if torch.is_grad_enabled():
            if self._norms and self._model.training:
                self._inputs.keep(args, kwargs)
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
        if not (inputs := self._inputs.calls()):
            warnings.warn(
                "the BatchNorm statistics are those of the training weights, not of their average, because run.model "
                "was never called as a whole in training; train with run.model(inputs)",
                stacklevel=2,
            )
        for name, norm in tracking_batch_norms(model).items():
            if inputs and name not in self._average.frozen:
                norm.running_mean.nan_to_num_()
                norm.running_var.nan_to_num_()
        recompute_batch_norm_statistics(model, inputs, frozen=self._average.frozen, forward=self._inputs.replay)

    def state_dict(self) -> dict[str, Any]:
        """Return the latest training inputs."""
        return self._inputs.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        self._inputs.load_state_dict(state)
        self._other, self._stepped = [], False


def _statistics(model: nn.Module) -> list[Tensor]:
    """Return the buffers that are fitted to the weights: those of BatchNorm and spectral norm."""
    vectors = [vector for norm in spectral_norms(model) for vector in norm.vectors]
    norms = tracking_batch_norms(model).values()
    return list(dict.fromkeys([*vectors, *(each for norm in norms for each in (norm.running_mean, norm.running_var))]))
