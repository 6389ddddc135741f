"""A loss term that pulls the hidden features of a pruned model towards the same units of its uncut form."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, ClassVar, Final

import torch
from torch import Tensor, nn

from structlearn.regularizers.regularizer import has_hook_of, remove_hooks
from structlearn.structure import Structure
from structlearn.structure.bias_absorption import CONVOLUTIONS
from structlearn.torch_utils.recomputation import is_recomputing, retap_input, tap_input
from structlearn.torch_utils.reductions import upcast
from structlearn.torch_utils.transposed_linear import TransposedLinear, input_axis

INITIAL_WEIGHT: Final = 15.0
"""The factor of the term. It falls to 0 as training proceeds, so that the model can get ahead of its teacher."""


class FeatureMatching:
    """The mean, over the inputs of linear and convolutional layers, of log(1 + relative squared error).

    Each remaining unit has a counterpart in the teacher, so no projection has to be learned. Without the logarithm,
    SGD diverges where features are small. The term begins with the first cut.

    Args:
        structure: The structure of the student, which is still uncut.
        remaining: Returns the fraction of the training that is left.
    """

    def __init__(self, structure: Structure, remaining: Callable[[], float]) -> None:
        model = structure.model
        self._structure, self._uncut, self.remaining = structure, structure.of(model), remaining
        self._layers: dict[nn.Module, str] = {
            layer: name
            for name, layer in model.named_modules()
            if isinstance(layer, (nn.Linear, TransposedLinear, *CONVOLUTIONS)) and getattr(layer, "groups", 1) == 1
        }
        self._kept: dict[nn.Module, Tensor] = {}
        """For each layer that has lost inputs, the indices of the others in the teacher."""
        self._student = _LayerInputs()

    def __deepcopy__(self, _memo: dict[int, Any]) -> FeatureMatching:
        return self  # a copy of the regularizers is only made to remove them from a copy of the model

    def restructured(self) -> None:
        """Find the teacher's counterparts of the units that remain. The first call registers the hooks."""
        model = self._structure.model
        if not has_hook_of(model, _LayerInputs):
            model.register_forward_pre_hook(self._student.start)
            for layer in self._layers:
                layer.register_forward_pre_hook(self._student.keep)
            model.register_forward_hook(self._student.stop)
        cut, self._kept = self._uncut.cut_for(self._structure.plan), {}
        for layer, name in self._layers.items():
            weight, axis = f"{name}.weight", input_axis(layer)
            if (kept := cut.kept_entries(weight, axis)) is not None:
                self._kept[layer] = kept.to(next(layer.parameters()).device)
        self._student.take()

    @contextmanager
    def comparing(self, teacher: nn.Module) -> Iterator[list[Tensor]]:
        """Compare the student's last call with the teacher's in this block. The list then holds the term, if any."""
        terms, own, weight = list[Tensor](), self._student.take(), INITIAL_WEIGHT * self.remaining()
        if not own or weight <= 0:
            yield terms
            return
        taught, twins = _LayerInputs(recording=True), {teacher.get_submodule(self._layers[each]): each for each in own}
        with ExitStack() as stack:
            for twin in twins:
                stack.enter_context(twin.register_forward_pre_hook(taught.keep))
            yield terms
        errors: dict[Tensor, Tensor] = {}  # several layers may have one input
        for twin, targets in taught.take().items():
            layer = twins[twin]
            for features, target in zip(own[layer], targets, strict=False):
                if features not in errors and (error := self._error(layer, features, target)) is not None:
                    errors[features] = error
        if errors:
            terms.append(weight * torch.stack(list(errors.values())).log1p().mean())

    def _error(self, layer: nn.Module, features: Tensor, target: Tensor) -> Tensor | None:
        """Return the relative squared error of one input; None if it cannot be trained, or has no counterpart."""
        if not features.requires_grad or target.is_nested or not features.numel():
            return None
        if (kept := self._kept.get(layer)) is not None:
            target = target.index_select(-1 - len(getattr(layer, "kernel_size", ())), kept.to(target.device))
        if target.shape != features.shape:  # evaluation takes another path, as a router of experts may
            return None
        features, target = upcast(features), upcast(target)
        scale = target.square().mean()
        return nn.functional.mse_loss(features, target) / scale.where(scale > 0, torch.inf)


def remove_feature_hooks(model: nn.Module) -> None:
    """Remove the hooks of a :class:`FeatureMatching` from its model, or from a copy of that."""
    for module in model.modules():
        remove_hooks(module, _LayerInputs)


class _LayerInputs:
    """Forward hooks that keep the inputs of layers during a model's last call in training. A copy starts empty."""

    structural: ClassVar = False

    def __init__(self, *, recording: bool = False) -> None:
        self._recording = recording
        self._seen: list[tuple[nn.Module, Tensor]] = []

    def __reduce__(self) -> tuple[Any, ...]:
        return _LayerInputs, ()

    def start(self, model: nn.Module, _args: Any) -> None:
        self._recording = model.training and not is_recomputing()
        if self._recording:
            self._seen = []

    def keep(self, layer: nn.Module, args: tuple[Any, ...]) -> None:
        if args and is_recomputing():
            retap_input(self, args[0])
        elif self._recording and args:
            self._seen.append((layer, tap_input(self, args[0])))

    def stop(self, *_: Any) -> None:
        """End the call. Activation checkpointing calls the layers again in the backward pass."""
        self._recording = False

    def take(self) -> dict[nn.Module, list[Tensor]]:
        """Return the inputs of each layer's calls, and forget them."""
        found: dict[nn.Module, list[Tensor]] = {}
        for layer, features in self._seen:
            found.setdefault(layer, []).append(features)
        self._seen = []
        return found
