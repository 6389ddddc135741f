"""The step hook of `auto`: it sets the learning rate, watches for divergence, and recovers from it.

Rejected: trial runs at several rates, which repeat steps, and need several ranks or control of the user's loop.
"""

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.arguments.auto_declarations import Declarations
from structlearn.interfaces.process_group import Collectives
from structlearn.interfaces.rate_control import NOTICE, RateControl
from structlearn.interfaces.replicas import Replicas, SingleReplica
from structlearn.migrations.auto_state import upgrade_hook_state
from structlearn.schedule_free.account import describe_details, list_decisions, summarize
from structlearn.schedule_free.auto_optimizer import AutoOptimizer
from structlearn.schedule_free.gradient_checks import is_measured, measurement_interval
from structlearn.schedule_free.last_good_state import LastGoodState
from structlearn.schedule_free.model_facts import ModelFacts
from structlearn.schedule_free.rank_factor import RankFactor, choose_rank_factor
from structlearn.schedule_free.rate_rule import choose_rates, choose_warmup, rate_after
from structlearn.schedule_free.step_control import OPPONENT_SHARE, StepControl
from structlearn.torch_utils.delayed_read import DelayedRead

SNAPSHOT_EVERY: Final = 64
"""Steps between two copies of the last good state."""
SUSPICIOUS: Final = 10.0
"""A gradient that is this many times larger than usual prevents a snapshot. The usual norm rises by no more."""
EXPLODED: Final = 1000.0
"""A gradient that is this many times larger than usual has exploded."""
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


