"""The variance of units given a latent detector, with its gradient in closed form.

See Blot 2018, section 4.3.3 and appendix B.2.
"""

import functools
import logging
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from itertools import repeat
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, library
from torch.utils._python_dispatch import is_in_torch_dispatch_mode

from structlearn.structure.label_tracker import LabelTracker, OperatorCall, TensorAxes
from structlearn.structure.operator_rules.rule_registry import register_rule
from structlearn.torch_utils.buffer_pool import BufferPool, is_held_only_by_autograd

CPU_CHUNK_SIZE: Final = 1 << 18
"""Number of values in a part on a CPU, so that the passes over a part stay in the cache."""
_MIN_EXPONENT: Final = -100
"""The lowest power of two that is computed. Lower ones lead to denormal numbers, which slow a CPU."""

_log = logging.getLogger(__name__)


class Moments(NamedTuple):
    """Sums over samples, [C], one for each unit. With p1 = 1 - p0 they are exact where a unit is never above 0."""

    p0: Tensor
    """Sums of exp(-relu(y))."""
    p0_y: Tensor
    """Sums of p0 y."""
    p1_y: Tensor
    """Sums of (1 - p0) y."""


class LatentVarianceResult(NamedTuple):
    """The result of `latent_variance`."""

    y: Tensor
    """The given values, to use from here on: SHADE's gradient is added to the one that comes back to them."""
    loss: Tensor
    moments: Moments


def latent_variance(
    y: Tensor,
    axis: int,
    mean0: Tensor,
    mean1: Tensor,
    *,
    scale: float = 1.0,
    overwritten: bool = False,
    room: BufferPool | None = None,
) -> LatentVarianceResult:
    """Return `scale` times the sum over units of the mean over samples of sum_b p_b(y) (y - mean_b)^2.

    Here p1 = 1 - exp(-relu(y)) and p0 = exp(-relu(y)). Samples are all entries of a unit: examples, and the positions
    of a map. This is equation 4.11 of Blot 2018, which drops the 1/K of equation 4.10; here it is the mean.

    The sum over b equals (y - m1)^2 + p0 (m1 - m0) (2 y - m0 - m1). So four sums for each unit give both this value and
    the moments for the running averages. The gradient with respect to y is that of Blot 2018, appendix B.2, with sigma
    = p1:

        2 (y - m1) + 2 p0 (m1 - m0) - [y > 0] p0 (m1 - m0) (2 y - m0 - m1)

    On a GPU, torch.compile makes the sums one pass over the values; so is the gradient, which is added to the one that
    comes back to y in the same pass. (Rejected: a gradient that is computed and kept in the forward pass, and added by
    autograd. It is one more write, and pushes y out of the cache before the rectifier reads it.)

    In float32 the loss (not its gradient) of a unit whose mean is hundreds of deviations from 0 is right to 1 %.

    Args:
        y: Values [batch, ...], with the units on one axis.
        axis: The axis of the units, 1 or -1.
        mean0: [C], E[Y | B=0]; no gradient flows to it.
        mean1: [C], E[Y | B=1].
        scale: The factor on the loss; the moments are without it.
        overwritten: Whether the next operation changes y in place. Then a copy of y is kept for the backward pass.
        room: Pool for the gradient's memory: on a CPU, allocating it costs as much as everything else here.
    """
    found = _LatentVariance.apply(y, axis % y.dim(), mean0, mean1, scale, overwritten, room or BufferPool())
    loss, p0, p0_y, p1_y = found[:4]
    return LatentVarianceResult(y if overwritten else found[4], loss, Moments(p0, p0_y, p1_y))


