"""The noise of a mini-batch's gradient.

The gradient g of B samples has E|g|^2 = |G|^2 + tr(S) / B, where G is the true gradient and S the covariance of one
sample's. tr(S) / |G|^2 is the noise scale: the batch at which noise and signal are equally large (McCandlish 2018).
"""

from collections.abc import Callable

import torch
from torch import Tensor, nn

from structlearn.gradients.trainable_parameters import Trained, squared_norm
from structlearn.torch_utils.restore_state import trial_pass


def sample_variance(model: nn.Module, compute: Callable[[], tuple[Tensor, Tensor]], *, axis: int = 0) -> Tensor:
    """Return an unbiased estimate of tr(S) from the difference between the gradients of a batch's two halves.

    One backward pass computes that difference, by negating the second half's output gradients. The model sees the whole
    batch, so BatchNorm behaves as in a training step. Does not synchronize with the device.

    This is a separate forward pass, after which buffers, attributes and generators are restored. A second backward pass
    through the training step's graph would fail where a backward function frees what it saved, as compiled code does.
    Gradients of successive steps would not do either: they oppose each other at high learning rates.

    Args:
        model: The model, in the mode in which it is trained.
        compute: Returns the mean loss of a batch, and the model outputs that it was computed from.
        axis: The batch axis of the outputs.

    Raises:
        ValueError: the batch has one sample.
    """
    trained = Trained(model)
    with trial_pass(model):
        loss, outputs = compute()
        batch = outputs.shape[axis]
        if not (half := batch // 2):
            raise ValueError(f"the outputs have {batch} sample(s) along axis {axis}; two halves need at least 2")
        (slopes,) = torch.autograd.grad(loss, outputs)
        signs = torch.zeros_like(slopes)  # the last sample of an odd batch is left out
        signs.narrow(axis, 0, half).fill_(1)
        signs.narrow(axis, half, half).fill_(-1)
        difference = trained.gradients(outputs, slopes * signs)
    return squared_norm(difference) * (batch**2 / (2 * half))
