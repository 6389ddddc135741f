"""A model as a twice differentiable function of single samples."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.kernel.input_checks import Values, as_finite_tensor
from structlearn.sparse.prunable_layers import MASK_ATTRIBUTE, masked_weight
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.unfused_kernels import twice_differentiable

Select = Callable[[Any], Tensor]
"""Extracts the outputs of interest from a model's return value. The first axis must remain the batch."""

MAX_BATCH_SIZE: Final = 64
"""Maximum batch size of a forward pass."""
_OUTPUT_RTOL: Final = 0.02
"""Relative difference up to which two outputs count as equal. Convolutions on GPUs round to about 1e-3."""


class PerSampleFunction:
    """A copy of a model in evaluation mode, with its outputs flattened to (samples, outputs).

    Attributes:
        network: The copy.
        parameters: Its trainable parameters; a shared one counts once. Pruned weights get no gradient.
        outputs: Number of outputs of one sample.

    Raises:
        ValueError: the model has nothing to train, fails on the inputs, or its outputs are random or batch-dependent.
    """

    def __init__(self, network: nn.Module, inputs: Tensor, select: Select | None) -> None:
        if not isinstance(network, nn.Module):
            raise ValueError(f"the network must be a torch.nn.Module, got {type(network).__name__}")  # noqa: TRY004
        if any(map(nn.parameter.is_lazy, network.parameters())):
            raise ValueError("the network has layers that do not know their size yet; call it once before")
        with torch.inference_mode(False):
            self.network = copy_model(network)
        self.parameters: list[Tensor] = [each for each in self.network.parameters() if each.requires_grad]
        if not self.parameters:
            raise ValueError("the network has no parameter that requires a gradient; call network.requires_grad_()")
        for layer in self.network.modules():
            if MASK_ATTRIBUTE in vars(layer) and (weight := masked_weight(layer)).requires_grad:
                weight.register_hook(vars(layer)[MASK_ATTRIBUTE].to(weight).mul)
        self._select = select
        self.device = self.parameters[0].device
        self.dtype = torch.promote_types(self.parameters[0].dtype, torch.float32)
        with self.differentiable():
            together, alone = self(inputs[:8]).detach(), self(inputs[:1]).detach()
        if (
            alone.shape[1] != together.shape[1]
            or (alone - together[:1]).norm() > _OUTPUT_RTOL * together.norm(dim=1).max()
        ):
            raise ValueError(
                "in evaluation mode the network's output for a sample is random, or depends on the other samples of "
                "its batch, so it has no kernel; switch dropout off by self.training, and let each BatchNorm keep "
                "running statistics"
            )
        self.outputs: int = together.shape[1]

    def differentiable(self) -> AbstractContextManager[None]:
        """Return the context in which the function has second derivatives."""
        return twice_differentiable(self.network)

    def __call__(self, inputs: Tensor) -> Tensor:
        """Return the outputs for a batch, (samples, outputs)."""
        dtype = self.parameters[0].dtype if inputs.is_floating_point() else None
        try:
            output = self.network(inputs.to(self.device, dtype, copy=True))  # it may work in place
        except torch.OutOfMemoryError:
            raise
        except (RuntimeError, ValueError, TypeError, IndexError, AssertionError) as error:
            raise ValueError(
                f"the network fails on a batch of the shape {tuple(inputs.shape)} and type {inputs.dtype} ({error}); "
                f"it must take a batch of any size as its one argument, in evaluation mode"
            ) from error
        if self._select is not None:
            output = self._select(output)
        if isinstance(output, Tensor) and len(inputs) == 1:
            output = output.reshape(1, output.numel())  # the network may have squeezed the axis of the samples away
        if not isinstance(output, Tensor) or output.shape[:1] != inputs.shape[:1] or not output.numel():
            got = f"the shape {tuple(output.shape)}" if isinstance(output, Tensor) else f"a {type(output).__name__}"
            raise ValueError(
                f"the network must return a tensor that has a row for each of {len(inputs)} samples, got {got}; "
                f"extract one from its output with select=, as in select=lambda output: output[0]"
            )
        if not output.requires_grad:
            raise ValueError("the outputs have no gradient; take outputs that depend on parameters that are trained")
        return output.reshape(len(inputs), -1)


def check_sample_sets(inputs: Values, others: Values | None) -> list[Tensor]:
    """Return one or two sets of samples, checked."""
    return [as_finite_tensor("inputs", inputs), *([] if others is None else [as_finite_tensor("others", others)])]


def check_finite_kernel(result: Tensor) -> Tensor:
    """Return a kernel or its product; raise ValueError unless it is finite."""
    if not result.isfinite().all():
        raise ValueError(
            "the network's gradients are not finite on these samples; check its weights, normalise the inputs, or "
            "take network.double()"
        )
    return result
