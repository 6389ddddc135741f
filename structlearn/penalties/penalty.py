"""Penalties on given weights, behind one interface.

| penalty | sections of Wolinski 2020 |
|---|---|
| L1, or Lasso | 3.5.3, 4.5.2 |
| L2, the sum of squares | 3.4.1, 4.5.2 |
| group Lasso, plain or reversed | 3.4.1, 3.5.3, 4.5.2 |
| sparse group Lasso: Lasso and group Lasso together | 3.5.3, equation 4.11 |

Proximal steps follow an optimizer step. This module finds their size, and which penalties support them.
"""

from abc import ABC, abstractmethod
from collections.abc import Container, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from structlearn.penalties.weight_groups import Groups
from structlearn.torch_utils.reductions import accumulation_dtype, upcast
from structlearn.torch_utils.sparse_gradients import densify_gradients


class Penalty(ABC):
    """A function of weights that is small if the weights are small or sparse.

    No method synchronizes with the device or loops over units.

    The gradient is computed in closed form and added to `.grad` after backward. So it works with every loss, and a
    proximal step can replace it in the same training loop. Adding the penalty to the loss gives the same gradient (this
    is tested) but is slower: for a group Lasso the closed form takes 60 to 75 % of that time (1.8M and 20M weights, one
    core, with other processes running).
    """

    @abstractmethod
    def value(self) -> Tensor:
        """Return the penalty: a differentiable scalar, with the subgradient 0 where it has no gradient."""

    @abstractmethod
    def add_gradient(self, strength: float) -> None:
        """Add `strength` times the penalty's gradient to each weight's .grad; weights without one are skipped."""

    @abstractmethod
    def shrink(self, amount: Tensor | float, moved: Container[Tensor] | None = None) -> None:
        """Take a proximal step: replace the weights w by the u that minimizes ||u - w||^2 / 2 + amount penalty(u).

        Args:
            amount: The step size times the strength.
            moved: The weights that the optimizer has just updated; the others are left alone. None means all.
        """


def is_moved(weight: Tensor, moved: Container[Tensor] | None) -> bool:
    """Return whether the optimizer has just updated this weight; `moved=None` means all weights."""
    return moved is None or weight in moved


def existing_gradients(weights: Sequence[Tensor]) -> list[Tensor]:
    """Return the gradients of the weights that have one. Sparse ones become dense, as a penalty's gradient is."""
    densify_gradients(weights)
    return [weight.grad for weight in weights if weight.grad is not None]


class L1(Penalty):
    """The sum of f |w|.

    Args:
        weights: The tensors.
        factors: f, one for each tensor; 1 by default.
    """

    def __init__(self, weights: Sequence[Tensor], factors: Sequence[float] | None = None) -> None:
        self._weights = list(weights)
        self._factors = [1.0] * len(self._weights) if factors is None else [float(factor) for factor in factors]

    def value(self) -> Tensor:
        """Return the sum."""
        pairs = zip(self._weights, self._factors, strict=True)
        return torch.stack([factor * upcast(weight).abs().sum() for weight, factor in pairs]).sum()

    def add_gradient(self, strength: float) -> None:
        """Add `strength` times f sign(w)."""
        densify_gradients(self._weights)
        for weight, factor in zip(self._weights, self._factors, strict=True):  # all signs at once take more memory
            if weight.grad is not None:
                weight.grad.add_(weight.detach().sign(), alpha=strength * factor)

    @torch.no_grad()
    def shrink(self, amount: Tensor | float, moved: Container[Tensor] | None = None) -> None:
        """Apply the soft threshold: move weights towards zero by f `amount`, and no further."""
        for weight, factor in zip(self._weights, self._factors, strict=True):
            if is_moved(weight, moved):
                limit: Any = amount * factor  # torch's types have no union of a tensor and a number
                weight.sub_(weight.clamp(-limit, limit))


class L2(Penalty):
    """The sum of f w^2, without a factor 1/2.

    Args:
        weights: The tensors.
        factors: f, one for each tensor; 1 by default.
    """

    def __init__(self, weights: Sequence[Tensor], factors: Sequence[float] | None = None) -> None:
        self._weights = list(weights)
        self._factors = [1.0] * len(self._weights) if factors is None else [float(factor) for factor in factors]
        self._weights_by_factor: dict[float, list[Tensor]] = {}  # one kernel for all tensors of a factor
        for weight, factor in zip(self._weights, self._factors, strict=True):
            self._weights_by_factor.setdefault(factor, []).append(weight)

    def value(self) -> Tensor:
        """Return the sum."""
        return torch.stack([
            factor * torch.stack([upcast(weight).square().sum() for weight in weights]).sum()
            for factor, weights in self._weights_by_factor.items()
        ]).sum()  # fmt: skip

    def add_gradient(self, strength: float) -> None:
        """Add `strength` times 2 f w."""
        for factor, weights in self._weights_by_factor.items():
            if selected := [weight for weight in weights if weight.grad is not None]:
                torch.foreach.add_(
                    existing_gradients(selected), [weight.detach() for weight in selected], alpha=2 * strength * factor
                )

    @torch.no_grad()
    def shrink(self, amount: Tensor | float, moved: Container[Tensor] | None = None) -> None:
        """Replace w by w / (1 + 2 f amount)."""
        for factor, weights in self._weights_by_factor.items():
            if selected := [weight for weight in weights if is_moved(weight, moved)]:
                torch.foreach.div_(selected, 1 + 2 * amount * factor)


