"""The parameters and FLOPs of a run's model, for its record. Counting never changes a run, and never makes it fail."""

import math
import warnings
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any, Final

import torch
from torch import nn

from structlearn.hpc.data.reading.rng import python_rng_position
from structlearn.hpc.methods.loss_parameters import count_model_parameters
from structlearn.tasks.batch_tree import map_tensors
from structlearn.torch_utils.example_inputs import MISSING_GRADIENTS, Example, detect_need_of_gradients
from structlearn.torch_utils.flop_count import FlopCounter, flops_by_module
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_python_rng_state, use_buffer_copies

MAX_COPIED_PARAMETERS: Final = 20_000_000
"""A larger model is first tried on the meta device, which needs no memory but is slow for small layers."""


class SizeCounter:
    """Counts the parameters, and on a copy the FLOPs of a forward pass for one sample, once for each structure.

    Create it before the loaders' threads start. They share the generators of Python and numpy, so afterwards these
    are restored only for a model that draws from them itself.

    Args:
        model: the model, on its device.
        example: its inputs for a few samples; None: the FLOPs are unknown.
        export: returns a copy in evaluation mode that is counted in its place, if any.
        counter: counts the FLOPs of a copy.
    """

    def __init__(
        self,
        model: nn.Module,
        example: Example | None,
        export: Callable[[], nn.Module] | None = None,
        counter: FlopCounter = flops_by_module,
    ) -> None:
        self._counter = counter
        self._model, self._example, self._export, self._version = model, example, export, 0
        with preserve_python_rng_state():
            before = python_rng_position()
            self._count()
            self._draws = python_rng_position() != before

    def size(self, version: int) -> dict[str, float]:
        """Return the model's `flops` and `parameters` after `version` cuts."""
        return {
            "flops": self.flops(version),
            "parameters": self._exported_parameters or count_model_parameters(self._model),
        }

    def flops(self, version: int) -> float:
        """Return the FLOPs of the model after `version` cuts; nan if they cannot be counted."""
        if version != self._version or self.has_unreported_cut(version):
            with preserve_python_rng_state() if self._draws else nullcontext():
                self._count()
            self._version = version
        return self._flops

    def has_unreported_cut(self, version: int) -> bool:
        """Return whether the model's size has changed since the last count, though the training has made no cut."""
        return version == self._version and count_model_parameters(self._model) != self._counted_parameters

    def _count(self) -> None:
        self._counted_parameters = count_model_parameters(self._model)
        model = self._model if self._export is None else self._export()
        self._flops = self._count_flops(model)
        self._exported_parameters = None if self._export is None else count_model_parameters(model)

    def _count_flops(self, model: nn.Module) -> float:
        with suppress(Exception):  # a custom model may raise anything
            if count_model_parameters(model) > MAX_COPIED_PARAMETERS:
                with suppress(Exception):  # it may need the values of its tensors
                    return self._count_on_copy(model, "meta")
            return self._count_on_copy(model, None)
        return math.nan

    def _count_on_copy(self, model: nn.Module, device: str | None) -> int:
        # A function in the copy may still refer to the original.
        with warnings.catch_warnings(action="ignore"), use_buffer_copies(self._model):
            is_copy = self._export is not None and device is None
            copy = model if is_copy else copy_model(model, device, lazy=True)
            _drop_custom_hooks(copy)
            place = next(copy.parameters()).device
            with torch.compiler.set_stance("force_eager"):
                example = map_tensors(lambda each: each.to(place, copy=True), self._example)
                try:
                    counts = self._counter(copy, example)
                except RuntimeError as error:
                    if not MISSING_GRADIENTS.search(str(error)):
                        raise
                    detect_need_of_gradients(copy, example)
                    counts = self._counter(copy, example)
                return round(sum(counts.values()))


def _drop_custom_hooks(model: nn.Module) -> None:
    """Remove the user's forward hooks from a copy: the state that such a function keeps has not been copied."""
    for module in model.modules():
        for hooks in (module._forward_pre_hooks, module._forward_hooks):  # noqa: SLF001 - torch has no other list
            for number in [number for number, hook in hooks.items() if _is_custom(hook)]:
                del hooks[number]


def _is_custom(hook: Callable[..., Any]) -> bool:
    module = getattr(getattr(hook, "func", hook), "__module__", None)
    return not str(module).startswith(("torch.", "structlearn."))
