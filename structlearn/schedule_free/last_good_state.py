"""The copy of the averaged weights to which `auto` returns when training diverges."""

import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.schedule_free.optimizer import ScheduleFreeAverage
from structlearn.structure import Cut
from structlearn.torch_utils.averaging_rules import averaged_buffers, averaged_tensors, real_view
from structlearn.torch_utils.reductions import accumulation_dtype, has_batched_norm, sum_magnitudes
from structlearn.torch_utils.shards import full_tensor, is_sharded, local_shard, part_for

MAX_GROWTH: Final = 1000.0
"""Weights that have grown by this factor since the last good state have exploded."""
MIN_MAGNITUDE: Final = 0.01
"""This is added to their earlier size, which may be zero."""
MIN_OFFLOADED: Final = 1 << 18
"""A tensor on a GPU with this many entries has its copy in pinned host memory. Steps move it without waiting."""


def _kept_copy(value: Tensor, device: torch.device) -> Tensor:
    value, dtype = value.detach(), accumulation_dtype(value)
    if device.type == "cuda" and is_sharded(value) and value.numel() >= MIN_OFFLOADED:
        return value.to(device, dtype).to("cpu", non_blocking=True)  # which pins it
    if device.type == "cuda" and type(value) is Tensor and value.numel() >= MIN_OFFLOADED:
        return torch.empty_like(value, dtype=dtype, device="cpu", pin_memory=True).copy_(value, non_blocking=True)
    return value.to(device, dtype, copy=True)


def _mean_magnitude(tensors: Iterable[Tensor], device: torch.device) -> Tensor:
    sums, count = [torch.zeros((), device=device)], 0
    for tensor in tensors:
        view = real_view(full_tensor(tensor).detach())
        sums.append(sum_magnitudes(view).to(device))
        count += view.numel()
    return torch.stack(sums).sum() / max(1, count)


class LastGoodState(ScheduleFreeAverage):
    """Keeps that copy through cuts and loads. A subclass decides when it is renewed, and when it is restored.

    Attributes:
        values: The last good state: averaged weights and buffers at a step with an ordinary gradient.
        report: Called with a level of `logging` and a message for the user.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model)
        self._device = next(model.parameters()).device
        self.report: Callable[[int, str], object] = logging.getLogger("structlearn").log
        self._copy_model()

    def _changing_tensors(self) -> dict[str, Tensor]:
        buffers = averaged_buffers(self.model)
        tensors = averaged_tensors(self.model).items()
        return {name: each for name, each in tensors if each.requires_grad or name in buffers}

    def _copy_model(self) -> None:
        tensors = self._changing_tensors().items()
        self.values = {name: _kept_copy(tensor, tensor.device) for name, tensor in tensors}

    def _wait_for_copies(self) -> None:
        """Call this before the host touches `values`."""
        for device in {tensor.device for tensor in averaged_tensors(self.model).values() if tensor.is_cuda}:
            torch.cuda.synchronize(device)

    def _take_snapshot(self, healthy: Tensor) -> None:
        """Overwrite the last good state with the averaged weights if `healthy`, which stays on the device."""
        leads = self.leads()
        for name, tensor in self._changing_tensors().items():
            average = (tensor - leads[name] if name in leads else tensor).to(accumulation_dtype(tensor))
            if (good := self.values.get(name)) is not None and good.shape == average.shape:
                good, average = local_shard(good), local_shard(average)
                kept = good.to(average.device, non_blocking=True)
                good.copy_(torch.where(healthy.to(kept.device), average, kept, out=kept), non_blocking=True)
            else:  # a cache that has grown, say
                self.values[name] = average.clone()

    def has_sound_weights(self) -> bool:
        """Return whether the weights have not exploded since the last good state. This waits for the device."""
        return bool(self._are_weights_sound())

    def _are_weights_sound(self) -> Tensor:
        trained = {name: weight for name, weight in self.model.named_parameters() if name in self.values}
        kept = (self.values[name].to(weight.device, non_blocking=True) for name, weight in trained.items())
        good = _mean_magnitude(kept, self._device)
        weights = [weight.detach() for weight in trained.values()]
        if has_batched_norm(weights):
            present = nn.utils.get_total_norm(weights, 1).to(self._device) / max(1, sum(map(torch.numel, weights)))
        else:
            present = _mean_magnitude(weights, self._device)
        return present < MAX_GROWTH * (good + MIN_MAGNITUDE)

    def _restore_snapshot(self) -> None:
        for name, tensor in self._changing_tensors().items():
            if name in self.values and self.values[name].shape == tensor.shape:
                tensor.copy_(self.values[name], non_blocking=True)

    @torch.no_grad()
    def replace_if_diverged(self, model: nn.Module) -> None:
        """Load the last good state into a model in which :meth:`finalize` has left NaN; training notices it later."""
        tensors, leads = averaged_tensors(model), self.leads()
        if not any(full_tensor(tensors[name].isnan().any()) for name in leads):
            return
        for name in sorted(self.values.keys() & tensors.keys()):  # all ranks gather in one order
            if self.values[name].shape == tensors[name].shape and (name in leads or not tensors[name].requires_grad):
                local_shard(tensors[name]).data.copy_(part_for(tensors[name], self.values[name]))
        self.report(logging.WARNING, "auto: training has diverged; evaluation and export use the last good weights")

    def after_shift(self, shifts: Mapping[str, Tensor]) -> None:
        """Add to the last good state the shifts that were added to the model's biases."""
        self._wait_for_copies()
        for name in shifts.keys() & self.values.keys():
            self.values[name] += shifts[name].to(self.values[name].device)

    def after_cut(self, cut: Cut) -> None:
        """Prune the last good state like the model."""
        self._wait_for_copies()
        tensors = averaged_tensors(self.model)
        for name, value in self.values.items():
            self.values[name] = _kept_copy(cut.carry(name, value), tensors.get(name, value).device)

    def after_load(self, names: Collection[str], *, is_whole: bool) -> None:
        """Begin a new average at the loaded weights. If they are the whole model, they are the last good state."""
        super().after_load(names, is_whole=is_whole)
        if is_whole:
            self._copy_model()

    def after_parameters_added(self, added: Sequence[Tensor]) -> None:
        """Add these parameters to the last good state."""
        for name, tensor in self._changing_tensors().items():
            if name not in self.values:
                self.values[name] = _kept_copy(tensor, tensor.device)

    def state_dict(self) -> dict[str, Any]:
        """Return the state, with the last good weights."""
        self._wait_for_copies()
        return super().state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        tensors = averaged_tensors(self.model)
        for name in (state["values"].keys() - self.values.keys()) & tensors.keys():  # unfrozen since the start
            self.values[name] = _kept_copy(tensors[name], tensors[name].device)
        self._wait_for_copies()
        super().load_state_dict(state)
