"""The step hook of `auto`: it sets the learning rate, watches for divergence, and recovers from it.

Rejected: trial runs at several rates, which repeat steps, and need several ranks or control of the user's loop.
"""

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.arguments.auto_declarations import Declarations
from structlearn.interfaces.process_group import Collectives
from structlearn.interfaces.rate_control import NOTICE, RateControl
from structlearn.interfaces.replicas import Replicas, SingleReplica
from structlearn.migrations.auto_state import upgrade_hook_state
from structlearn.schedule_free.auto_optimizer import PLAIN_RULE, AutoOptimizer
from structlearn.schedule_free.last_good_state import LastGoodState
from structlearn.schedule_free.old_rules.by_layer import LayerRule
from structlearn.schedule_free.old_rules.by_loss import LossRule
from structlearn.schedule_free.old_rules.by_model import ModelRule
from structlearn.schedule_free.rate_probe import PROBE_STEPS, RateProbe
from structlearn.schedule_free.rules.base import PROBE_EVERY, SUSPICIOUS, Rule, is_measured
from structlearn.schedule_free.rules.by_inputs import InputsRule
from structlearn.schedule_free.step_control import StepControl
from structlearn.torch_utils.delayed_read import DelayedRead

SNAPSHOT_EVERY: Final = 64
"""Steps between two copies of the last good state."""
EXPLODED: Final = 1000.0
"""A gradient that is this many times larger than usual has exploded."""
BACKOFF: Final = 3.0
"""Each recovery divides the learning rate by this."""
MAX_RECOVERIES: Final = 5
_RULES: Final[dict[int, type[Rule]]] = {rule.number: rule for rule in (LossRule, ModelRule, LayerRule, InputsRule)}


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


