"""The loss of a mixture of heads, with the gradients of the mixture and of each head's own loss in closed form."""

from __future__ import annotations

import math
from typing import Any, Final, Literal

import torch
from torch import Tensor

from structlearn.alrao.hand import at_hand, is_at_hand

Task = Literal["classification", "regression"]

FAR: Final = 1e15
"""A head is disabled when the absolute value of its mean log-likelihood reaches this."""


def mixture_loss(task: Task, outputs: Tensor, targets: Tensor, posterior: Tensor) -> tuple[Tensor, Tensor]:
    """Return the mixture's mean negative log-likelihood, and the mean log-likelihood under each head, [K].

    The responsibility of head j for an example is r_j = a_j p_j / sum_i a_i p_i. The gradient of the mixture's loss
    with respect to head j's output is r_j times that of the head's own loss, so both come from the same numbers. Heads
    whose outputs are not finite are left out.

    Args:
        task: "classification": outputs are logits, targets the right classes (int64), or the classes' probabilities: a
            log-likelihood is then the sum over classes of probability times log p. "regression": a head is a normal
            distribution with its output as mean and variance 1; the density is over all output values together.
        outputs: [2, K, N, C], as :class:`structlearn.alrao.heads.Heads` returns them: the first half receives the
            mixture's gradient, the second half the heads' own. Without gradients [1, K, N, C] will do.
        targets: [N]; [N, C] for regression, and for probabilities.
        posterior: [K], the log weight of each head; -inf leaves a head out.
    """
    if task == "regression":
        kind: type[torch.autograd.Function] = _Gaussians
    else:
        kind = _Probabilities if targets.is_floating_point() else _Classes
    loss, likelihoods = kind.apply(outputs, targets, posterior)
    return loss, likelihoods


class _Classes(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, outputs: Tensor, targets: Tensor, posterior: Tensor) -> tuple[Tensor, Tensor]:
        """Compute the loss for softmax outputs and one right class."""
        log_p = outputs[0].log_softmax(-1)
        right = targets.unsqueeze(-1).expand(log_p.shape[0], -1, -1)
        loss, likelihoods, shares, out = _mix(log_p.gather(-1, right).squeeze(-1), posterior)
        if ctx.needs_input_grad[0]:
            own = log_p.exp_()
            own.scatter_add_(-1, right, own.new_full(right.shape, -1.0))
            _keep(ctx, own, shares, out)
        ctx.mark_non_differentiable(likelihoods)
        return loss, likelihoods

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        return _slopes(ctx, gradients[0]), None, None


class _Probabilities(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, outputs: Tensor, targets: Tensor, posterior: Tensor) -> tuple[Tensor, Tensor]:
        """Compute the loss for softmax outputs and a probability for each class."""
        log_p, targets = outputs[0].log_softmax(-1), targets.to(outputs.dtype)
        loss, likelihoods, shares, out = _mix((log_p * targets).sum(-1), posterior)
        if ctx.needs_input_grad[0]:
            _keep(ctx, log_p.exp_().mul_(targets.sum(-1, keepdim=True)).sub_(targets), shares, out)
        ctx.mark_non_differentiable(likelihoods)
        return loss, likelihoods

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        return _slopes(ctx, gradients[0]), None, None


class _Gaussians(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, outputs: Tensor, targets: Tensor, posterior: Tensor) -> tuple[Tensor, Tensor]:
        """Compute the loss for normal densities of variance 1 around each output."""
        errors = outputs[0] - targets
        log_p = -0.5 * errors.square().sum(-1) - 0.5 * errors.shape[-1] * math.log(2 * math.pi)
        loss, likelihoods, shares, out = _mix(log_p, posterior)
        if ctx.needs_input_grad[0]:
            _keep(ctx, errors, shares, out)
        ctx.mark_non_differentiable(likelihoods)
        return loss, likelihoods

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        return _slopes(ctx, gradients[0]), None, None


def _mix(log_p: Tensor, posterior: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor | None]:
    """Mix log-likelihoods [K, N]: return loss, mean log-likelihoods [K], responsibilities [K, N], heads left out [K].

    If no head has finite values, none is left out, and the loss is not finite. On a CPU the last result is None if all
    heads take part.
    """
    likelihoods = log_p.mean(1)
    out, weights = None, posterior.to(log_p.dtype)
    if not (is_at_hand(likelihoods) and _all_take_part(likelihoods, posterior)):
        out, weights = weights_of(sound(likelihoods), weights)
        log_p = log_p.masked_fill(out[:, None], 0.0)
    joint = log_p + weights.unsqueeze(1)
    top = joint.amax(0)
    shares = joint.sub_(top).exp_()
    total = shares.sum(0)
    return -(total.log() + top).mean(), likelihoods, shares.div_(total), out


def _all_take_part(likelihoods: Tensor, posterior: Tensor) -> bool:
    """Return whether all heads are in range and have a weight; for so few numbers Python is faster than numpy."""
    return all(map(sound, at_hand(likelihoods))) and all(each > -math.inf for each in posterior.tolist())


def sound(likelihoods: Any) -> Any:
    """Return whether mean log-likelihoods are finite, and so small that the head's weights are safely in float32."""
    return abs(likelihoods) < FAR


def weights_of(finite: Tensor, posterior: Tensor) -> tuple[Tensor, Tensor]:
    """Return which heads are left out, and the log weights of the others, both [K].

    Heads whose outputs are not finite are left out, unless that would be all heads.

    Args:
        finite: [K], whether a head's outputs are finite.
        posterior: [K], log weights; -inf leaves a head out.
    """
    part = finite & (posterior > -math.inf)
    out = ~part & part.any()
    return out, posterior.masked_fill(out, -math.inf).log_softmax(0)


def _keep(ctx: Any, own: Tensor, shares: Tensor, out: Tensor | None) -> None:
    """Save both gradients of the mean loss: the mixture's, and each head's own."""
    if out is not None:
        own.masked_fill_(out[:, None, None], 0.0)
    both = own.new_empty(2, *own.shape)
    torch.mul(torch.div(own, own.shape[1], out=both[1]), shares.unsqueeze(-1), out=both[0])
    ctx.save_for_backward(both)


def _slopes(ctx: Any, gradient: Tensor) -> Tensor:
    """Return the saved gradients times `gradient`; refuse create_graph=True, as second derivatives are missing."""
    if torch.is_grad_enabled():
        raise RuntimeError("the mixture's loss has first derivatives only; call backward without create_graph")
    saved: Tensor = ctx.saved_tensors[0]
    if is_at_hand(gradient) and at_hand(gradient) == 1.0:  # as always if backward is called on this loss itself
        return saved
    return saved * gradient
