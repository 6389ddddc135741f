"""Finds out whether the ranks' data differ, where nothing declares that, as in a user's loop.

Each rank averages a few entries of its gradients over some steps. With random shares, these means differ between the
ranks only by what is left of the noise. With skewed shares, they differ nearly as much as single gradients do.
The measurement starts again if the exchange does, as after a layer is unfrozen or weights are loaded.

Rejected: correcting every user's loop, which triples the bytes of local SGD also where the data are alike.
"""

from collections.abc import Mapping
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.hpc.comm.communicator import AllToAll, PendingMean
from structlearn.hpc.exchange.compressed.slice_owner import HostCopy
from structlearn.torch_utils.averaging_rules import real_view

SAMPLE_SIZE: Final = 2048
WINDOW: Final = 16
"""The steps over which a rank averages."""
PAUSE: Final = 240
"""The steps between two windows. The data may begin to differ later, as in a curriculum."""
MIN_SKEW: Final = 0.3
"""The variance between the ranks' means, over the mean square of a gradient, from which the data count as skewed.
Noise alone gives 1 / WINDOW."""


def dense_gradient(parameter: Tensor) -> Tensor | None:
    """Return a real view of a parameter's gradient; None if it has none, or a sparse one."""
    gradient = parameter.grad
    return None if gradient is None or gradient.layout != torch.strided else real_view(gradient)


class SkewMeasurement:
    """An all-gather of the ranks' windows, in flight.

    Args:
        group: the ranks.
        size: their number.
        window: this rank's sum of samples, followed by the sum of their squared lengths and by their number.
    """

    def __init__(self, group: AllToAll, size: int, window: Tensor) -> None:
        self._group, self._own = group, HostCopy(window.clone())
        self._windows = torch.empty((size, len(window)), dtype=window.dtype, device="cpu")
        self._pending: PendingMean | None = None
        self.done()

    def done(self) -> bool:
        """Make progress, and return whether all windows have arrived."""
        return self._own.is_ready() and self._transfer().done()

    def wait(self) -> None:
        """Wait until all windows have arrived, with the deadline."""
        self._own.wait()
        self._transfer().wait()

    def _transfer(self) -> PendingMean:
        if self._pending is None:
            into = self._windows.view(torch.uint8)
            out = self._own.tensor.view(torch.uint8).expand_as(into)
            self._pending = self._group.start(out, into, "compare samples of the gradients")
        return self._pending

    def shows_skew(self) -> bool:
        """Return whether the data differ, the same on all ranks. Those that have hardly trained are left out."""
        windows = self._windows[self._windows[:, -1] >= WINDOW / 2].double()
        if len(windows) < 2:
            return False
        means = windows[:, :-1] / windows[:, -1:]
        return bool(means[:, :-1].var(0).sum() > MIN_SKEW * means[:, -1].mean())


class SkewProbe:
    """One rank's samples of its gradients.

    Args:
        model: this rank's model.
        frozen: the names of the parameters that are not trained.

    Attributes:
        window: see :class:`SkewMeasurement`.
        steps: the steps of the present window; negative before it.
    """

    def __init__(self, model: nn.Module, frozen: frozenset[str]) -> None:
        self._model, self._frozen = model, frozen
        self.window = torch.zeros(SAMPLE_SIZE + 2, dtype=torch.float32, device=next(model.parameters()).device)
        self.steps = 0

    def observe(self, loss_scale: float) -> None:
        """Add evenly spaced entries of the gradients to the window, if that is open. An overflow counts as zero."""
        if self.steps < 0:
            return
        parameters = [each for name, each in self._model.named_parameters() if name not in self._frozen]
        sizes = [real_view(each).numel() for each in parameters]
        stride = (sum(sizes) // SAMPLE_SIZE + 1) | 1  # odd, or it might hit the same columns in every row
        sample, end = self.window.new_zeros(SAMPLE_SIZE), 0
        for parameter, size in zip(parameters, sizes, strict=True):
            start, end = end, end + size
            first = -start % stride
            if first < size and (gradient := dense_gradient(parameter)) is not None:
                entries = gradient.flatten()[first::stride]
                sample.narrow(0, (start + first) // stride, len(entries)).copy_(entries)
        sample.div_(loss_scale).nan_to_num_(0, 0, 0)
        self.window.add_(torch.cat([sample, sample.square().sum()[None], sample.new_ones(1)]))

    def restart(self, after: int = 0) -> None:
        """Empty the window, and open it after some steps."""
        self.window.zero_()
        self.steps = -after

    def state_dict(self) -> dict[str, Any]:
        """Return the window and its position."""
        return {"window": self.window, "steps": self.steps}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned."""
        self.window.copy_(state["window"])
        self.steps = state["steps"]
