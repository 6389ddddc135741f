"""Stochastic weight averaging in a run, which schedules its start."""

from torch import nn

from structlearn.methods.method import Method, Setting
from structlearn.methods.swa import UniformAverage


class RunSwaAverage(UniformAverage):
    """The SWA average of a run. Its start follows from the run's progress, so epochs, batches and ranks may change."""

    is_due = False

    def schedule_start(self, wait: int, *, due: bool) -> None:
        """Start after ``wait`` more steps. Discard an average that started too early, because epochs were added."""
        if wait > 0 and self.steps:
            self.restart(0)
        self.wait, self.is_due = max(wait, 0), due


class RunSwa(Method):
    """The method of the key ``swa``."""

    name = "swa"
    last = True
    averages_weights = True

    def act(self, model: nn.Module, setting: Setting) -> RunSwaAverage:
        """Return an average whose start the run schedules."""
        return RunSwaAverage(model, 0)
