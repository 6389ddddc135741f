"""Products with a network's kernel, which is never stored, and its largest eigenvalue from these products alone."""

from collections.abc import Callable, Sequence
from typing import Final

import torch
from torch import Tensor, nn

from structlearn.kernel.input_checks import Values, as_finite_tensor
from structlearn.kernel.per_sample_function import MAX_BATCH_SIZE, PerSampleFunction, Select, check_finite_kernel
from structlearn.torch_utils.seeding import make_generator

_MAX_STEPS: Final = 1000


def largest_eigenvalue(product: Callable[[Tensor], Tensor], start: Tensor, tolerance: float) -> float:
    """Return the largest eigenvalue by Lanczos' method, which holds three vectors.

    The vectors are not kept orthogonal. That repeats eigenvalues that were found, and does not move the largest.

    Args:
        product: The map, on tensors of the start's shape.
        start: A float64 tensor that is not orthogonal to the eigenvector.
        tolerance: Bound on the residual, relative to the eigenvalue. The eigenvalue's own error is about its square.

    Raises:
        ArithmeticError: the residual stays above the bound.
    """
    vector, before, length = start / start.norm(), torch.zeros_like(start), 0.0
    matrix = torch.zeros(_MAX_STEPS + 1, _MAX_STEPS + 1, dtype=torch.float64, device="cpu")
    for step in range(_MAX_STEPS):
        following = product(vector).sub_(before, alpha=length)
        matrix[step, step] = along = float(following.flatten() @ vector.flatten())
        matrix[step + 1, step] = length = float(following.sub_(vector, alpha=along).norm())
        values, vectors = torch.linalg.eigh(matrix[: step + 1, : step + 1])
        if length * abs(vectors[-1, -1]) <= tolerance * abs(values[-1]):
            return float(values[-1])
        vector, before = following.div_(length), vector
    raise ArithmeticError(f"the largest eigenvalue was not found in {_MAX_STEPS} products; compute in float64")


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
        samples = as_finite_tensor("inputs", inputs)
        self._function, self._batches = PerSampleFunction(network, samples, select), samples.split(MAX_BATCH_SIZE)
        self.shape = (len(samples), self._function.outputs) if full else (len(samples),)

    def __matmul__(self, vector: Values) -> Tensor:
        values = as_finite_tensor("the vector", vector).to("cpu", torch.float64)
        if values.shape != self.shape:
            raise ValueError(f"the vector must have the shape {self.shape}, got {tuple(values.shape)}")
        if values.dim() == 2:
            return self._full_product(values)
        total, outputs = torch.zeros_like(values), self._function.outputs
        for output in range(outputs):
            single = values.new_zeros(len(values), outputs)
            single[:, output] = values
            total += self._full_product(single)[:, output]
        return total / outputs

    def largest_eigenvalue(self) -> float:
        """Return the largest eigenvalue, to about five digits."""
        start = torch.from_numpy(make_generator(0, "probe").standard_normal(self.shape))
        return largest_eigenvalue(self.__matmul__, start, 1e-4)

    def _full_product(self, vector: Tensor) -> Tensor:
        function = self._function
        with function.differentiable():
            step = [torch.zeros_like(each) for each in function.parameters]
            for batch, part in zip(self._batches, vector.split(MAX_BATCH_SIZE), strict=True):
                prediction = function(batch)
                gradients = torch.autograd.grad(prediction, function.parameters, part.to(prediction), allow_unused=True)
                for total, gradient in zip(step, gradients, strict=True):
                    if gradient is not None:
                        total += gradient  # noqa: PLW2901 - in place
            return check_finite_kernel(
                torch.cat([self._jvp(batch, step) for batch in self._batches]).to("cpu", torch.float64)
            )

    def _jvp(self, batch: Tensor, step: Sequence[Tensor]) -> Tensor:
        """Return J step by double backward, which more layers support than forward-mode differentiation."""
        prediction = self._function(batch)
        vector = torch.zeros_like(prediction, requires_grad=True)
        gradients = torch.autograd.grad(
            prediction, self._function.parameters, vector, create_graph=True, allow_unused=True
        )
        pairs = [pair for pair in zip(gradients, step, strict=True) if pair[0] is not None]
        try:
            total = torch.stack([(gradient.to_dense() * each).sum().to(prediction) for gradient, each in pairs]).sum()
            total.backward()  # unlike autograd.grad, it fails where an operation is differentiable only once
        except torch.OutOfMemoryError:
            raise
        except RuntimeError as error:
            raise ValueError(
                f"an operation of the network has no second derivative ({error}); take empirical_kernel instead"
            ) from error
        self._function.network.zero_grad()
        return torch.zeros_like(prediction) if vector.grad is None else vector.grad
