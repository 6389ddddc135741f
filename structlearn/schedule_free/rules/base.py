"""What :class:`AutoRate` asks of a rule."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Any, ClassVar, Final

import torch
from torch import Tensor, nn

from structlearn.arguments.auto_declarations import Declarations
from structlearn.interfaces.process_group import Collectives
from structlearn.interfaces.replicas import Replicas
from structlearn.schedule_free.optimizer import ScheduleFreeAdamW
from structlearn.schedule_free.rate_probe import PROBE_STEPS, RateProbe
from structlearn.schedule_free.step_control import StepControl
from structlearn.torch_utils.shards import full_tensor

PROBE_EVERY: Final = 4
"""Steps between two measurements of the gradient, at the start."""
CHECK_EVERY: Final = 16
"""Steps between two measurements after that."""
SUSPICIOUS: Final = 10.0
"""A gradient that is this many times larger than usual prevents a snapshot."""


def measurement_interval(step: int) -> int:
    """Return the number of steps between two measurements of the gradient, around this step."""
    return PROBE_EVERY if step <= PROBE_STEPS else CHECK_EVERY


def is_measured(step: int) -> bool:
    """Return whether the gradient of a step is measured."""
    return step % measurement_interval(step) == 0


class Rule(ABC):
    """Chooses the rates, and says what is measured.

    Attributes:
        probe: What is known about the weights.
    """

    number: ClassVar[int]
    max_rise: ClassVar[float]
    """The usual norm rises by at most this factor in a measurement, so slow growth is usual and an explosion is not."""
    report_step: ClassVar[int] = PROBE_STEPS
    """The step after which the user is told the rates."""
    optimizer: ScheduleFreeAdamW

    def __init__(self, model: nn.Module, declared: Declarations) -> None:
        self.model, self.declared = model, declared
        self.probe = RateProbe()

    @property
    def device(self) -> torch.device:
        """The device of the measurements."""
        return next(self.model.parameters()).device

    @abstractmethod
    def inspect_weights(self, ranks: Collectives, *, pretrained: bool | None) -> None:
        """Take the weights of rank 0 as the initial ones. `pretrained` is what is known of the model as a whole."""

    def bind(self, optimizer: ScheduleFreeAdamW, control: StepControl | None) -> None:
        """Receive the optimizer, and its control if it is that of `auto`."""
        self.optimizer = optimizer

    # --- the rates -------------------------------------------------------------------------------------

    @abstractmethod
    def rates(self, step: int) -> tuple[float, dict[Tensor, float]]:
        """Return the rate without warm-up and recoveries, and the factors of the parameters that have another."""

    def assign_roles(self) -> None:
        """Choose the parameters that take matrix steps, and those with the default weight decay."""

    def parameters_added(self, added: Sequence[Tensor]) -> None:
        """Take note that the optimizer trains these parameters too."""

    def configure_steps(self) -> None:
        """Set what depends on the rates, such as the warm-up."""

    def follow_ranks(self, replicas: Replicas) -> str:
        """Take note of the ranks of the coming step. If that changes the rates, return a sentence that says how."""
        return ""

    def meet_opponent(self) -> bool:
        """Take note of an opponent, and return whether that changes the steps."""
        return False

    def count_trained(self) -> tuple[int, int]:
        """Return how many parameter tensors count as trained, and how many there are."""
        tensors = len(list(self.model.parameters()))
        return tensors if self.probe.pretrained else 0, tensors

    @property
    def averaged_ranks(self) -> int:
        """The number of ranks for which the rates have a factor."""
        return 1

    @abstractmethod
    def summary(self) -> str:
        """Return the message that states the rates in use."""

    @abstractmethod
    def details(self) -> list[str]:
        """Return the lines that the full account adds to :meth:`summary`."""

    # --- measuring -------------------------------------------------------------------------------------

    def watch_first_step(self) -> None:
        """Observe the coming forward and backward passes."""

    def observe_loss(self, loss: Tensor, step: int) -> None:
        """Take note of a training loss."""

    def before_first_step(self, ranks: Collectives) -> None:
        """Take note of what the script has frozen since the optimizer was created. Collective."""

    @abstractmethod
    def measure(self, step: int, ranks: Collectives) -> list[Tensor]:
        """Look at the gradient of a step. In a measured one, return its norm and what else :meth:`read` needs."""

    @torch.no_grad()
    def gradient_norm(self) -> Tensor:
        """Return the 1-norm of the gradient."""
        device = self.device
        norms = [torch.zeros((), device=device)]
        for group in self.optimizer.param_groups:
            stepping = [parameter for parameter in group["params"] if parameter.grad is not None and group["lr"]]
            norms += [self._norm_of(parameter, full_tensor(parameter.grad)).to(device) for parameter in stepping]
        return torch.stack(norms).sum()

    @abstractmethod
    def _norm_of(self, parameter: Tensor, gradient: Tensor) -> Tensor:
        """Return the 1-norm of one gradient."""

    def before_snapshot(self, measured: Tensor, are_weights_sound: Callable[[], Tensor]) -> Tensor:
        """Return the measurement that decides whether a snapshot is taken."""
        return measured

    def complete(self, measured: Tensor, step: int, ranks: Collectives) -> Tensor:
        """Return a measurement with all that :meth:`read` needs. Collective."""
        return measured

    @abstractmethod
    def read(self, measured: Sequence[float]) -> float:
        """Take a measurement into account, and return the norm by which divergence is judged."""

    def observe_healthy_start(self, norm: float, batch_norms: int) -> None:
        """Take note of an ordinary gradient in the first steps, and of the BatchNorms in training mode."""

    def after_measured_step(self, step: int) -> None:
        """Act on the measurement that was read."""

    def usual_norm(self, seen: float) -> float:
        """Return the norm that counts as usual, given the highest ordinary one."""
        return seen

    def after_recovery(self, usual_norm: float) -> float:
        """Forget what was measured at the discarded weights, and return the usual norm from now on."""
        return usual_norm

    def start_again(self) -> None:
        """Forget all measurements."""

    # --- state -----------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return this rule's entries of the hook's state."""
        return {"probe": asdict(self.probe), "losses": torch.zeros(2, device=self.device), "control": None}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load what the rates depend on."""
        self.probe = RateProbe(**state["probe"])

    def resume(self, state: dict[str, Any]) -> None:
        """Load the rest, once the optimizer has its rates and roles."""
