"""A learned scale on each unit's output, with an L1 penalty, as in ShrinkNets (Leclerc et al. 2018).

Weak units fade while the others take over, so a cut loses less. Each change of a scale is multiplied into the unit's
outgoing weights: the model gains no parameter. Only models with BatchNorm end better for it, not an MLP or a GPT.

The penalty is proportional to what a unit costs, as in MorphNet (Gordon et al. 2018). Rejected: keeping the norm of
each set's scales, and shrinking all units alike. Either loses more than half of the gain.
"""

from typing import Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from structlearn.budget.allocation import Cost
from structlearn.budget.cost_model import Widths

PENALTY: Final = 0.5
"""The gradient of the penalty on a unit of average cost, relative to the mean absolute gradient of the scales."""
MAX_RATE: Final = 0.02
TOTAL_RATE: Final = 5.0
"""The sum of the learning rates of all updates. So scales fade over the whole of a long pruning, too."""
SMOOTHING: Final = 0.04
"""The share of the newest squared gradient in their running mean."""
MIN_SCALE: Final = 0.05
"""Below this, one update could change a unit's weights several times over."""


def scaled_parameters(optimizer: Optimizer) -> set[Tensor]:
    """Return the parameters that have just taken a step like Adam's.

    Under BatchNorm, smaller weights get larger gradients. SGD would then take longer steps, and gains nothing.
    """
    found: set[Tensor] = set()
    for group in optimizer.param_groups:
        lr = group.get("lr")
        is_frozen = not torch.is_tensor(lr) and lr == 0  # reading a tensor may wait for the device
        if "betas" in group and not is_frozen:
            found.update(parameter for parameter in group["params"] if parameter.grad is not None)
    return found


class UnitScales:
    """Trains the scales by RMSprop, until the model's next cut.

    Args:
        widths: The number of units in each set.
        cost: The cost for any widths, which must be the same on all ranks.
        device: The device of the gradients.
        state: The :attr:`state` to continue from.

    Attributes:
        state: The scales and their mean squared gradients, [2, units].
    """

    def __init__(self, widths: Widths, cost: Cost, device: torch.device, state: Tensor | None = None) -> None:
        prices = torch.tensor(cost.changes(widths, widths + 1).repeat(widths).tolist(), device=device)
        self._penalties = (PENALTY * prices / prices.mean()).nan_to_num_()
        self.state = torch.zeros(2, len(prices), device=device)
        if state is None:
            self.state[0].fill_(1.0)
        else:
            self.state.copy_(state)

    def update(self, slopes: Tensor, updates: float) -> Tensor:
        """Take a step, and return the factors for the outgoing weights.

        Args:
            slopes: The gradients of factors on the units' present outputs. Their common scale does not matter, and
                nothing changes unless they are finite.
            updates: The number of updates until the last cut, from the first on.
        """
        scales, squares = self.state.unbind()
        gradients = (slopes / slopes.norm()).nan_to_num_(0.0, 0.0, 0.0) / scales
        gradients += self._penalties * gradients.abs().mean()
        squares = torch.where(squares > 0, squares.lerp(gradients.square(), SMOOTHING), gradients.square())
        directions = (gradients / squares.sqrt()).nan_to_num_(0.0, 0.0, 0.0)
        moved: Tensor = (scales - min(MAX_RATE, TOTAL_RATE / updates) * directions).clamp_(min=MIN_SCALE)
        self.state = torch.stack([moved, squares])
        return moved / scales
