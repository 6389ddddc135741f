"""The loss of a mixture of heads, with the gradients of the mixture and of each head's own loss in closed form."""

import math
from typing import Any, Final, Literal

import torch
from torch import Tensor

from structlearn.alrao.array_backend import is_on_host, to_backend_array
from structlearn.arguments.method_defaults import IGNORE_INDEX

Task = Literal["classification", "regression"]

MAX_ABS_LOG_LIKELIHOOD: Final = 1e15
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
        kind: type[torch.autograd.Function] = _GaussianLoss
    else:
        kind = _SoftLabelLoss if targets.is_floating_point() else _HardLabelLoss
    loss, likelihoods = kind.apply(outputs, targets, posterior)
    return loss, likelihoods


class _ClosedFormLoss(torch.autograd.Function):
    """A loss whose forward pass computes its gradients, and saves them by :func:`_save_gradients`."""

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        """Return the saved gradients times the loss's; refuse create_graph=True, as second derivatives are missing."""
        if torch.is_grad_enabled():
            raise RuntimeError("the mixture's loss has first derivatives only; call backward without create_graph")
        saved, gradient = ctx.saved_tensors[0], gradients[0]
        if is_on_host(gradient) and to_backend_array(gradient) == 1.0:  # backward was called on this loss itself
            return saved, None, None
        return saved * gradient, None, None


class _HardLabelLoss(_ClosedFormLoss):
    @staticmethod
    def forward(ctx: Any, outputs: Tensor, targets: Tensor, posterior: Tensor) -> tuple[Tensor, Tensor]:
        """Compute the loss for softmax outputs and one right class."""
        log_p = outputs[0].log_softmax(-1)
        counted = None
        if not is_on_host(targets) or (to_backend_array(targets) == IGNORE_INDEX).any():
            counted = targets != IGNORE_INDEX
            targets, scale = targets * counted, len(targets) / counted.sum().clamp(min=1).double()
        right = targets.unsqueeze(-1).expand(log_p.shape[0], -1, -1)
        log_right = log_p.gather(-1, right).squeeze(-1)
        if counted is not None:  # an ignored example is certain under every head
            log_right.masked_fill_(~counted, 0.0)
        loss, likelihoods, responsibilities, excluded = _mix_likelihoods(log_right, posterior)
        if counted is not None:
            scale = scale.to(loss.dtype)
            loss, likelihoods = loss * scale, likelihoods * scale
        if ctx.needs_input_grad[0]:
            per_head = log_p.exp_()
            per_head.scatter_add_(-1, right, per_head.new_full(right.shape, -1.0))
            if counted is not None:
                per_head.mul_((counted * scale).unsqueeze(-1))
            _save_gradients(ctx, per_head, responsibilities, excluded)
        ctx.mark_non_differentiable(likelihoods)
        return loss, likelihoods


class _SoftLabelLoss(_ClosedFormLoss):
    @staticmethod
    def forward(ctx: Any, outputs: Tensor, targets: Tensor, posterior: Tensor) -> tuple[Tensor, Tensor]:
        """Compute the loss for softmax outputs and a probability for each class."""
        log_p, targets = outputs[0].log_softmax(-1), targets.to(outputs.dtype)
        loss, likelihoods, responsibilities, excluded = _mix_likelihoods((log_p * targets).sum(-1), posterior)
        if ctx.needs_input_grad[0]:
            _save_gradients(
                ctx, log_p.exp_().mul_(targets.sum(-1, keepdim=True)).sub_(targets), responsibilities, excluded
            )
        ctx.mark_non_differentiable(likelihoods)
        return loss, likelihoods


class _GaussianLoss(_ClosedFormLoss):
    @staticmethod
    def forward(ctx: Any, outputs: Tensor, targets: Tensor, posterior: Tensor) -> tuple[Tensor, Tensor]:
        """Compute the loss for normal densities of variance 1 around each output."""
        errors = (outputs[0] - targets).masked_fill_(targets.isnan(), 0.0)  # a missing target favors no head
        log_p = -0.5 * errors.square().sum(-1) - 0.5 * errors.shape[-1] * math.log(2 * math.pi)
        loss, likelihoods, responsibilities, excluded = _mix_likelihoods(log_p, posterior)
        if ctx.needs_input_grad[0]:
            _save_gradients(ctx, errors, responsibilities, excluded)
        ctx.mark_non_differentiable(likelihoods)
        return loss, likelihoods


def _mix_likelihoods(log_p: Tensor, posterior: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor | None]:
    """Mix log-likelihoods [K, N]: return loss, mean log-likelihoods [K], responsibilities [K, N], heads left out [K].

    If no head has finite values, none is left out, and the loss is not finite. On a CPU the last result is None if all
    heads take part.
    """
    likelihoods = log_p.mean(1)
    excluded, weights = None, posterior.to(log_p.dtype)
    if not (is_on_host(likelihoods) and _all_take_part(likelihoods, posterior)):
        excluded, weights = head_log_weights(is_within_range(likelihoods), weights)
        log_p = log_p.masked_fill(excluded[:, None], 0.0)
    joint = log_p + weights.unsqueeze(1)
    top = joint.amax(0)
    responsibilities = joint.sub_(top).exp_()
    total = responsibilities.sum(0)
    return -(total.log() + top).mean(), likelihoods, responsibilities.div_(total), excluded


def _all_take_part(likelihoods: Tensor, posterior: Tensor) -> bool:
    """Return whether all heads are in range and have a weight; for so few numbers Python is faster than numpy."""
    return all(map(is_within_range, to_backend_array(likelihoods))) and all(
        each > -math.inf for each in posterior.tolist()
    )


def is_within_range(likelihoods: Any) -> Any:
    """Return whether mean log-likelihoods are finite, and so small that the head's weights are safely in float32."""
    return abs(likelihoods) < MAX_ABS_LOG_LIKELIHOOD


def head_log_weights(finite: Tensor, posterior: Tensor) -> tuple[Tensor, Tensor]:
    """Return which heads are left out, and the log weights of the others, both [K].

    Heads whose outputs are not finite are left out, unless that would be all heads.

    Args:
        finite: [K], whether a head's outputs are finite.
        posterior: [K], log weights; -inf leaves a head out.
    """
    part = finite & (posterior > -math.inf)
    excluded = ~part & part.any()
    return excluded, posterior.masked_fill(excluded, -math.inf).log_softmax(0)


def _save_gradients(ctx: Any, per_head: Tensor, responsibilities: Tensor, excluded: Tensor | None) -> None:
    """Save both gradients of the mean loss: the mixture's, and each head's own."""
    if excluded is not None:
        per_head.masked_fill_(excluded[:, None, None], 0.0)
    both = per_head.new_empty(2, *per_head.shape)
    torch.mul(torch.div(per_head, per_head.shape[1], out=both[1]), responsibilities.unsqueeze(-1), out=both[0])
    ctx.save_for_backward(both)
