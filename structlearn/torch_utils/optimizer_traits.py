"""What training needs to know about an optimizer, beyond torch's interface."""

from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

from torch import Tensor, optim

_ELEMENTWISE_OPTIMIZERS: Final = (optim.SGD, optim.Adam, optim.AdamW, optim.Adagrad, optim.RMSprop)


class OptimizerTraits:
    """The answers for an unknown optimizer. A method's optimizer inherits this beside ``Optimizer``, and gives its own.

    Ask through :func:`optimizer_traits`. It ignores a user's attributes that happen to have these names.
    """

    param_groups: list[dict[str, Any]]
    is_elementwise = False
    """Whether a zero weight stays zero as long as its gradients are, and the state can be reset by zeroing it."""
    decays_like_adamw = False
    """Whether weight decay is decoupled, and the state has Adam's `exp_avg_sq` and `step`."""
    has_unit_rates = False
    """Whether each unit has a learning rate, on which `lr` is a factor."""
    may_adapt_lr = False
    """Whether a step may set the `lr` of a group, to be kept for the next one."""
    scale = 1.0
    """A factor on all learning rates, which a step hook may set."""
    exchanged_state: tuple[str, ...] = ()
    """The keys of each parameter's state that travel with the weights, whenever ranks mix these."""

    def manages_state_of(self, part: optim.Optimizer) -> bool:
        """Return whether it prunes all state of a part in `restructure(cut)`, and loads it with the right strides."""
        return False

    def can_average_state(self) -> bool:
        """Return whether ranks may average the state that has its parameter's shape."""
        return True

    def before_cut(self) -> None:
        """Prepare for a cut, which has changed no weight yet."""

    def init_state(self) -> None:
        """Allocate that state now, also for the parameters that have had no gradient on this rank."""

    def new_state(self, parameter: Tensor) -> dict[str, Tensor]:
        """Return the initial state of a parameter; nothing if only a step creates it."""
        return {}

    def gradient_unit(self) -> float:
        """Return what the gradients are divided by before they enter the state. This may wait for the device."""
        return 1.0

    def explain(self) -> str:
        """Return an account of what the optimizer has decided by itself; empty if it decides nothing."""
        return ""

    def amending_step(self) -> AbstractContextManager[None]:
        """Return a context in which changes of the parameters count as part of the last step."""
        return nullcontext()

    def inspect_weights(self) -> None:
        """Treat the current weights as the initial ones, because they were loaded or rewound."""

    def set_group_parameters(self, groups: list[list[Tensor]]) -> None:
        """Train these parameters from now on: one list for each parameter group."""
        for group, parameters in zip(self.param_groups, groups, strict=True):
            group["params"] = parameters

    def after_reset(self) -> None:
        """Start again, because the state of all parameters was reset."""

    def rank_state(self) -> dict[str, Tensor]:
        """Return a copy of the state that a rank keeps when it loads the optimizer's state of another rank."""
        return {}

    def load_rank_state(self, state: dict[str, Tensor]) -> None:
        """Restore the result of :meth:`rank_state`."""


def optimizer_traits(optimizer: optim.Optimizer) -> OptimizerTraits:
    """Return the traits that an optimizer declares, or those that are known of it. Ask again after loading a state."""
    if isinstance(optimizer, OptimizerTraits):
        return optimizer
    traits = OptimizerTraits()
    traits.param_groups = optimizer.param_groups
    traits.is_elementwise = type(optimizer) in _ELEMENTWISE_OPTIMIZERS  # a subclass may have another rule
    traits.may_adapt_lr = not traits.is_elementwise
    traits.decays_like_adamw = isinstance(optimizer, optim.AdamW)
    return traits


def is_other_rate(now: Any, before: Any) -> bool:
    """Return whether an optimizer has replaced a group's learning rate. This does not wait for a device."""
    if isinstance(now, Tensor) or isinstance(before, Tensor):
        return now is not before
    return bool(now != before)