class _LatentVariance(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, y: Tensor, axis: int, mean0: Tensor, mean1: Tensor, scale: float, overwritten: bool, room: BufferPool
    ) -> tuple[Tensor, ...]:
        ctx.axis, ctx.room, ctx.factor = axis, room, scale * y.shape[axis] / max(1, y.numel())
        loss, p0, p0_y, p1_y, *means = (_latent_variance if _needs_operator(y) else _variance_and_moments)(
            y, axis, mean0, mean1
        )
        moments = p0, p0_y, p1_y
        if ctx.needs_input_grad[0]:
            ctx.save_for_backward(room.take(y).copy_(y) if overwritten else y)
            ctx.means = means  # not saved: a checkpointed model would make them again, from newer averages
        ctx.mark_non_differentiable(*moments)
        ctx.set_materialize_grads(False)
        return loss * ctx.factor, *moments, *(() if overwritten else (y,))

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        alone = is_held_only_by_autograd(gradients, 4)
        upstream = gradients[4] if len(gradients) > 4 else None
        if gradients[0] is None:
            return upstream, None, None, None, None, None, None
        if torch.is_grad_enabled():
            raise RuntimeError("latent_variance has first derivatives only; call backward without create_graph")
        try:
            (y,) = ctx.saved_tensors
        except RuntimeError as error:
            if "inplace" not in str(error):
                raise
            problem = (
                "what comes before a rectifier was changed in place after the rectifier, and SHADE still needs it; "
                "change a copy instead"
            )
            raise RuntimeError(problem) from error
        ours = alone and upstream is not None and upstream.stride() == y.stride()
        out: Tensor = upstream if ours and upstream is not None else ctx.room.take(y)
        mean0, mean1 = ctx.means
        followed = type(y) is not Tensor or torch.compiler.is_compiling()  # by a compiler, which needs an operator
        add = _latent_slope if followed else _write_gradient
        add(y, ctx.axis, mean0, mean1, gradients[0] * ctx.factor, upstream, out)
        return out, None, None, None, None, None, None


def _needs_operator(y: Tensor) -> bool:
    """Return whether the sums need a custom operator: off the CPU, and for a compiler or tracer."""
    return is_traced(y) or not y.is_cpu


def is_traced(y: Tensor) -> bool:
    """Return whether a compiler or a tracer follows the operations on a tensor."""
    return (
        torch.compiler.is_compiling() or type(y) is not Tensor or is_in_torch_dispatch_mode() or torch.jit.is_tracing()  # type: ignore[attr-defined,no-untyped-call]
    )


def _variance_and_moments(
    y: Tensor, axis: int, mean0: Tensor, mean1: Tensor
) -> tuple[Tensor, Tensor, Tensor, Tensor, Tensor, Tensor]:
    """Return the sum over units and samples, three moments, and copies of the means for the backward pass.

    This is one operator, so that Structure has a rule for it. The copies are needed since the means change before the
    backward pass. They are made here because a compiled model would repeat copies from outside in the backward pass,
    when it is too late.
    """
    if not y.is_contiguous() and y.movedim(axis, -1).is_contiguous():  # channels_last, which needs no copy
        flat = y.movedim(axis, -1).view(-1, y.shape[axis], 1)
    else:
        flat = y.reshape(math.prod(y.shape[:axis]), y.shape[axis], math.prod(y.shape[axis + 1 :]))
    moments = _compile_or_eager(_moments) if y.is_cuda else _moments
    return moments(flat, mean0, mean1)


def _moments(y: Tensor, mean0: Tensor, mean1: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor, Tensor, Tensor]:
    """Compute `_variance_and_moments` for values [outer, C, inner]."""
    samples = y.shape[0] * y.shape[2]
    parts = [_four_sums(part, mean0.dtype) for part in _split_chunks(y)]
    total, squares, p0, p1_y = (functools.reduce(torch.add, sums) for sums in zip(*parts, strict=True))
    p0_y = total - p1_y
    spread = squares - mean1 * (2 * total - samples * mean1) + (mean1 - mean0) * (2 * p0_y - (mean0 + mean1) * p0)
    return spread.sum(), p0, p0_y, p1_y, mean0.clone(), mean1.clone()


_latent_variance = library.custom_op("structlearn::latent_variance", mutates_args=())(_variance_and_moments)


@_latent_variance.register_fake
def _fake_variance(_y: Tensor, _axis: int, mean0: Tensor, _mean1: Tensor) -> tuple[Tensor, ...]:
    return mean0.new_empty(()), *(torch.empty_like(mean0) for _ in range(5))


