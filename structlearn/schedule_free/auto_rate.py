"""The step hook of `auto`: it sets the learning rate, watches for divergence, and recovers from it.

Rejected: trial runs at several rates, which repeat steps, and need several ranks or control of the user's loop.
"""

from __future__ import annotations

import logging
import math
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn

from structlearn.interfaces.rate_control import RateControl
from structlearn.interfaces.replicas import Replicas
from structlearn.schedule_free.auto_optimizer import AutoOptimizer
from structlearn.schedule_free.last_good_state import LastGoodState
from structlearn.schedule_free.rate_probe import MAX_RATE, NEW_LAYER_FACTOR, PROBE_STEPS, RateProbe
from structlearn.schedule_free.rate_rule import choose_rates, choose_warmup
from structlearn.schedule_free.step_control import OPPONENT_SHARE, StepControl
from structlearn.torch_utils.averaging_rules import real_view
from structlearn.torch_utils.delayed_read import DelayedRead
from structlearn.torch_utils.shards import full_tensor

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from torch.optim import Optimizer

    from structlearn.interfaces.process_group import Collectives

PROBE_EVERY: Final = 4
"""Steps between two measurements of the gradient, at the start. The first ones also give rule 1 its loss."""
CHECK_EVERY: Final = 16
"""Steps between two measurements after that."""
SNAPSHOT_EVERY: Final = 64
"""Steps between two copies of the last good state."""
SUSPICIOUS: Final = 10.0
EXPLODED: Final = 1000.0
"""A gradient that is this many times larger than usual has exploded; a suspicious one only prevents a snapshot."""
BACKOFF: Final = 3.0
"""Each recovery divides the learning rate by this."""
MAX_RECOVERIES: Final = 5


@dataclass
class Health:
    """What is known about divergence, as plain data."""

    usual_norm: float = 0.0
    """The 1-norm of an ordinary large gradient; 0 while it is unknown."""
    measured_step: int = 0
    """The step of the measurement that has not been read yet."""
    good_step: int = 0
    """The step of the last good state."""
    diverged: bool = False
    recoveries: int = 0


def _interval(step: int) -> int:
    return PROBE_EVERY if step <= PROBE_STEPS else CHECK_EVERY


def _is_measured(step: int) -> bool:
    return step % _interval(step) == 0


