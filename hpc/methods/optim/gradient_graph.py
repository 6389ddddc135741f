"""Gradients that an optimizer can differentiate again, as AdaHessian and Sophia-H do: ``optimizer.create_graph``.

The `grad` of a parameter is accumulated, exchanged, clipped and penalized without a graph, as in any run. Right before
the optimizer's step, it gets a graph whose derivative is the Hessian of the step's loss. Ranks that average their
gradients also average the products with that Hessian, so they take the step of one large batch.
"""

import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from structlearn.hpc.comm.communicator import sum_over_ranks_
from structlearn.hpc.exchange import Exchange


class GradientGraph:
    """Keeps the graphs of a step's backward passes on this rank.

    Args:
        parameters: the optimizer's.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = [parameter for parameter in parameters if parameter.requires_grad]
        self._gradients: dict[Tensor, Tensor] = {}
        self._exchange: Exchange | None = None
        self._loss_scale = 1.0
        # torch warns of a cycle between a parameter and its `grad`, which does not get the graph here.
        warnings.filterwarnings("ignore", r"Using backward\(\) with create_graph=True", UserWarning)

    @contextmanager
    def recording(self, exchange: Exchange | None = None, loss_scale: float = 1.0) -> Iterator[None]:
        """Keep the sum of the gradients that the block computes with ``backward(create_graph=True)``."""
        self._gradients, self._exchange, self._loss_scale = {}, exchange, loss_scale
        with ExitStack() as stack:
            stack.enter_context(sdpa_kernel(SDPBackend.MATH))  # fused attention has no second derivative
            for parameter in self._parameters:
                stack.enter_context(parameter.register_hook(partial(self._keep, parameter)))
            yield

    def _keep(self, parameter: Tensor, gradient: Tensor) -> Tensor:
        earlier = self._gradients.get(parameter)
        self._gradients[parameter] = gradient if earlier is None else earlier + gradient
        return gradient.detach().clone()

    def divide(self, divisor: Tensor) -> None:
        """Divide the gradients so far, as their values are before the last batch of a weighted mean."""
        self._gradients = {parameter: gradient / divisor for parameter, gradient in self._gradients.items()}

    def attach(self) -> None:
        """Give each `grad` the graph, and keep its value."""
        parameters = [parameter for parameter in self._parameters if parameter.grad is not None]
        with torch.enable_grad():
            gradients = _Gradients.apply(self, *parameters)
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient

    def release(self) -> None:
        """Free the graph after the step. Step hooks still see the values."""
        self._gradients = {}
        for parameter in self._parameters:
            if parameter.grad is not None:
                parameter.grad = parameter.grad.detach()

    def hessian_products(self, parameters: Sequence[Tensor], vectors: Sequence[Tensor]) -> list[Tensor]:
        """Return the Hessian times a vector, by parameter. Collective."""
        outputs, directions = [], []
        for parameter, vector in zip(parameters, vectors, strict=True):
            gradient = self._gradients.get(parameter)
            if gradient is not None and gradient.requires_grad:  # the loss may be linear in a parameter
                outputs.append(gradient)
                directions.append(vector)
        products = [torch.zeros_like(parameter) for parameter in parameters]
        if outputs:
            products = list(
                torch.autograd.grad(outputs, parameters, directions, retain_graph=True, materialize_grads=True)
            )
        if self._loss_scale != 1:
            products = [product / self._loss_scale for product in products]
        if self._exchange is None or self._exchange.step_comm.size == 1:
            return products
        comm = self._exchange.step_comm
        flat = torch.cat([product.flatten() for product in products]) / comm.size
        sum_over_ranks_(comm, flat, "average the products with the Hessian")
        self._exchange.counters.count_all_reduce(flat.nbytes)
        pieces = flat.split([product.numel() for product in products])
        return [piece.view(product.shape).to(product.dtype) for piece, product in zip(pieces, products, strict=True)]


class _Gradients(torch.autograd.Function):
    """The present gradients, as a function of the parameters."""

    @staticmethod
    def forward(context: Any, graph: GradientGraph, *parameters: Any) -> tuple[Tensor, ...]:
        context.graph, context.parameters = graph, parameters
        return tuple(parameter.grad.detach().clone() for parameter in parameters)

    @staticmethod
    def backward(context: Any, *vectors: Tensor) -> tuple[Tensor | None, ...]:
        return None, *context.graph.hessian_products(context.parameters, vectors)
