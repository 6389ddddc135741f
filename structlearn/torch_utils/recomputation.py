"""Lets hooks act under activation checkpointing, which calls layers again in the backward pass, after the model's call.

A *reentrant* checkpoint makes its first call without gradients, and differentiates the second. Any other differentiates
the first, and takes only the saved tensors from the second, which must therefore save the same ones.
"""

import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from types import FrameType
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.utils.checkpoint import CheckpointFunction, checkpoint

type Context = Callable[[], AbstractContextManager[Any]]


def is_recomputing() -> bool:
    """Return whether this code runs inside a backward pass."""
    return not torch.compiler.is_compiling() and torch._C._current_graph_task_id() != -1  # noqa: SLF001


def will_be_differentiated() -> bool:
    """Return whether gradients are enabled, or will be when a reentrant checkpoint repeats this call."""
    return torch.is_grad_enabled() or _reentrant_node() is not None


def _reentrant_node() -> Any:
    """Return the autograd node of the reentrant checkpoint that is making its first call, or None.

    torch has no interface for this. Its checkpoint, like the copies in other libraries, is an autograd function whose
    `ctx` has a `run_function`. Unlike `no_grad`, such a function also disables forward-mode gradients.
    """
    if torch.is_grad_enabled() or torch.compiler.is_compiling() or torch._C._is_fwd_grad_enabled():  # noqa: SLF001
        return None
    frame: FrameType | None = sys._getframe()  # noqa: SLF001
    while frame is not None:
        node: Any = frame.f_locals.get("ctx") if frame.f_code.co_name == "forward" else None
        if isinstance(node, BackwardCFunction) and hasattr(node, "run_function") and node.next_functions:
            return node
        frame = frame.f_back
    return None


class _SecondCall:
    """Stands in for the function of a reentrant checkpoint, and gives it the leaves of :func:`tap_input`."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        self.leaves: dict[object, list[Tensor | None]] = defaultdict(list)
        self.contexts: dict[object, Context] = {}
        self.waiting: dict[object, Iterator[Tensor | None]] = {}
        self.terms: list[Tensor] = []
        """For each recomputed tensor, a scalar whose gradient is that of its leaf."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        self.waiting = {owner: iter(leaves) for owner, leaves in self.leaves.items()}
        with ExitStack() as stack:
            for context in self.contexts.values():
                stack.enter_context(context())
            outputs = self._function(*args, **kwargs)
        terms, self.terms = self.terms, []
        if not terms:
            return outputs
        listed = [outputs] if isinstance(outputs, Tensor) else list(outputs)
        first = next(index for index, each in enumerate(listed) if isinstance(each, Tensor) and each.requires_grad)
        listed[first] = _WithTerms.apply(listed[first], *terms)
        return listed[0] if isinstance(outputs, Tensor) else tuple(listed)


class _WithTerms(torch.autograd.Function):
    """Returns an output, whose backward pass also differentiates some scalars."""

    @staticmethod
    def forward(ctx: Any, output: Tensor, *terms: Tensor) -> Tensor:
        ctx.ones = [torch.ones_like(term) for term in terms]
        return output.detach()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, ...]:
        return gradient, *ctx.ones


def _keep_for_second_call(node: Any, owner: object, leaf: Tensor | None, context: Context | None) -> None:
    if not isinstance(node.run_function, _SecondCall):
        node.run_function = _SecondCall(node.run_function)
    node.run_function.leaves[owner].append(leaf)
    if context is not None:
        node.run_function.contexts[owner] = context


def tap_input(owner: object, values: Tensor, context: Context | None = None) -> Tensor:
    """Return a tensor inside a model in the form on which a term of the loss can be computed.

    That is the tensor itself, except in a reentrant checkpoint. There it is a leaf, whose gradient :func:`retap_input`
    passes on. The term's nodes are younger than the checkpoint's, so autograd has run them by then.

    Args:
        owner: Calls :func:`retap_input` in the backward pass, once for each of these calls and in their order.
        values: The tensor.
        context: Returns a context that the owner needs around the second call.
    """
    node = _reentrant_node()
    if node is None:
        return values
    leaf = values.detach().clone().requires_grad_() if values.is_floating_point() else None
    _keep_for_second_call(node, owner, leaf, context)
    return values if leaf is None else leaf


def retap_input(owner: object, values: Tensor) -> None:
    """Add the gradient of the leaf from :func:`tap_input` to that of the recomputed tensor."""
    second_call = getattr(torch._C._current_autograd_node(), "run_function", None)  # noqa: SLF001
    if not isinstance(second_call, _SecondCall) or owner not in second_call.waiting:
        return
    leaf = next(second_call.waiting[owner], None)
    if (inner := _reentrant_node()) is not None:
        _keep_for_second_call(inner, owner, leaf, second_call.contexts.get(owner))
    elif leaf is not None and leaf.grad is not None and values.requires_grad:
        gradient, leaf.grad = leaf.grad, None
        with saving_outside_checkpoint():
            second_call.terms.append((values * gradient).sum())


def saving_outside_checkpoint() -> AbstractContextManager[Any]:
    """Return a context whose operations keep their saved tensors, so that a checkpoint need not repeat them."""
    if torch.compiler.is_compiling() or torch._C._autograd._top_saved_tensors_default_hooks(False) is None:  # noqa: SLF001
        return nullcontext()
    return torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda saved: saved)


@contextmanager
def without_reentrant_checkpoints() -> Iterator[None]:
    """Make torch's checkpoints non-reentrant within the block, so that `autograd.grad` can differentiate the model."""

    def apply(function: Callable[..., Any], preserve_rng_state: bool, *args: Any) -> Any:
        return checkpoint(function, *args, use_reentrant=False, preserve_rng_state=preserve_rng_state)

    is_outermost = "apply" not in vars(CheckpointFunction)
    if is_outermost:
        CheckpointFunction.apply = staticmethod(apply)
    try:
        yield
    finally:
        if is_outermost:
            del CheckpointFunction.apply