class AutoRate(LastGoodState, RateControl):
    """Chooses the learning rate of a Schedule-Free optimizer, and returns to the last good state if training diverges.

    Each measurement is read at the next one, when the device has long finished it. Decisions depend only on the
    gradients and on all-reduced numbers, so synchronous ranks make the same ones. The rule is the optimizer's; a plain
    :class:`ScheduleFreeAdamW` gets rule 1.

    Args:
        model: The model, on its device.
        pretrained: Whether it is pretrained; None: detect it from the weights.
        ranks: The ranks that create the hook together; by default those of torch.distributed.

    Attributes:
        replicas: The processes that hold the same model after each step.
        recovers_alone: Whether to call :meth:`recover` in the step. If not, the caller watches :attr:`has_diverged`.
    """

    chooses_lr = True

    def __init__(self, model: nn.Module, *, pretrained: bool | None = None, ranks: Collectives | None = None) -> None:
        super().__init__(model)
        self.pretrained = pretrained
        self._all_ranks = Replicas(model)
        self.replicas, self.recovers_alone = ranks or self._all_ranks, True
        # DistributedDataParallel will give all ranks the weights of rank 0.
        self.probe = RateProbe(**self.replicas.agree(asdict(RateProbe.from_model(model, pretrained=pretrained))))
        self.health = Health()
        self._losses = torch.zeros(2, device=self._device)
        """Sum and number of the first losses."""
        self._measured: list[Tensor] = []
        """The norm of the current step's gradient, if it is measured, and the comparison with the one before."""
        self._pending: DelayedRead | None = None
        self._step_control: StepControl | None = None

    def bind(self, optimizer: Optimizer) -> None:
        """Remember the optimizer, and give it the first learning rate."""
        super().bind(optimizer)
        if isinstance(optimizer, AutoOptimizer):
            self._step_control = StepControl(self.model, optimizer)
            self.model_hooks = self._step_control.row_counter
        self._assign_roles()
        self._set_rate()

    @property
    def _control(self) -> StepControl | None:
        """None under rule 1, to which the optimizer may change whenever it loads a state."""
        control = self._step_control
        return None if control is None or control.optimizer.rule == 1 else control

    def _assign_roles(self) -> None:
        if self._step_control is not None:
            self._step_control.assign_roles(pretrained=self.probe.pretrained)

    def watch_first_step(self) -> None:
        """Count the rows of the first step."""
        if self._control is not None:
            self._control.watch_first_step()

    def connect(self, replicas: Replicas, report: Callable[[int, str], object]) -> None:
        """Receive the ranks. Unless they are synchronous, each decides from its own gradients."""
        self._all_ranks, self.report = replicas, report
        self.replicas = replicas.in_step.to("agree on the size of the first steps")
        self.recovers_alone = not replicas.has_other_weights
        if self._step_control is not None:
            self._step_control.optimizer.replicas = replicas.in_step

    def inspect_weights(self) -> None:
        """Choose the first learning rate for the weights that were loaded, and take them as the last good state."""
        self.probe = RateProbe.from_model(self.model, pretrained=self.pretrained)
        self._copy_model()
        self._assign_roles()
        self._set_rate()

    def follow_move(self) -> None:
        """Allocate the state again, beside the model's weights."""
        state = self.state_dict()
        self._device = next(self.model.parameters()).device
        self._losses = self._losses.to(self._device)
        self._copy_model()
        if self._step_control is not None:
            self._step_control.optimizer.forget_batches()
        self.load_state_dict(state)

    def parameters_added(self, added: Sequence[Tensor]) -> None:
        """Start again if most of the trained weights are new: they need a warm-up, and an average of their own."""
        trained = sum(parameter.numel() for group in self.optimizer.param_groups for parameter in group["params"])
        if 2 * sum(parameter.numel() for parameter in added) > trained and self.steps:
            self.read_measurement()
            self.probe.keeps_loss |= self.steps >= PROBE_EVERY  # the present loss is lower, and would lower the rate
            recoveries = self.health.recoveries
            self.start_again()
            self.health.recoveries = recoveries
        super().parameters_added(added)
        self._assign_roles()
        self._set_rate()

    # --- the learning rate -----------------------------------------------------------------------------

    @property
    def rate(self) -> float:
        """The current learning rate, without the warm-up."""
        return self._rates()[0] / BACKOFF**self.health.recoveries

    def describe_rate(self) -> str:
        """Return a sentence that states the learning rate in use."""
        rate, factors = self.optimizer.scale, self.optimizer.factors
        kind = " for a pretrained model" if self.probe.pretrained else ""
        new = f", and {rate * max(factors.values()):.2g} for its new layers" if factors else ""
        return f"auto: chose the learning rate {rate:.2g}{kind}{new}"

    def report_rate(self) -> None:
        """State the learning rate, unless a step has done so."""
        if self.steps < PROBE_STEPS:
            self.report(logging.INFO, self.describe_rate())

    def _rates(self) -> tuple[float, float]:
        """Return the rate before any recovery, and the factor for new layers."""
        if self._control is not None:
            rate, factor = choose_rates(self.probe, self.steps)
            return rate * self._control.rate_factor, factor
        rate = self.probe.rate(self.steps)
        return rate, min(NEW_LAYER_FACTOR, MAX_RATE / rate)

    def meet_opponent(self) -> None:
        """Lower beta and the learning rate for good."""
        if self._control is not None and not self.probe.has_opponent:
            self.probe.has_opponent = True
            self._set_rate()
            self.report(
                logging.WARNING,
                f"auto: this model and another train against each other, as in a GAN; it continues with little "
                f"momentum and the learning rate {self.rate:.2g}",
            )

    def _set_rate(self) -> None:
        if self._control is not None and self.probe.has_opponent:
            self._control.optimizer.lead_share = OPPONENT_SHARE
        self.optimizer.scale = self.rate
        if self._control is not None:
            for group in self.optimizer.param_groups:
                group["warmup_steps"] = choose_warmup(self.probe)
        names = set(self.probe.new_parameters)
        new = [each for name, each in self.model.named_parameters() if name in names] if names else []
        self.optimizer.factors = dict.fromkeys(new, self._rates()[1])

    def observe_loss(self, loss: Tensor) -> None:
        """Under rule 1, add a loss of the first steps to the initial loss."""
        if self._control is None and self.steps < PROBE_EVERY:
            value = loss.detach().float().mean().to(self._device)
            counted = torch.stack([value, torch.ones_like(value)])
            self._losses += counted.where(value.abs() < torch.finfo(torch.float32).max, 0)

    # --- measuring -------------------------------------------------------------------------------------

    def regularise(self) -> None:
        """Measure the gradient, if that is due. This hook runs after penalties and masks, and before clipping."""
        if not self.steps:  # a wrapper may have broadcast the weights; the buffers have seen a batch, which may be bad
            for name, each in self.model.named_parameters():
                if name in self.values:
                    self.values[name].copy_(each.detach(), non_blocking=True)
        control = self._control
        if control is not None:
            control.before_step(self.replicas)
        elif self.model_hooks is not None:  # a state of rule 1 was loaded
            self.model_hooks.remove()
        if _is_measured(self.steps + 1):
            norm = self._gradient_norm()
            self._measured = [norm] if control is None else [norm, *control.compare_gradient(norm)]
        elif control is not None and _is_measured(self.steps + 2):
            control.remember_gradient(self._gradient_norm())

    def after_step(self, optimizer: Optimizer) -> None:
        """Every few steps, act on the previous measurement and start a new one."""
        super().after_step(optimizer)
        if _is_measured(self.steps):
            self._after_measured_step()

    @torch.no_grad()
    def _after_measured_step(self) -> None:
        self.read_measurement()
        if self._control is not None:
            self._control.adjust_beta(self.steps, _interval(self.steps))
        if recovers := self.has_diverged and self.recovers_alone:
            self.recover()
        self._set_rate()
        if self.steps == PROBE_STEPS:
            self.report(logging.INFO, self.describe_rate())
        if recovers:  # this step's gradient belongs to the weights that were discarded
            return
        measured = torch.stack(self._measured)
        if self.steps % SNAPSHOT_EVERY == 0 and not self.health.diverged:
            if self._control is not None:  # exploded weights have no gradient on a batch that they classify correctly
                measured = measured.where(self._are_weights_sound(), math.inf)
            self._take_snapshot(measured[0] < self._limit(SUSPICIOUS))
        if self._control is None:
            losses = self.replicas.total(self._losses) if self.steps == PROBE_EVERY else torch.zeros_like(self._losses)
            measured = torch.cat([measured, losses])
        self._pending, self.health.measured_step = DelayedRead(measured), self.steps

    @torch.no_grad()
    def _gradient_norm(self) -> Tensor:
        """Return the 1-norm of the gradient, weighted by each parameter's factor on the rate."""
        norms = [torch.zeros((), device=self._device)]
        for group in self.optimizer.param_groups:
            for each in (each for each in group["params"] if each.grad is not None and group["lr"]):
                gradient = real_view(full_tensor(each.grad).to_dense())
                norm = gradient.abs().sum(dtype=torch.float32).to(self._device)  # on a CPU, norm(1) is far slower
                norms.append(norm * NEW_LAYER_FACTOR if each in self.optimizer.factors else norm)
        return torch.stack(norms).sum()

    def _limit(self, factor: float) -> float:
        """Return `factor` times the usual norm. Under rule 1, a norm at which the rate is right is always usual."""
        if not self.health.usual_norm:
            return math.inf
        if self._control is None:
            return factor * max(self.health.usual_norm, self.probe.loss / self.probe.rate(0))
        return factor * self.health.usual_norm

    def read_measurement(self) -> None:
        """Take the last measurement into account, if there is one that has not been."""
        if self._pending is None:
            return
        (norm, *others), health, self._pending = self._pending.read(), self.health, None
        if self._control is None:
            lasting_norm, (loss_sum, count) = norm, others
            if loss_sum > 0 and not self.probe.keeps_loss:
                self.probe.loss = loss_sum / count
        else:  # a single spike is clipped, and is no divergence
            lasting_norm, cosine = others
            self._control.cosine = cosine if math.isfinite(cosine) else None
        if health.diverged or not lasting_norm < self._limit(EXPLODED):
            if not health.diverged and health.recoveries == MAX_RECOVERIES:
                self.report(
                    logging.ERROR,
                    f"auto: training has diverged again by step {health.measured_step}, and auto gives up after "
                    f"{MAX_RECOVERIES} recoveries; check the data and the loss for NaN or infinite values",
                )
            health.diverged = True
            return
        if health.measured_step % SNAPSHOT_EVERY == 0 and norm < self._limit(SUSPICIOUS):
            health.good_step = health.measured_step
        if health.measured_step < PROBE_STEPS:
            self.probe.batch_norms = len(self._norms) - len(self.frozen)
            self.probe.add_norm(norm)
        # It may rise by a limited factor in one measurement, so that slow growth is usual and an explosion is not.
        factor = 1.2 if self._control is None else SUSPICIOUS
        rising = min(lasting_norm, factor * health.usual_norm) if health.usual_norm else lasting_norm
        health.usual_norm = max(health.usual_norm, rising)

    # --- recovery --------------------------------------------------------------------------------------

    @property
    def has_diverged(self) -> bool:
        """Whether training has diverged, and a recovery is left to try."""
        return self.health.diverged and self.health.recoveries < MAX_RECOVERIES

    @property
    def wants_pause(self) -> bool:
        """Whether this rank has diverged, and waits for all ranks to recover."""
        return not self.recovers_alone and self.has_diverged

    @property
    def recoveries(self) -> int:
        """The number of recoveries so far."""
        return self.health.recoveries

    @property
    def undone_steps(self) -> int:
        """The number of steps since the last good state."""
        return self.steps - self.health.good_step

    def observe_overflow(self) -> None:
        """Count the training as diverged."""
        self.health.diverged = True
        if self.has_diverged and self.recovers_alone:
            self.recover()

    def recover_if_diverged(self, *, inspects: bool, has_finite_losses: Callable[[], bool] = lambda: True) -> bool:
        """If any rank has diverged, return all to the mean of their last good states. Collective."""
        if self.recovers_alone and not inspects:
            return False
        if inspects:
            self.read_measurement()
        if self._all_ranks.has_server:
            self._inform_server()
        diverged = self.health.diverged
        if inspects and not (has_finite_losses() and self.has_sound_weights()):
            diverged = True
        votes = self._all_ranks.to("ask whether training has diverged").gather([diverged, self.health.recoveries])
        self.health.recoveries = max(recoveries for _, recoveries in votes)
        if not any(vote for vote, _ in votes) or self.health.recoveries >= MAX_RECOVERIES:
            return False
        self.recover()
        if not self.recovers_alone:
            self._all_ranks.restart_from_mean()
        return True

    def _inform_server(self) -> None:
        """Give a dedicated server, which writes the record and the messages, a worker's rate and steps. Collective."""
        state, before = self.state_dict(), self.steps
        plain = {key: value for key, value in state.items() if key not in {"values", "losses", "pending", "control"}}
        of_worker = self._all_ranks.to("hear the learning rate").gather(plain)[-1]
        if self._all_ranks.is_first:
            self.load_state_dict(state | of_worker)
            if before < PROBE_STEPS <= self.steps:
                self.report(logging.INFO, self.describe_rate())

    @torch.no_grad()
    def recover(self) -> None:
        """Load the last good state, and restart the optimizer from it with a lower learning rate."""
        self.read_measurement()
        self._restore_snapshot()
        self.optimizer.restart()
        if self._all_ranks.replicated:  # others restart from their mean
            self._all_ranks.reset_to_model()
        self.health.diverged = False
        self.health.recoveries += 1
        if self._control is not None:
            self._control.forget_gradients()
            self.health.usual_norm = 0.0  # the script may have changed the scale of its loss for good
        self._set_rate()
        last = "; this is the last attempt, so check the data and the loss for NaN or infinite values"
        self.report(
            logging.WARNING,
            f"auto: training had diverged by step {self.steps}; it continues from the weights of step "
            f"{self.health.good_step}, with the lower learning rate {self.rate:.2g}"
            f"{last if self.health.recoveries == MAX_RECOVERIES else ''}",
        )

    def start_again(self) -> None:
        """Take the model's current weights as the last good state, and choose the learning rate again."""
        super().start_again()
        self.probe.norm = self.probe.peak_norm = 0.0
        self.health, self._pending = Health(), None
        self._losses.zero_()
        if self._control is not None:
            self._control.forget_gradients()
        self._copy_model()
        self._set_rate()

    def state_dict(self) -> dict[str, Any]:
        """Return all state, including the last good weights."""
        return {
            **super().state_dict(),
            "probe": asdict(self.probe),
            "health": asdict(self.health),
            "losses": self._losses.clone(),
            "pending": None if self._pending is None else torch.tensor(self._pending.read(), device="cpu"),
            "rates": [self.optimizer.scale, next(iter(self.optimizer.factors.values()), 1.0)],
            "control": None if self._control is None else self._control.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        super().load_state_dict(state)
        self.probe, self.health = RateProbe(**state["probe"]), Health(**state["health"])
        self._losses.copy_(state["losses"])
        self._pending = None if state["pending"] is None else DelayedRead(state["pending"])
        self._set_rate()
        self.optimizer.scale, factor = state["rates"]  # as of the last measurement
        self.optimizer.factors = dict.fromkeys(self.optimizer.factors, factor)
        self._assign_roles()
        if self._step_control is not None and state.get("control"):
            self._step_control.load_state_dict(state["control"])
