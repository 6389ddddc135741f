"""Swap the training weights of a model for the average that its optimizer holds, and back."""

from collections.abc import Callable
from contextlib import nullcontext
from itertools import filterfalse
from typing import Any

import torch
from torch import Tensor

from structlearn.interfaces.averaging_optimizer import OptimizerAverage
from structlearn.interfaces.weight_average import WeightAverage
from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms
from structlearn.torch_utils.fsdp_modules import reshard
from structlearn.torch_utils.restore_state import use_buffer_copies
from structlearn.torch_utils.shards import copy_if_sharded, is_sharded, local_shard
from structlearn.torch_utils.spectral_norm import spectral_norms


def fitted_buffers(average: WeightAverage) -> dict[str, Tensor]:
    """Return the buffers that are fitted to the average, by name: of spectral norms and unfrozen BatchNorms."""
    model = average.model
    fitted = {vector for norm in spectral_norms(model) for vector in norm.vectors}
    for name, norm in tracking_batch_norms(model).items():
        if name not in average.frozen:
            fitted |= {norm.running_mean, norm.running_var}
    return {name: buffer for name, buffer in model.named_buffers() if buffer in fitted}


def training_weight(average: Tensor, lead: Tensor, earlier: Tensor) -> Tensor:
    """Return the training weight that has this average and lead.

    Adding the lead back rounds. So entries that still are the average of the `earlier` training weight get its bits.
    """
    earlier, lead = earlier.to(average.device), lead.to(average.device)
    is_unchanged = average == (earlier - lead).to(average.dtype)
    is_unchanged |= earlier.isnan()  # the last good weights have stood in, and training must still notice it
    return torch.where(is_unchanged, earlier, average + lead).to(average.dtype)


