"""The `swa` method: stochastic weight averaging over the last part of training (Izmailov et al. 2018)."""

from typing import TYPE_CHECKING, Any, Final, Literal

from structlearn.methods.ema import MovingAverage
from structlearn.methods.method import Method, MissingArgumentError, Setting
from structlearn.methods.options import Count, Fraction, section

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer

    from structlearn.sparse.weight_scores import Batches

START: Final = 0.75


@section
class SwaOptions:
    """The options of `swa` that a run's section ``swa`` has, too."""

    start: Fraction = START
    """Fraction of the training's steps that pass before averaging starts."""


@section
class swa(SwaOptions, Method):
    """Stochastic weight averaging: the mean of the weights over the last steps is the final model (Izmailov 2018).

    Once averaging has started, `run.export_model()` returns the mean, and `run.model` trains on unchanged. The mean is
    pruned with the model.

    Each export recomputes the BatchNorm statistics in one pass over the `batches` of :func:`structlearn.prepare`,
    without dropout or noise. BatchNorms that train in evaluation mode keep theirs. Under torch.distributed, each
    process uses its own batches. With an exchange, the consensus gets the statistics of all ranks' batches.
    """

    name: Literal["swa"] = "swa"
    steps: Count
    """Total number of optimizer steps; for a lottery ticket, those of one level. With several `sizes`, those of one
    size give each a mean of its own, as in a run."""

    key = ""
    averages_weights = True
    last = True  # the mean is that of weights after all changes
    can_shard = True

    def act(self, model: "nn.Module", setting: Setting) -> UniformAverage:
        """Return the hook that averages the weights once the first steps have passed."""
        from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms

        if setting.batches is None and any(
            norm.training == model.training for norm in tracking_batch_norms(model).values()
        ):
            raise MissingArgumentError(
                "it measures the statistics of BatchNorms again, on training samples; give prepare(..., batches=loader)"
            )
        return UniformAverage(model, steps_before_averaging(self.start, self.steps), setting.batches, self.steps)


def steps_before_averaging(start: float, steps: int) -> int:
    """Return the number of steps before averaging starts. The last step is always averaged."""
    return min(round(start * steps), steps - 1)


class UniformAverage(MovingAverage):
    """A weight average in which all steps count equally.

    Args:
        model: The model.
        wait: Number of steps before averaging starts.
        batches: Batches on which :meth:`finalize` recomputes BatchNorm statistics; None: average the statistics, too.
        length: Number of steps after which the mean is complete, if that is known.
    """

    def __init__(
        self, model: "nn.Module", wait: int, batches: "Batches | None" = None, length: int | None = None
    ) -> None:
        super().__init__(model, 0.0)
        self._length = length
        self._initial_wait, self.wait, self._batches = wait, wait, batches

    def _newest_weight(self) -> float:
        return 1 / self.steps

    def after_step(self, optimizer: "Optimizer") -> None:
        """Add the current values to the mean, once averaging has started."""
        if self.wait:
            self.wait -= 1
            return
        if not self.steps:  # the mean begins here: nothing of the values at the start may remain, not even an inf
            self.restart(0)
        super().after_step(optimizer)

    def after_restart(self) -> None:
        """Discard the mean, and wait for the initial number of steps again."""
        super().after_restart()
        self.wait = self._initial_wait

    def begin_level(self, step: int) -> None:
        """Give the next size a mean of its own, if this one is complete."""
        if self._length is not None and step >= self._length:
            self.after_restart()

    def finalize(self, model: "nn.Module") -> None:
        """Load the mean into the model or a copy, unless averaging has not started. A copy also gets its statistics.

        Those of the model itself are left to :meth:`fit_statistics`, because the ranks' means are merged first.
        """
        if self.steps and not self.is_outdated:
            super().finalize(model)
            if model is not self.model:
                self.fit_statistics(model)

    def fit_statistics(self, model: "nn.Module") -> bool:
        """Recompute the BatchNorm statistics of a model that holds the mean. Return whether there are batches."""
        from structlearn.torch_utils.batch_norm_statistics import recompute_batch_norm_statistics

        if self._batches is not None and self.steps and not self.is_outdated:
            recompute_batch_norm_statistics(model, (inputs for inputs, _ in self._batches), frozen=self.frozen)
        return self._batches is not None

    def state_dict(self) -> dict[str, Any]:
        """Return the mean, the number of steps in it, and the number of steps until averaging starts."""
        return {**super().state_dict(), "wait": self.wait}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        super().load_state_dict(state)
        self.wait = int(state["wait"])
