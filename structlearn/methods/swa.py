"""The mean of the weights over the last part of a training, as a method for any training (Izmailov and others 2018)."""

from typing import TYPE_CHECKING, Any, Final, Literal

from structlearn.methods.ema import Average
from structlearn.methods.method import Method, MissingError, Setting
from structlearn.methods.options import Count, Fraction, section

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer

    from structlearn.sparse.scores import Batches

START: Final = 0.75


@section
class swa(Method):
    """The plain mean of the weights after each of the last steps, which the training answers with. It follows cuts.

    The statistics of BatchNorms are measured anew for the mean, on the `batches` of :func:`structlearn.prepare`.
    """

    name: Literal["swa"] = "swa"
    steps: Count
    """Number of the optimiser's steps in the whole training; of a ticket, in one level."""
    start: Fraction = START
    """Share of these steps that are not in the mean."""

    key = ""
    last = True  # the mean is that of weights after all changes

    def act(self, model: "nn.Module", setting: Setting) -> "Mean":
        """Average the network's weights once the first steps have passed."""
        from structlearn.structure.statistics import batch_norms

        if setting.batches is None and any(norm.training == model.training for norm in batch_norms(model).values()):
            raise MissingError(
                "it measures the statistics of BatchNorms anew, on training samples; give prepare(..., batches=loader)"
            )
        return Mean(model, steps_before(self.start, self.steps), setting.batches)


def steps_before(start: float, steps: int) -> int:
    """Return how many of a training's steps are not in the mean; the last one always is."""
    return min(round(start * steps), steps - 1)


class Mean(Average):
    """An average in which all steps count alike.

    Args:
        model: The network.
        wait: Number of steps before the first that counts.
        batches: Samples on which :meth:`answer` measures the statistics of BatchNorms; None: they are averaged, too.
    """

    def __init__(self, model: "nn.Module", wait: int, batches: "Batches | None" = None) -> None:
        super().__init__(model, 0.0)
        self._first, self.wait, self._batches = wait, wait, batches

    def _present_share(self) -> float:
        return 1 / self.steps

    def after_step(self, optimizer: "Optimizer") -> None:
        """Add the present values to the mean, if its time has come."""
        if self.wait:
            self.wait -= 1
            return
        if not self.steps:  # the mean begins here: nothing of the values at the start may remain, not even an inf
            self.restart(0)
        super().after_step(optimizer)

    def start_again(self) -> None:
        """Forget the mean, and wait as at first."""
        super().start_again()
        self.wait = self._first

    def answer(self, model: "nn.Module") -> None:
        """Load the mean into a copy of the network, with its own statistics. Before the mean begins, do nothing."""
        from structlearn.structure.statistics import measure_statistics

        if self.steps:
            super().answer(model)
            if self._batches is not None:
                measure_statistics(model, (inputs for inputs, _ in self._batches), frozen=self.frozen)

    def state_dict(self) -> dict[str, Any]:
        """Return the mean, the number of steps in it, and that of the steps until it begins."""
        return {**super().state_dict(), "wait": self.wait}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        super().load_state_dict(state)
        self.wait = int(state["wait"])
