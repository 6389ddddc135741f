"""Give a custom exchange plain gradients: dense, complete, finite, and without a loss scale."""

import math
from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from structlearn.hpc.comm.communicator import Communicator


def call_with_dense_gradients(hook: Callable[[], None], parameters: Sequence[nn.Parameter], comm: Communicator) -> None:
    """Call a hook with zeros in place of missing gradients. Collective.

    A parameter that none of these ranks has used loses its gradient again, unless the hook has given it a value.
    Otherwise weight decay and momentum would move it. Only such a parameter makes the step wait for the device.
    """
    used = torch.tensor([parameter.grad is not None for parameter in parameters], dtype=torch.float32, device="cpu")
    pending = comm.start_mean(used, "find the parameters without a gradient")
    for parameter in parameters:
        if parameter.grad is None:
            parameter.grad = torch.zeros_like(parameter)
        elif parameter.grad.layout != torch.strided:
            parameter.grad = parameter.grad.to_dense()
    hook()
    pending.wait()
    for parameter, share in zip(parameters, used.tolist(), strict=True):
        gradient = parameter.grad
        if gradient is None:
            continue
        if not share and not (gradient.numel() and gradient.any()):
            parameter.grad = None
        elif gradient.stride() != parameter.stride():  # fused optimizers read both in the order of their memory
            parameter.grad = torch.empty_like(parameter).copy_(gradient)


def call_unscaled(
    hook: Callable[[], None], parameters: Sequence[nn.Parameter], scale: float, comm: Communicator
) -> bool:
    """Call a hook with the gradients divided by the loss scale. Collective.

    Returns:
        False if they have overflowed on any of these ranks. The hook is then left out, because its state would never
        be finite again. All ranks get infinite gradients, so that all skip the step.
    """
    gradients = _gradients(parameters)
    is_finite = scale > 0 and bool(torch.stack([gradient.isfinite().all() for gradient in gradients]).all())
    if comm.start_max(int(not is_finite), "agree on whether the gradients have overflowed").wait():
        for gradient in gradients:
            gradient.fill_(math.inf)
        return False
    torch.foreach.div_(gradients, scale)
    hook()
    torch.foreach.mul_(_gradients(parameters), scale)
    return True


def _gradients(parameters: Sequence[nn.Parameter]) -> list[Tensor]:
    return [parameter.grad for parameter in parameters if parameter.grad is not None]
