"""A warning for scripts that write other weights into a model in training mode, as an EMA's `copy_to` does.

Such values count as training weights, so a read returns them minus the lead. Rejected: returning them as they are.
Scripts that decay or perturb their weights by hand would then lose the average.
"""

import logging
from typing import Any, Final

from torch import Tensor, nn

from structlearn.training.notices import log_message

_SAMPLE_SIZE: Final = 32


class OverwrittenWeights:
    """Keeps a few values of the last trainable matrix after each step. No version counter sees a write to `.data`."""

    def __init__(self, model: nn.Module) -> None:
        plain = [weight for weight in model.parameters() if type(weight) is nn.Parameter and weight.requires_grad]
        self._weight = next((weight for weight in reversed(plain) if weight.dim() > 1), None)
        self._kept: Tensor | None = None

    def after_step(self, *_: Any) -> None:
        """Keep the values that the step has left."""
        if self._weight is not None:
            self._kept = _sample(self._weight).clone()

    def forget(self) -> None:
        """Expect other values until the next step: they come from a cut, a load, or an edit of the average."""
        self._kept = None

    def check(self) -> None:
        """Warn, once, if all of the kept values have changed. This waits for the device."""
        if self._weight is None or self._kept is None:
            return
        now = _sample(self._weight)
        if now.numel() and now.shape == self._kept.shape and ((now - self._kept.to(now)).abs() > 0).all():
            self._weight = None
            log_message(
                logging.WARNING,
                "the weights have been overwritten since the last step, in training mode, so they count as training "
                "weights: eval() and state_dict() shift them towards the average. To evaluate or save them as they "
                "are, as for an EMA, call optimizer.eval() before you write them",
            )


def _sample(weight: Tensor) -> Tensor:
    return weight.detach()[-1:].flatten()[:_SAMPLE_SIZE]