class WeightSwap:
    """Lets a model's tensors point to averaged copies. The training weights keep their memory, which others may view.

    FSDP gathers from the memory that it knows. So a sharded parameter is overwritten, and its training weights copied.

    Args:
        average: The average of the model's weights.
        refit: Fits the BatchNorm statistics of the model to the weights that it holds.
    """

    def __init__(self, average: OptimizerAverage, refit: Callable[[], None]) -> None:
        self._average, self._refit = average, refit
        self._parameters: dict[Tensor, Tensor] = {}
        """The training weights of each parameter, while it holds the average."""
        self._buffers: dict[str, Tensor] = {}
        """Likewise for the fitted buffers, by name, because moving a model replaces these objects."""
        self._fitted: dict[str, Tensor] = {}
        """The buffers of the average. Fitting them takes forward passes, so they are kept until the weights change."""
        self._versions: list[tuple[int, int]] = []
        """Address and version counter of each parameter when the buffers were fitted."""
        self._handed_over: dict[Tensor, Tensor] = {}
        """The average of each parameter in the last state dict, until the model is used: the user may edit it."""
        self.lent: list[Any] = []
        """Sharded entries of state dicts that view the average. They get a copy before it is overwritten."""
        self.holds_average = False

    def _present_versions(self) -> list[tuple[int, int]]:
        parameters = self._average.model.parameters()
        return [(self._parameters.get(weight, weight).data_ptr(), weight._version) for weight in parameters]  # noqa: SLF001

    def forget(self) -> None:
        """Discard the fitted buffers, because the weights have changed."""
        self._fitted = {}

    @torch.inference_mode(mode=False)
    @torch.no_grad()
    def load_average(self, *, refits: bool = True) -> None:
        """Give the model the average. Without `refits`, it gets copies of its running BatchNorm statistics."""
        self._take_edits()
        reshard(self._average.model)
        self._average.writes.pause()
        if is_written := bool(self._average.writes.found):  # no version counter may show this, or its undoing
            self.forget()
        model, leads = self._average.model, self._average.leads()
        parameters, buffers = dict(model.named_parameters()), fitted_buffers(self._average)
        # The user may have moved, cast or edited the weights since the last evaluation.
        is_fitted = self._fitted.keys() == buffers.keys() and self._present_versions() == self._versions
        self._parameters = {parameters[name]: copy_if_sharded(parameters[name].data) for name in leads}
        self._buffers = {name: buffer.data for name, buffer in buffers.items()}
        self.holds_average = True
        try:
            for parameter in filterfalse(is_sharded, self._parameters):
                parameter.data = parameter.data.clone()
            with use_buffer_copies(model) if buffers else nullcontext():  # a graph may have saved the originals
                self._average.finalize(model)
                self._average.replace_if_diverged(model)
                if buffers and refits and not is_fitted:
                    self._refit()
                    self._fitted = {name: model.get_buffer(name) for name in buffers}
                loaded = self._fitted if refits or is_fitted else {name: model.get_buffer(name) for name in buffers}
            if is_written:
                self.forget()
            if refits:  # only now: a forward pass may write to a momentum encoder
                self._versions = self._present_versions()
            for name, buffer in buffers.items():
                buffer.data = loaded[name]
        except BaseException:
            self.restore(keeps_edits=False)
            raise
        torch.clear_autocast_cache()  # it holds casts of the other weights

    @torch.inference_mode(mode=False)
    def hand_over(self, state: dict[str, Any]) -> None:
        """Leave the average to a state dict that was just filled, and give the model its training weights back."""
        # These have version counters of their own.
        averages = {parameter: copy_if_sharded(parameter.data) for parameter in self._parameters}
        by_address = {_address(parameter): average for parameter, average in averages.items()}
        for key, value in state.items():
            if is_sharded(value) or (type(value) is Tensor and value.layout == torch.strided):
                state[key] = by_address.get(_address(value), value)
        self.restore(keeps_edits=False)
        self._handed_over = averages

    def keep_average(self) -> None:
        """Overwrite the training weights with the average that the model holds."""
        reshard(self._average.model)
        self._average.writes.settle()
        for lead in self._average.leads().values():
            lead.zero_()
        self._buffers = {}
        self.restore()
        self.forget()
        self._average.writes.forget()

    def _take_edits(self) -> None:
        """Apply edits of the last state dict's tensors, which in plain PyTorch are those of the model."""
        while self._handed_over:
            parameter, average = self._handed_over.popitem()
            if not (average._version or local_shard(average)._version):  # noqa: SLF001
                continue
            with self._average.writes.paused():
                if (lead := self._average.lead(parameter)) is not None:
                    parameter.data.copy_(training_weight(average, lead, parameter.data))
                    self.forget()

    def restore(self, *, keeps_edits: bool = True) -> None:
        """Give the model its training weights back. With `keeps_edits`, they follow edits and casts of the average."""
        self._take_edits()
        if self.holds_average:
            self._swap_back(keeps_edits=keeps_edits)

    @torch.inference_mode(mode=False)
    @torch.no_grad()
    def _swap_back(self, *, keeps_edits: bool) -> None:
        reshard(self._average.model)
        while self.lent:
            shard = self.lent.pop().to_local()
            shard.data = shard.clone()
        for parameter, earlier in self._parameters.items():
            if not keeps_edits and is_sharded(parameter):
                _assign(parameter, earlier, earlier)
            elif not keeps_edits:
                parameter.data = earlier
            elif parameter.shape == earlier.shape:
                lead = self._average.lead(parameter)
                assert lead is not None
                _assign(parameter, training_weight(parameter.data, lead, earlier), earlier)
        for name, buffer in self._average.model.named_buffers():  # the user may have fused BatchNorms away
            if name in self._buffers:
                buffer.data = self._buffers[name].to(buffer)
        self._parameters, self._buffers, self.holds_average = {}, {}, False
        self._average.writes.resume()
        torch.clear_autocast_cache()


def _address(tensor: Tensor) -> tuple[int, torch.Size]:
    return local_shard(tensor).data_ptr(), tensor.shape


def _assign(parameter: Tensor, values: Tensor, memory: Tensor) -> None:
    """Give a parameter these values; in its earlier memory, unless it has been moved, cast or given another layout."""
    if is_sharded(parameter):
        local_shard(parameter).data.copy_(local_shard(values))
        return
    is_alike = (memory.device, memory.dtype, memory.stride()) == (parameter.device, parameter.dtype, parameter.stride())
    if not is_alike:
        memory = torch.empty_like(parameter.data)  # a state dict may hold the average's
    parameter.data = memory.copy_(values)