class GroupLasso(Penalty):
    """The sum over groups of f times the 2-norm of the group.

    Args:
        weights: The tensors.
        groups: A partition of their entries; a group may lie in several tensors.
        factors: f, [groups]; 1 by default.
    """

    def __init__(self, weights: Sequence[Tensor], groups: Groups, factors: Tensor | None = None) -> None:
        self._weights, self._groups = list(weights), groups
        factors = torch.ones_like(groups.sizes) if factors is None else factors
        self._factors = factors.to(self._weights[0].device, accumulation_dtype(*self._weights))

    def value(self) -> Tensor:
        """Return the sum."""
        return (self._factors * self._groups.norms(self._weights)).sum()

    @torch.no_grad()
    def add_gradient(self, strength: float) -> None:
        """Add `strength` times f w / ||group||, or nothing if the group is 0."""
        norms = self._groups.norms(self._weights)
        slopes = self._groups.spread(torch.where(norms > 0, self._factors / norms, 0.0), self._weights)
        weights = [weight for weight in self._weights if weight.grad is not None]
        slopes = [slope for slope, weight in zip(slopes, self._weights, strict=True) if weight.grad is not None]
        if weights:
            torch.foreach.addcmul_(existing_gradients(weights), weights, slopes, value=strength)

    @torch.no_grad()
    def shrink(self, amount: Tensor | float, moved: Container[Tensor] | None = None) -> None:
        """Apply the block soft threshold: scale each group so that its norm falls by f `amount`, but not below 0."""
        norms = self._groups.norms(self._weights)
        shares = torch.where(norms > 0, 1 - amount * self._factors / norms, 0.0).clamp(min=0.0)
        spread = self._groups.spread(shares, self._weights)
        if weights := [weight for weight in self._weights if is_moved(weight, moved)]:
            moved_shares = [
                share for share, weight in zip(spread, self._weights, strict=True) if is_moved(weight, moved)
            ]
            torch.foreach.mul_(weights, moved_shares)


class SparseGroupLasso(Penalty):
    """`mix` times an L1 penalty and 1 - `mix` times a group Lasso.

    Args:
        l1: The L1 penalty.
        group_lasso: The group Lasso of the same weights.
        mix: Weight of the L1 penalty; alpha in Wolinski 2020, and gamma in its section 4.5.2.
    """

    def __init__(self, l1: L1, group_lasso: GroupLasso, mix: float) -> None:
        self._l1, self._group_lasso, self._mix = l1, group_lasso, mix

    def value(self) -> Tensor:
        """Return the mixture."""
        return self._mix * self._l1.value() + (1 - self._mix) * self._group_lasso.value()

    def add_gradient(self, strength: float) -> None:
        """Add the gradients of both parts."""
        self._l1.add_gradient(self._mix * strength)
        self._group_lasso.add_gradient((1 - self._mix) * strength)

    def shrink(self, amount: Tensor | float, moved: Container[Tensor] | None = None) -> None:
        """Shrink first the entries, then the groups: together this is the mixture's step (Simon et al. 2013)."""
        self._l1.shrink(self._mix * amount, moved)
        self._group_lasso.shrink((1 - self._mix) * amount, moved)


def apply_proximal_step(optimizer: Optimizer, penalty: Penalty, strength: Tensor | float) -> None:
    """Take the proximal step of `strength` times a penalty, on the weights that the optimizer has just updated.

    Does not synchronize with the device.

    Raises:
        ValueError: see :func:`step_length`.
    """
    moved = {each for group in optimizer.param_groups for each in group["params"] if each.grad is not None}
    penalty.shrink(step_length(optimizer) * strength, moved)


def step_length(optimizer: Optimizer) -> float:
    """Return SGD's effective step size under a constant gradient: the learning rate over 1 - momentum.

    With this step size, a zero weight stays zero exactly if the loss's gradient is at most lambda, as the penalty
    requires. With the learning rate alone, a momentum of 0.9 would weaken the penalty tenfold.

    Raises:
        ValueError: the optimizer is not torch.optim.SGD, or its parameter groups have different step sizes.
    """
    if not isinstance(optimizer, torch.optim.SGD):
        raise ValueError(  # noqa: TRY004  it is an optimizer, which does not go with this option
            f"proximal steps are as long as the optimizer's, and those of {type(optimizer).__name__} have another "
            f"length for each parameter; use torch.optim.SGD, or proximal=False"
        )
    lengths = [group["lr"] * (1 - group["dampening"]) / (1 - group["momentum"]) for group in optimizer.param_groups]
    if any(length != lengths[0] for length in lengths[1:]):
        raise ValueError(
            f"proximal steps need one learning rate and one momentum for all parameters, and these groups make steps "
            f"of {lengths}; give the optimizer one group, or proximal=False"
        )
    return float(lengths[0])


def check_proximal(penalty: str, *, proximal: bool) -> None:
    """Raise ValueError for proximal steps with a penalty whose steps only shrink weights and make no exact zeros."""
    if proximal and penalty == "l2":
        raise ValueError(
            "proximal=True is for exact zeros, but the proximal step of the penalty l2 only divides all weights; give "
            "proximal=False, or a penalty with a kink at zero, such as l1 or group_lasso"
        )