class AutoRate(LastGoodState, RateControl):
    """Chooses the learning rate of a Schedule-Free optimizer, and returns to the last good state if training diverges.

    Each measurement is read at the next one, when the device has long finished it. Decisions depend only on the
    gradients, the weights and all-reduced numbers, so ranks with the same weights make the same ones. The rule is the
    optimizer's; a plain :class:`ScheduleFreeAdamW` gets its rate from the first losses and gradients.

    Args:
        model: The model, on its device.
        pretrained: Whether it is pretrained; None: detect it from the weights.
        ranks: The ranks that create the hook together; by default those of torch.distributed.
        declared: The user's options that replace guesses.
        rule: The rule that the optimizer will have.

    Attributes:
        replicas: The processes that hold the same model after each step.
        recovers_alone: Whether to call :meth:`recover` in the step. If not, the caller watches :attr:`has_diverged`.
        planned_steps: The length of the training, if it is known. Only the account uses it.
    """

    chooses_lr = True
    planned_steps: int | None = None

    def __init__(
        self,
        model: nn.Module,
        *,
        pretrained: bool | None = None,
        ranks: Collectives | None = None,
        declared: Declarations | None = None,
        rule: int = PLAIN_RULE,
    ) -> None:
        super().__init__(model)
        self.pretrained, self.declared = pretrained, declared or Declarations()
        self.looks_for_opponents = self.declared.adversarial is None
        self._all_ranks = Replicas(model)
        self.replicas, self.recovers_alone = ranks or self._all_ranks, True
        self._rule = self._create_rule(rule, self.replicas)  # DistributedDataParallel will broadcast rank 0's weights
        self.health = Health()
        self._measured: list[Tensor] = []
        """The norm of the current step's gradient, if it is measured, and what else the rule measures."""
        self._pending: DelayedRead | None = None
        self._step_control: StepControl | None = None

    def _create_rule(self, number: int, ranks: Collectives) -> Rule:
        rule = _RULES[number](self.model, self.declared)
        rule.inspect_weights(ranks, pretrained=self.pretrained)
        return rule

    def bind(self, optimizer: Optimizer) -> None:
        """Remember the optimizer, and give it the first learning rate."""
        super().bind(optimizer)
        number = PLAIN_RULE
        if isinstance(optimizer, AutoOptimizer):
            self._step_control = StepControl(self.model, optimizer)
            self.model_hooks = self._step_control.row_counter
            number, optimizer.explainer = optimizer.rule, self.explain
        if number != self._rule.number:
            self._rule = self._create_rule(number, self.replicas)
        self._rule.bind(self.optimizer, self._step_control)
        self._apply_rule()

    @property
    def rule(self) -> Rule:
        """The optimizer's rule, which may change whenever that loads a state."""
        control = self._step_control
        if control is not None and control.optimizer.rule != self._rule.number:
            control.optimizer.rank_factor = 1.0
            self._rule = self._create_rule(control.optimizer.rule, SingleReplica())
            self._rule.bind(self.optimizer, control)
            self._apply_rule()
        return self._rule

    @property
    def probe(self) -> RateProbe:
        """What the rule knows about the weights."""
        return self.rule.probe

    @probe.setter
    def probe(self, probe: RateProbe) -> None:
        self.rule.probe = probe

    def _apply_rule(self) -> None:
        self._set_rate()
        self.rule.assign_roles()  # which tables decay depends on the rates

    def watch_first_step(self) -> None:
        """Let the rule observe the first step."""
        self.rule.watch_first_step()

    def watch_trial(self, forward: Callable[[], Tensor]) -> bool:
        """Count the rows of a batch in a trial, if the rule still needs them."""
        self.watch_first_step()
        control = self._step_control
        if control is None or not control.row_counter.is_active:
            return True
        return control.row_counter.count_in_trial(forward)

    def connect(self, replicas: Replicas, report: Callable[[int, str], object]) -> None:
        """Receive the ranks. Unless they are synchronous, each decides from its own gradients."""
        self._all_ranks, self.report = replicas, report
        self.replicas = replicas.in_step.to("agree on the size of the first steps")
        self.recovers_alone = not replicas.has_other_weights
        if self._step_control is not None:
            self._step_control.optimizer.replicas = replicas.in_step

    def after_init(self) -> None:
        """Choose the first learning rate for the weights that were loaded, and take them as the last good state."""
        self.rule.inspect_weights(SingleReplica(), pretrained=self.pretrained)
        self._copy_model()
        self._apply_rule()

    def after_move(self) -> None:
        """Allocate the state again, beside the model's weights."""
        state = self.state_dict()
        self._device = next(self.model.parameters()).device
        self._copy_model()
        if self._step_control is not None:
            self._step_control.optimizer.forget_batches()
        self.load_state_dict(state)

    def after_parameters_added(self, added: Sequence[Tensor]) -> None:
        """Start again if most of the trained weights are new: they need a warm-up, and an average of their own."""
        trained = sum(parameter.numel() for group in self.optimizer.param_groups for parameter in group["params"])
        if 2 * sum(parameter.numel() for parameter in added) > trained and self.steps:
            self.read_measurement()
            self.probe.keeps_loss |= self.steps >= PROBE_EVERY  # the present loss is lower, and would lower the rate
            recoveries = self.health.recoveries
            self.after_restart()
            self.health.recoveries = recoveries
        super().after_parameters_added(added)
        self.rule.parameters_added(added)
        self._apply_rule()

    # --- the learning rate -----------------------------------------------------------------------------

    @property
    def rate(self) -> float:
        """The current learning rate, without the warm-up."""
        return self._scaled(self.rule.rates(self.steps)[0])

    def _scaled(self, rate: float) -> float:
        return self.declared.lr_scale * rate / BACKOFF**self.health.recoveries

    def _set_rate(self) -> None:
        self.rule.configure_steps()
        rate, self.optimizer.factors = self.rule.rates(self.steps)
        self.optimizer.scale = self._scaled(rate)

    def _follow_ranks(self) -> None:
        """Adapt the rates to the present ranks. Only a step does, so the account outlasts the end of an exchange."""
        change = self.rule.follow_ranks(self._all_ranks)
        if change:
            self._set_rate()
            if self.steps and self._all_ranks.is_first:
                self.report(NOTICE, f"auto: the learning rate is {self.rate:.2g} from now on. {change}")

    def describe_rate(self) -> str:
        """Return a few lines that state the learning rates in use, and what was assumed."""
        lines = [self.rule.summary()]
        if self._step_control is not None:
            lines.append(self._step_control.describe_assumed_rows())
        warmup = self.optimizer.param_groups[0]["warmup_steps"]
        if self.planned_steps and self.planned_steps < warmup:
            lines.append(f"The warm-up takes {warmup:,} steps, but this training has only {self.planned_steps:,}.")
        return "\n  ".join(filter(None, lines))

    def explain(self) -> str:
        """Return the full account of what has been decided so far."""
        opponent = "trains against an opponent" if self.probe.has_opponent else "has no opponent"
        source = "as far as auto has seen" if self.declared.adversarial is None else "as declared"
        lines = [
            self.describe_rate(),
            "",
            f"These are the rates after step {self.steps}, with lr_scale={self.declared.lr_scale:g}.",
            f"Recoveries from a divergence: {self.recoveries}. Each divides the rates by {BACKOFF:g}.",
            f"The model {opponent}, {source}; auto(adversarial=True or False) sets this.",
        ]
        return "\n".join(lines + self.rule.details())

    def report_rate(self) -> None:
        """State the learning rate, unless a step has done so."""
        if self.steps < self.rule.report_step:
            self._state_rate()

    def _state_rate(self) -> None:
        if self._all_ranks.is_first:
            self.report(NOTICE, self.describe_rate())

    def meet_opponent(self) -> None:
        """Lower beta and the learning rate for good."""
        if self.rule.meet_opponent():
            self._set_rate()
            self.report(
                logging.WARNING,
                f"auto: this model and another seem to train against each other, as in a GAN; it continues with little "
                f"momentum and the learning rate {self.rate:.2g}. If they cooperate, give auto(adversarial=False)",
            )

    def observe_loss(self, loss: Tensor) -> None:
        """Pass a training loss on to the rule."""
        self.rule.observe_loss(loss, self.steps + 1)

    # --- measuring -------------------------------------------------------------------------------------

    def before_step(self) -> None:
        """Measure the gradient, if that is due. This hook runs after penalties and masks, and before clipping."""
        self._follow_ranks()
        if not self.steps:  # a wrapper may have broadcast the weights; the buffers have seen a batch, which may be bad
            for name, each in self.model.named_parameters():
                if name in self.values:
                    self.values[name].copy_(each.detach(), non_blocking=True)
            self.rule.before_first_step(self.replicas)
            self._apply_rule()
        self._measured = self.rule.measure(self.steps + 1, self.replicas)

    def after_step(self, optimizer: Optimizer) -> None:
        """Every few steps, act on the previous measurement and start a new one."""
        super().after_step(optimizer)
        if is_measured(self.steps):
            self._after_measured_step()
        if self.steps == self.rule.report_step:
            self._state_rate()

    @torch.no_grad()
    def _after_measured_step(self) -> None:
        self.read_measurement()
        self.rule.after_measured_step(self.steps)
        if self.has_diverged and self.recovers_alone:
            self.recover()
            return  # this step's gradient belongs to the weights that were discarded
        self._set_rate()
        measured = torch.stack(self._measured)
        if self.steps % SNAPSHOT_EVERY == 0 and not self.health.diverged:
            measured = self.rule.before_snapshot(measured, self._are_weights_sound)
            self._take_snapshot(measured[0] < self._limit(SUSPICIOUS))
        measured = self.rule.complete(measured, self.steps, self.replicas)
        self._pending, self.health.measured_step = DelayedRead(measured), self.steps

    def _limit(self, factor: float) -> float:
        """Return `factor` times the usual norm."""
        if not self.health.usual_norm:
            return math.inf
        return factor * self.rule.usual_norm(self.health.usual_norm)

    def read_measurement(self) -> None:
        """Take the last measurement into account, if there is one that has not been."""
        if self._pending is None:
            return
        measured, health, self._pending = self._pending.read(), self.health, None
        norm, lasting_norm = measured[0], self.rule.read(measured)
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
            self.rule.observe_healthy_start(norm, len(self._norms) - len(self.frozen))
        rising = min(lasting_norm, self.rule.max_rise * health.usual_norm) if health.usual_norm else lasting_norm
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
        votes = self._all_ranks.to("ask whether training has diverged").all_gather([diverged, self.health.recoveries])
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
        of_worker = self._all_ranks.to("hear the learning rate").all_gather(plain)[-1]
        if self._all_ranks.is_first:
            self.load_state_dict(state | of_worker)
            if before < self.rule.report_step <= self.steps:
                self._state_rate()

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
        self.health.usual_norm = self.rule.after_recovery(self.health.usual_norm)
        self._set_rate()
        last = "; this is the last attempt, so check the data and the loss for NaN or infinite values"
        self.report(
            logging.WARNING,
            f"auto: training had diverged by step {self.steps}; it continues from the weights of step "
            f"{self.health.good_step}, with the lower learning rate {self.rate:.2g}"
            f"{last if self.health.recoveries == MAX_RECOVERIES else ''}",
        )

    def after_restart(self) -> None:
        """Take the model's current weights as the last good state, and choose the learning rate again."""
        super().after_restart()
        self.rule.start_again()
        self.health, self._pending = Health(), None
        self._copy_model()
        self._set_rate()

    def state_dict(self) -> dict[str, Any]:
        """Return all state, including the last good weights."""
        return {
            **super().state_dict(),
            **self.rule.state_dict(),
            "health": asdict(self.health),
            "pending": None if self._pending is None else torch.tensor(self._pending.read(), device="cpu"),
            "rates": [self.optimizer.scale, next(iter(self.optimizer.factors.values()), 1.0)],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        state = upgrade_hook_state(state)
        super().load_state_dict(state)
        # The optimizer has loaded its groups, which show only whether the rule is the plain one.
        if self._step_control is not None and self._step_control.optimizer.rule != PLAIN_RULE:
            self._step_control.optimizer.rule = int(state["rule"])
        number = self.rule.number
        for option in fields(Declarations):
            if number < option.metadata["first_rule"] and getattr(self.declared, option.name) != option.default:
                self.report(
                    logging.WARNING,
                    f"auto: this training began with rule {number}, which ignores the option {option.name}; to "
                    f"use it, load only the model's weights",
                )
        saved_scale = state.get("lr_scale", self.declared.lr_scale)
        if saved_scale != self.declared.lr_scale:
            self.report(
                logging.WARNING,
                f"auto: this training was saved with lr_scale={saved_scale:g}, and resumes with "
                f"lr_scale={self.declared.lr_scale:g}; to keep its rates, give auto(lr_scale={saved_scale:g})",
            )
        self.rule.load_state_dict(state)
        self.health = Health(**state["health"])
        self._pending = None if state["pending"] is None else DelayedRead(state["pending"])
        self._apply_rule()
        self.rule.resume(state)
