"""Products with a network's kernel, which is never stored."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from structlearn.kernel.arguments import Values, tensor_of
from structlearn.kernel.function import BATCH, Function, Select, finite
from structlearn.kernel.lanczos import largest_eigenvalue
from structlearn.seeding import generator

if TYPE_CHECKING:
    from collections.abc import Sequence


class MatrixFree:
    """The kernel of :func:`empirical_kernel` as a linear operator: ``kernel @ vector`` is J (J' vector).

    Time is linear in the number of samples. Memory is that of a batch and a few copies of the parameters. The model is
    copied, so later changes to it have no effect.

    Args:
        network: Any module whose operations have second derivatives in torch.
        inputs: Samples along the first axis.
        full: The kernel of all pairs of outputs, for vectors (samples, outputs). Otherwise the traced one, for vectors
            (samples,); its product costs as much for each output as the full one does for all.
        select: Extracts a tensor from the model's return value.

    Attributes:
        shape: Shape of the vectors.
    """

    def __init__(self, network: nn.Module, inputs: Values, *, full: bool = False, select: Select | None = None) -> None:
        samples = tensor_of("inputs", inputs)
        self._function, self._batches = Function(network, samples, select), samples.split(BATCH)
        self.shape = (len(samples), self._function.outputs) if full else (len(samples),)

    def __matmul__(self, vector: Values) -> Tensor:
        values = tensor_of("the vector", vector).to("cpu", torch.float64)
        if values.shape != self.shape:
            raise ValueError(f"the vector must have the shape {self.shape}, got {tuple(values.shape)}")
        if values.dim() == 2:
            return self._product(values)
        total, outputs = torch.zeros_like(values), self._function.outputs
        for output in range(outputs):
            single = values.new_zeros(len(values), outputs)
            single[:, output] = values
            total += self._product(single)[:, output]
        return total / outputs

    def largest_eigenvalue(self) -> float:
        """Return the largest eigenvalue, to about five digits."""
        start = torch.from_numpy(generator(0, "probe").standard_normal(self.shape))
        return largest_eigenvalue(self.__matmul__, start, 1e-4)

    def _product(self, vector: Tensor) -> Tensor:
        function = self._function
        with function.differentiable():
            step = [torch.zeros_like(each) for each in function.parameters]
            for batch, part in zip(self._batches, vector.split(BATCH), strict=True):
                answer = function(batch)
                gradients = torch.autograd.grad(answer, function.parameters, part.to(answer), allow_unused=True)
                for total, gradient in zip(step, gradients, strict=True):
                    if gradient is not None:
                        total += gradient  # noqa: PLW2901 - in place
            return finite(torch.cat([self._along(batch, step) for batch in self._batches]).to("cpu", torch.float64))

    def _along(self, batch: Tensor, step: Sequence[Tensor]) -> Tensor:
        """Return J step by double backward, which more layers support than forward-mode differentiation."""
        answer = self._function(batch)
        vector = torch.zeros_like(answer, requires_grad=True)
        gradients = torch.autograd.grad(answer, self._function.parameters, vector, create_graph=True, allow_unused=True)
        pairs = [pair for pair in zip(gradients, step, strict=True) if pair[0] is not None]
        try:
            total = torch.stack([(gradient.to_dense() * each).sum().to(answer) for gradient, each in pairs]).sum()
            total.backward()  # unlike autograd.grad, it fails where an operation is differentiable only once
        except torch.OutOfMemoryError:
            raise
        except RuntimeError as error:
            raise ValueError(
                f"an operation of the network has no second derivative ({error}); take empirical_kernel instead"
            ) from error
        self._function.network.zero_grad()
        return torch.zeros_like(answer) if vector.grad is None else vector.grad
