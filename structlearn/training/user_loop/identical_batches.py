"""Detects ranks that train on identical batches, as those of a script with one seed and no sampler do.

Ranks begin with the same weights, so identical batches give the same first gradients. Random numbers, as in dropout,
can hide that. Only then do the inputs decide, with the class labels that the outputs' gradients show. Other targets
are not visible, and nor are the inputs of a compiled model.
"""

import math
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypedDict

import torch
from torch import Tensor, nn

from structlearn.structure.label_tracker import find_tensors
from structlearn.torch_utils.model_hooks import EagerHook, Handle, ModelHooks

PROJECTIONS: Final = 4
MAX_SKETCHED: Final = 2**20
"""The approximate number of evenly spread entries that are taken from a larger tensor."""
TOLERANCE: Final = 1e-4
"""For sums whose order a GPU does not fix."""


class BatchSketch(TypedDict):
    """Projections of one rank's first step. A list is empty if nothing was seen."""

    gradients: list[float]
    inputs: list[float]
    generator: int
    """A checksum of the random generator's state; 0 if the step has drawn nothing."""


class BatchSketcher(ModelHooks):
    """Sketches the inputs of the outermost calls, and the gradients before DistributedDataParallel averages them."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model)
        self._gradients: dict[int, Tensor] = {}
        self._inputs: list[Tensor] = []
        self._gradient_hooks: list[Handle] = []
        self._outermost: nn.Module | None = None
        self._generator: int | None = None
        """The checksum of the random generator before the first call."""

    def _register(self) -> list[Handle]:
        self._gradient_hooks = [
            parameter.register_hook(partial(self._keep_gradient, index))
            for index, parameter in enumerate(self._model.parameters())
            if type(parameter) is nn.Parameter and parameter.requires_grad
        ]
        handles = list(self._gradient_hooks)
        before, after = EagerHook(self._before_call, self._is_needed), EagerHook(self._after_call, self._is_needed)
        for module in self._model.modules():
            handles.append(module.register_forward_pre_hook(before, with_kwargs=True))
            handles.append(module.register_forward_hook(after, always_call=True))
        return handles

    def _is_needed(self) -> bool:
        if torch.compiler.is_compiling() or torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]
            return False
        return self.is_active and torch.is_grad_enabled()

    def _before_call(self, module: nn.Module, *arguments: Any) -> None:
        if self._outermost is not None or not module.training:
            return
        self._outermost = module
        if self._generator is None:
            self._generator = self._generator_checksum()
        self._inputs += [_sketch(tensor) for tensor in find_tensors(arguments) if tensor.grad_fn is None]

    def _after_call(self, module: nn.Module, _args: Any, outputs: Any) -> None:
        if module is self._outermost:
            self._outermost = None
            for output in find_tensors(outputs):
                if output.grad_fn is not None and output.dim() > 1 and output.is_floating_point():
                    output.register_hook(self._keep_labels)

    def _keep_labels(self, gradient: Tensor | None) -> None:
        """Count class labels as inputs. Under cross-entropy, only a label's logit has a negative gradient."""
        if gradient is not None and _is_dense(gradient) and gradient.shape[-1] > 1:
            is_label = gradient < 0
            are_logits = (is_label.sum(-1) == gradient.any(-1)).all()  # a row of padding has no gradient
            self._inputs.append(_sketch(is_label & are_logits))

    def _keep_gradient(self, index: int, gradient: Tensor | None) -> None:
        if gradient is not None:  # only the latest counts: a GradScaler may have skipped infinite ones
            self._gradients[index] = _sketch(gradient)

    def _generator_checksum(self) -> int:
        device = next(self._model.parameters()).device
        state = torch.cuda.get_rng_state(device) if device.type == "cuda" else torch.get_rng_state()
        return zlib.crc32(state.numpy().tobytes())

    def finish(self) -> BatchSketch:
        """Stop watching, and return what was seen. This waits for the device."""
        if self._generator is not None:
            self.remove()
        self._is_attached = False  # removing the hooks of a compiled model would make torch compile it again
        for handle in self._gradient_hooks:
            handle.remove()
        generator = self._generator_checksum()
        return BatchSketch(
            gradients=_total(self._gradients.values()),
            inputs=_total(self._inputs),
            generator=0 if generator == self._generator else generator,
        )


def identical_batches_warning(sketches: Sequence[BatchSketch | None]) -> str:
    """Return a warning if a rank's batch is that of rank 0; otherwise "". None stands for a rank without a step."""
    first = sketches[0]
    for rank, other in enumerate(sketches):
        if rank == 0 or first is None or other is None:
            continue
        size = math.hypot(*first["gradients"])
        is_same = (
            bool(size and other["gradients"]) and math.dist(first["gradients"], other["gradients"]) < TOLERANCE * size
        )
        is_random = first["generator"] != other["generator"]
        if is_same or (is_random and any(first["inputs"]) and first["inputs"] == other["inputs"]):
            doubt = "" if is_same else " (unless these differ in something that the model is not given)"
            return (
                f"ranks 0 and {rank} had identical batches in their first step{doubt}, so they only repeat each "
                f"other's work; give each rank its own samples, by DistributedSampler(dataset, "
                f"structlearn.world_size(), structlearn.rank()), or add structlearn.rank() to the seed that draws them"
            )
    return ""


def _is_dense(tensor: Tensor) -> bool:
    return tensor.layout == torch.strided and not (tensor.is_nested or tensor.is_quantized or tensor.is_meta)


def _sketch(tensor: Tensor) -> Tensor:
    """Return fixed projections of a tensor's finite entries; zeros unless it is an ordinary dense one."""
    if not _is_dense(tensor):
        return torch.zeros(PROJECTIONS, device="cpu")
    values = tensor.detach().real.flatten()[:: tensor.numel() // MAX_SKETCHED | 1].float().nan_to_num(0, 0, 0)
    positions = torch.arange(1, len(values) + 1, dtype=torch.float32, device=values.device)
    return torch.stack([(values * (positions * (1 + index)).sin()).sum() for index in range(PROJECTIONS)])


def _total(sketches: Iterable[Tensor]) -> list[float]:
    with suppress(RuntimeError):  # tensors from inside torch.vmap cannot be read
        return [sum(column) for column in zip(*(sketch.tolist() for sketch in sketches), strict=True)]
    return []