class AutoRate(LastGoodState, RateControl):
    """Chooses the learning rates of an :class:`AutoOptimizer`, and returns to the last good state after a divergence.

    Each measurement is read at the next one, when the device has long finished it. Decisions depend only on the
    gradients, the weights and all-reduced numbers, so ranks with the same weights make the same ones.

    Args:
        model: The model, on its device.
        pretrained: Whether it is pretrained; None: detect it from the weights.
        ranks: The ranks that create the hook together; by default those of torch.distributed.
        declared: The user's options that replace guesses.

    Attributes:
        facts: What is known about the model.
        rank_factor: The factor on the rates for ranks that average their steps.
        replicas: The processes that hold the same model after each step.
        recovers_alone: Whether to call :meth:`recover` in the step. If not, the caller watches :attr:`has_diverged`.
        planned_steps: The length of the training, if it is known. Only the account uses it.
    """

    chooses_lr = True
    planned_steps: int | None = None
    optimizer: AutoOptimizer
    _control: StepControl

    def __init__(
        self,
        model: nn.Module,
        *,
        pretrained: bool | None = None,
        ranks: Collectives | None = None,
        declared: Declarations | None = None,
    ) -> None:
        super().__init__(model)
        self.pretrained, self.declared = pretrained, declared or Declarations()
        self.looks_for_opponents = self.declared.adversarial is None
        self._all_ranks = Replicas(model)
        self.replicas, self.recovers_alone = ranks or self._all_ranks, True
        self.facts, self.rank_factor = ModelFacts(model, self.declared), RankFactor()
        # DistributedDataParallel will broadcast rank 0's weights.
        self.facts.inspect_weights(self.replicas, pretrained=pretrained)
        self.health = Health()
        self._measured: list[Tensor] = []
        """The norm of the current step's gradient, if it is measured, and its comparison with the one before."""
        self._pending: DelayedRead | None = None

    def bind(self, optimizer: Optimizer) -> None:
        """Remember the optimizer, and give it the first learning rate."""
        if not isinstance(optimizer, AutoOptimizer):
            raise TypeError(f"auto steers only its own optimizer, got {type(optimizer).__name__}; call run.optimizer()")
        super().bind(optimizer)
        self._control = StepControl(self.model, optimizer)
        self.model_hooks, optimizer.explainer = self._control.row_counter, self.explain
        self._apply_rule()

    def _apply_rule(self) -> None:
        self._set_rate()
        self._control.assign_roles(self.facts)

    def watch_first_step(self) -> None:
        """Count the rows of the first step."""
        self._control.watch_first_step()

    def watch_trial(self, forward: Callable[[], Tensor]) -> bool:
        """Count the rows of a batch in a trial, unless they are known."""
        self.watch_first_step()
        counter = self._control.row_counter
        return not counter.is_active or counter.count_in_trial(forward)

    def connect(self, replicas: Replicas, report: Callable[[int, str], object]) -> None:
        """Receive the ranks. Unless they are synchronous, each decides from its own gradients."""
        self._all_ranks, self.report = replicas, report
        self.replicas = replicas.in_step.to("agree on the size of the first steps")
        self.recovers_alone = not replicas.has_other_weights
        if hasattr(self, "optimizer"):  # a training connects again once it has one
            self.optimizer.replicas = replicas.in_step

    def after_init(self) -> None:
        """Choose the first learning rate for the weights that were loaded, and take them as the last good state."""
        self.facts.inspect_weights(SingleReplica(), pretrained=self.pretrained)
        self._copy_model()
        self._apply_rule()

    def after_move(self) -> None:
        """Allocate the state again, beside the model's weights."""
        state = self.state_dict()
        self._device = next(self.model.parameters()).device
        self._copy_model()
        self.optimizer.forget_batches()
        self.load_state_dict(state)

    def after_parameters_added(self, added: Sequence[Tensor]) -> None:
        """Start again if most of the trained weights are new: they need a warm-up, and an average of their own."""
        trained = sum(parameter.numel() for group in self.optimizer.param_groups for parameter in group["params"])
        if 2 * sum(parameter.numel() for parameter in added) > trained and self.steps:
            self.read_measurement()
            recoveries = self.health.recoveries
            self.after_restart()
            self.health.recoveries = recoveries
        super().after_parameters_added(added)
        self.facts.add_parameters(added)
        self._apply_rule()

    # --- the learning rate -----------------------------------------------------------------------------

    @property
    def rate(self) -> float:
        """The current learning rate, without the warm-up."""
        return self._scaled(choose_rates(self.facts)[0], self.steps)

    def _scaled(self, initial: float, step: int) -> float:
        rate = rate_after(initial * self.rank_factor.value, step, self.optimizer.lead_share)
        return self.declared.lr_scale * rate / BACKOFF**self.health.recoveries

    def _set_rate(self) -> None:
        """Set the rates, their warm-up, and the beta against an opponent."""
        optimizer, warmup = self.optimizer, choose_warmup(self.facts)
        if self.facts.has_opponent:
            optimizer.lead_share = OPPONENT_SHARE
        for group in optimizer.param_groups:
            group["warmup_steps"] = warmup
        initial, optimizer.factors = choose_rates(self.facts)
        optimizer.scale, optimizer.rank_factor = self._scaled(initial, self.steps), self.rank_factor.value

    def _follow_ranks(self) -> None:
        """Adapt the rates to the present ranks. Only a step does, so the account outlasts the end of an exchange."""
        if self.declared.averaged_ranks is None and self.facts.has_opponent:  # it needs short steps
            factor = RankFactor()
        else:
            factor = choose_rank_factor(self._all_ranks, self.declared.averaged_ranks)
        if factor != self.rank_factor:
            self.rank_factor = factor
            self._set_rate()
            if self.steps and self._all_ranks.is_first:
                self.report(NOTICE, f"auto: the learning rate is {self.rate:.2g} from now on. {factor.describe()}")

    def describe_rate(self) -> str:
        """Return a few lines that state the learning rates in use, and what was assumed."""
        lines = [summarize(list_decisions(self.facts, self.optimizer))]
        if self.rank_factor.ranks > 1:
            lines.append(self.rank_factor.describe())
        lines.append(self._control.describe_assumed_rows())
        warmup = self.optimizer.param_groups[0]["warmup_steps"]
        if self.planned_steps and self.planned_steps < warmup:
            lines.append(f"The warm-up takes {warmup:,} steps, but this training has only {self.planned_steps:,}.")
        return "\n  ".join(filter(None, lines))

    def explain(self) -> str:
        """Return the full account of what has been decided so far."""
        opponent = "trains against an opponent" if self.facts.has_opponent else "has no opponent"
        source = "as far as auto has seen" if self.declared.adversarial is None else "as declared"
        lines = [
            self.describe_rate(),
            "",
            f"These are the rates after step {self.steps}, with lr_scale={self.declared.lr_scale:g}.",
            f"Recoveries from a divergence: {self.recoveries}. Each divides the rates by {BACKOFF:g}.",
            f"The model {opponent}, {source}; auto(adversarial=True or False) sets this.",
        ]
        return "\n".join(lines + describe_details(self.facts, self.optimizer))

    def report_rate(self) -> None:
        """State the learning rate, unless a step has done so."""
        if not self.steps:
            self._state_rate()

    def _state_rate(self) -> None:
        if self._all_ranks.is_first:
            self.report(NOTICE, self.describe_rate())

    def meet_opponent(self) -> None:
        """Lower beta and the learning rate for good, unless the user has declared whether there is an opponent."""
        if self.declared.adversarial is None and not self.facts.has_opponent:
            self.facts.has_opponent = True
            self._set_rate()
            self.report(
                logging.WARNING,
                f"auto: this model and another seem to train against each other, as in a GAN; it continues with little "
                f"momentum and the learning rate {self.rate:.2g}. If they cooperate, give auto(adversarial=False)",
            )

    # --- measuring -------------------------------------------------------------------------------------

    def before_step(self) -> None:
        """Measure the gradient, if that is due. This hook runs after penalties and masks, and before clipping."""
        self._follow_ranks()
        if not self.steps:  # a wrapper may have broadcast the weights; the buffers have seen a batch, which may be bad
            for name, each in self.model.named_parameters():
                if name in self.values:
                    self.values[name].copy_(each.detach(), non_blocking=True)
        if not (self.steps and self.optimizer.rows):  # a loaded state may lack the rows
            self._control.count_rows(self.replicas, self.rank_factor.ranks)
            self.facts.inspect_first_step(self.optimizer.rows / self.rank_factor.ranks, self._control.row_counter)
            self._apply_rule()
        self._measured = self._control.measure(self.steps + 1)

    def after_step(self, optimizer: Optimizer) -> None:
        """Every few steps, act on the previous measurement and start a new one."""
        super().after_step(optimizer)
        if is_measured(self.steps):
            self._after_measured_step()
        if self.steps == 1:
            self._state_rate()

    @torch.no_grad()
    def _after_measured_step(self) -> None:
        self.read_measurement()
        self._control.adjust_beta(self.steps)
        if self.has_diverged and self.recovers_alone:
            self.recover()
            return  # this step's gradient belongs to the weights that were discarded
        self._set_rate()
        measured = torch.stack(self._measured)
        if self.steps % SNAPSHOT_EVERY == 0 and not self.health.diverged:
            # Exploded weights have no gradient on a batch that they classify correctly.
            unsound = self._are_weights_sound().logical_not().float().reshape(1)
            if (ranks := self.optimizer.replicas).divides_work:  # one that recovered alone would leave others waiting
                ranks.all_reduce_(unsound)
            measured = measured.where(unsound == 0, math.inf)
            self._take_snapshot(measured[0] < self._limit(SUSPICIOUS))
        self._pending, self.health.measured_step = DelayedRead(measured), self.steps

    def _limit(self, factor: float) -> float:
        """Return `factor` times the usual norm."""
        if not self.health.usual_norm:
            return math.inf
        return factor * self.health.usual_norm

    def read_measurement(self) -> None:
        """Take the last measurement into account, if there is one that has not been."""
        if self._pending is None:
            return
        measured, health, self._pending = self._pending.read(), self.health, None
        norm, lasting_norm, cosine = measured  # the smaller of two norms lasts: a spike is clipped, and no divergence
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
        rising = min(lasting_norm, SUSPICIOUS * health.usual_norm) if health.usual_norm else lasting_norm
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
        plain = {key: value for key, value in state.items() if key not in {"values", "pending", "control"}}
        of_worker = self._all_ranks.to("hear the learning rate").all_gather(plain)[-1]
        if self._all_ranks.is_first:
            self.load_state_dict(state | of_worker)
            if self.steps and not before:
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
        self.health.usual_norm = 0.0  # the script may have changed the scale of its loss for good
        self._control.forget_gradients()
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
        self._control.forget_gradients()
        self.health, self._pending = Health(), None
        self._copy_model()
        self._set_rate()

    # --- state -----------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return all state, including the last good weights."""
        return {
            **super().state_dict(),
            "facts": self.facts.state_dict(),
            "control": self._control.state_dict(),
            "rank_factor": asdict(self.rank_factor),
            "lr_scale": self.declared.lr_scale,
            "health": asdict(self.health),
            "pending": None if self._pending is None else torch.tensor(self._pending.read(), device="cpu"),
            "scale": self.optimizer.scale,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        state, earlier_rates = upgrade_hook_state(state, self.facts.state_dict()["parameters"], self.declared.lr_scale)
        super().load_state_dict(state)
        saved_scale = state["lr_scale"]
        if saved_scale != self.declared.lr_scale:
            self.report(
                logging.WARNING,
                f"auto: this training was saved with lr_scale={saved_scale:g}, and resumes with "
                f"lr_scale={self.declared.lr_scale:g}; to keep its rates, give auto(lr_scale={saved_scale:g})",
            )
        self.facts.load_state_dict(state["facts"])
        self.rank_factor = RankFactor(**state["rank_factor"])
        self.health = Health(**state["health"])
        self._pending = None if state["pending"] is None else DelayedRead(state["pending"])
        self._apply_rule()
        self._control.load_state_dict(state["control"])
        is_as_saved = (self.facts.state_dict(), self.declared.lr_scale) == (state["facts"], saved_scale)
        if is_as_saved and state["scale"] is not None:
            self.optimizer.scale = state["scale"]
        else:
            last_measured = self.steps - self.steps % measurement_interval(self.steps)
            self.optimizer.scale = self._scaled(choose_rates(self.facts)[0], last_measured)
        if earlier_rates:
            self._keep_rates(earlier_rates, self.declared.lr_scale / saved_scale, state["facts"]["parameters"])

    def _keep_rates(self, rates: Mapping[str, float], factor: float, saved: Mapping[str, Mapping[str, Any]]) -> None:
        """Continue at a multiple of these rates, except in layers that the user has since declared trained or new."""
        for name, parameter, facts in self.facts.named_parameters():
            if name in rates and facts.is_trained == saved[name]["is_trained"]:
                present = self.optimizer.scale * self.optimizer.factors.get(parameter, 1.0)
                facts.rate_factor = factor * rates[name] / present
        self.optimizer.factors = choose_rates(self.facts)[1]