def _write_gradient(
    y: Tensor, axis: int, mean0: Tensor, mean1: Tensor, factor: Tensor, upstream: Tensor | None, out: Tensor
) -> None:
    """Write the gradient of `factor` times the sum, plus the gradient from upstream, to `out`."""
    shape = [-1 if dim == axis else 1 for dim in range(y.dim())]
    add = _compile_or_eager(_add_gradient) if y.is_cuda else _add_gradient
    others = repeat(None) if upstream is None else _split_chunks(upstream)
    for part, given, target in zip(_split_chunks(y), others, _split_chunks(out)):  # noqa: B905  `repeat` has no end
        add(part, mean0.view(shape), mean1.view(shape), factor, given, target)


_latent_slope = library.custom_op("structlearn::latent_slope", mutates_args=("out",))(_write_gradient)


def _p0(y: Tensor) -> Tensor:
    """Return exp(-relu(y)). On a CPU, exp2 takes half the time of exp."""
    return y.mul(-math.log2(math.e)).clamp_(_MIN_EXPONENT, 0).exp2_()


def _four_sums(y: Tensor, dtype: torch.dtype) -> tuple[Tensor, ...]:
    """Return the sums of y, y^2, p0 and p1 y, [C] each."""
    y = y.to(dtype)
    p0 = _p0(y)
    return y.sum((0, 2)), y.square().sum((0, 2)), p0.sum((0, 2)), y.addcmul(p0, y, value=-1).sum((0, 2))


def _add_gradient(
    y: Tensor, mean0: Tensor, mean1: Tensor, factor: Tensor, upstream: Tensor | None, out: Tensor
) -> Tensor:
    """With v = y - (m0 + m1) / 2, half the slope is v + (m1 - m0) (p0 (1 - [y > 0] v) - 1/2)."""
    y = y.to(mean0.dtype)  # in half precision the factor would make it 0
    p0, v = _p0(y), y - (mean0 + mean1) / 2
    v_where_positive = torch.ops.aten.threshold_backward(v, y, 0)  # on a CPU, torch.where is not vectorized
    half_slope = v.addcmul_(p0.addcmul_(p0, v_where_positive, value=-1).sub_(0.5), mean1 - mean0)
    if upstream is None:
        return out.copy_(half_slope.mul_(2 * factor))
    return out.copy_(upstream).addcmul_(half_slope, 2 * factor)  # `out` is usually `upstream`, which needs no copy


def _split_chunks(y: Tensor) -> Sequence[Tensor]:
    """Split a tensor along the batch; on a CPU, into parts that stay in the cache."""
    if y.device.type != "cpu" or y.numel() <= CPU_CHUNK_SIZE:
        return [y]
    parts: Sequence[Tensor] = y.split(max(1, CPU_CHUNK_SIZE * len(y) // y.numel()))
    return parts


@functools.cache
def _compile_or_eager[ResultT](function: Callable[..., ResultT]) -> Callable[..., ResultT]:
    """Return the function with fused kernels; if torch cannot compile it, log this once and run it uncompiled."""
    made: Callable[..., ResultT] | None = None

    def call(*arguments: Any) -> ResultT:
        nonlocal made
        try:
            made = made or torch.compile(function, dynamic=True)
            with _compile_in_process():
                return made(*arguments)
        except Exception as error:
            if made is function or isinstance(error, torch.cuda.OutOfMemoryError):
                raise
            _log.warning("torch cannot compile SHADE's %s, which will be slower: %s", function.__name__, error)
            made = function
            return function(*arguments)

    return call


def _compile_in_process() -> AbstractContextManager[None]:
    """Return a context in which torch compiles here: for two kernels, each rank would start a pool of processes."""
    from torch._inductor import config

    here: AbstractContextManager[None] = config.patch(compile_threads=1)
    return here


@register_rule("structlearn.latent_variance")
def _structure_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle the averages like BatchNorm's: they belong to the input's units."""
    given, axis = tracker.get(call.args[0]), call.args[1]
    beside = [tracker.get(each) for each in call.args[2:4]]
    for axes in beside:
        tracker.mark(axes.labels[0], "along")
    units = tracker.meet([(given, axis), *[(axes, 0) for axes in beside]], "they are the input's channels")
    return [TensorAxes([], data=True), *[TensorAxes([units], data=True) for _ in range(5)]]
