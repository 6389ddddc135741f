"""The switch distribution: weights for several predictors, the best of which changes over time."""

import math
from collections.abc import Callable
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from structlearn.alrao.array_backend import array_backend_of, to_backend_array
from structlearn.alrao.mixture_loss import is_within_range
from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_count, check_share


class Switch(nn.Module):
    """A Bayesian posterior over K predictors, the best of which may change over time.

    The method is from van Erven et al. 2007, and is used for Alrao in Wolinski 2020, section 2.9.1.

    It is a posterior over *sequences* of predictors. The first predictor is drawn uniformly. At each step t = 1, 2, ...
    the predictor changes with probability 1/(t+1), to one drawn uniformly. After the first draw and after each change,
    no more changes follow with probability 1 - theta. The state is log weights, [2, K]: row 0 for sequences that may
    change again, row 1 for those that will not. Wolinski prints the prior for the number of changes unnormalized; this
    recursion is van Erven's, as in the authors' code.

    Everything is on the device, so an update never syncs. The state is float64, because the weights in row 1 grow by
    1e-8 of their value in a step, which float32 would drop. (Ranks that mix their models mix these as float32.)

    Args:
        count: Number of predictors, K.
        theta: Probability that one more change follows.
        per: "batch": the mean log-likelihood of a mini-batch counts as one observation (as in the authors' code).
            "example": its sum counts; the posterior then reacts faster, by about the number of examples in a batch.

    Attributes:
        logw: [2, K]; their exponentials add up to 1.
        alive: [K], bool; False for a predictor that was once not finite: its weight stays 0.
        steps: Number of updates so far.
    """

    logw: Tensor
    alive: Tensor
    steps: Tensor
    _refill: Tensor

    def __init__(
        self, count: int, *, theta: float = defaults.ALRAO_THETA, per: Literal["batch", "example"] = defaults.ALRAO_PER
    ) -> None:
        super().__init__()
        self._known: tuple[Any, ...] | None = None
        self.count, self.theta, self.per = check_count("heads", count), check_share("theta", theta), per
        if per not in {"batch", "example"}:
            raise ValueError(f"per: got {per!r}; allowed: 'batch' or 'example'")
        refill = torch.tensor([[math.log(theta)], [math.log1p(-theta)]], dtype=torch.float64) - math.log(count)
        self.register_buffer("_refill", refill, persistent=False)
        self.register_buffer("logw", refill.repeat(1, count))
        self.register_buffer("alive", torch.ones(count, dtype=torch.bool))
        self.register_buffer("steps", torch.zeros((), dtype=torch.int64))

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Switch:
        """Move to another device with the model, but stay float64 if the model becomes float32 or less."""

        def moved(tensor: Tensor) -> Tensor:
            there = fn(tensor)
            return there if there.dtype == tensor.dtype else tensor.to(there.device)

        super()._apply(moved, recurse)  # type: ignore[no-untyped-call]
        return self

    def posterior(self) -> Tensor:
        """Return the log probability of each predictor, [K], float64; -inf for a lost one. Do not write into it."""
        if self._known is None or self._known[1:] != self._state_version():
            with np.errstate(all="ignore"):
                self._cache_posterior(
                    array_backend_of(self.logw), to_backend_array(self.logw), to_backend_array(self.alive)
                )
        assert self._known is not None
        known: Tensor = self._known[0]
        return known

    def _cache_posterior(self, xp: Any, logw: Any, alive: Any) -> None:
        """Compute and store the posterior; right after an update this takes a tenth of the time that it takes later."""
        both = xp.where(alive, xp.logaddexp(logw[0], logw[1]), -math.inf)
        both = _normalize_log_weights(xp, both)
        self.__dict__["_known"] = (
            torch.from_numpy(both) if xp is np else both,
            *self._state_version(),
        )  # faster than setattr

    def _state_version(self) -> tuple[int, ...]:
        """Return a key that changes when other code writes into the state; numpy's writes here do not change it."""
        logw, alive = self.logw, self.alive
        return logw.data_ptr(), logw._version, alive.data_ptr(), alive._version

    @torch.no_grad()
    def update(self, mean: Tensor, examples: Tensor, spoilt: Tensor | bool = False) -> None:
        """Update the posterior with a batch's log-likelihoods, taken before the predictors learned from the batch.

        A predictor whose likelihood is not finite, or as good as zero, is lost. If that holds for all that are left,
        none is lost, and the step does not count as an observation.

        Args:
            mean: [K], the mean log-likelihood of an example under each predictor.
            examples: Number of examples, a scalar.
            spoilt: Whether to ignore the step's likelihoods in any case.
        """
        if isinstance(spoilt, Tensor):
            spoilt = spoilt.to(self.logw.device)
        else:
            spoilt = torch.full((), spoilt, device=self.logw.device)
        with np.errstate(all="ignore"):
            self._update_from_arrays(*map(to_backend_array, (mean.to(self.logw), examples.to(self.logw), spoilt)))

    def take(self, evidence: Tensor) -> None:
        """Make an :meth:`update` from the sums of :attr:`structlearn.alrao.Alrao.evidence`, and set them to 0."""
        sums = to_backend_array(evidence)
        with np.errstate(all="ignore"):
            self._update_from_arrays(sums[:-2] / sums[-2], sums[-2], sums[-1] > 0)
        evidence.zero_()

    def _update_from_arrays(self, mean: Any, examples: Any, spoilt: Any) -> None:
        """Make an :meth:`update` with results of :func:`to_backend_array`."""
        xp, logw, alive, steps = (
            array_backend_of(self.logw),
            *map(to_backend_array, (self.logw, self.alive, self.steps)),
        )
        finite = is_within_range(mean) & alive
        evidence = mean if self.per == "batch" else mean * examples
        if xp is np and not spoilt and all(finite.tolist()):
            weights = logw + evidence
        else:
            nothing = spoilt | ~finite.any()
            alive &= finite | nothing
            evidence = xp.where(nothing, 0.0 * logw[0], xp.where(finite, evidence, -math.inf))
            weights = xp.where(alive, logw + evidence, -math.inf)
        if self.count == 1:
            return
        weights = _normalize_log_weights(xp, weights)
        steps += 1
        time = steps * 1.0 if xp is np else steps.double()  # in torch, that product is float32
        later = xp.log1p(time)
        pool = xp.log(xp.exp(weights[0]).sum()) - later  # the weight that changes now: 1/(t+1) of row 0
        weights[0] += xp.log(time) - later
        xp.logaddexp(weights, to_backend_array(self._refill) + pool, out=logw)
        self._cache_posterior(xp, logw, alive)

    def settle(self) -> None:
        """Reset the state for the single predictor that is left after the others were removed."""
        self._refill += math.log(self.count)
        self.count = 1
        self.logw.copy_(self._refill)
        self.alive.fill_(True)

    def lose(self, lost: Tensor) -> None:
        """Permanently disable the predictors in the mask `lost`, [K]; do nothing if none would be left."""
        left = self.alive & ~lost
        self.alive.copy_(torch.where(left.any(), left, self.alive))


def _normalize_log_weights(xp: Any, weights: Any) -> Any:
    """Return log weights whose exponentials add up to 1."""
    weights = weights - weights.max()
    return weights - xp.log(xp.exp(weights).sum())
