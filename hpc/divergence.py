"""The part of ``optimizer.name: auto`` that belongs to a run: its messages, and recovery on ranks that differ.

Synchronous ranks see the same gradients, so each recovers by itself, in the same step. Ranks with weights of their own
cannot: a diverged model spreads to the others and to the center variable. A rank that notices asks for a pause, in
which all return to the mean of their last good states.
"""

import math
from collections.abc import Callable

import torch
from torch import Tensor

from structlearn.hpc.comm.processes_adapter import RankProcesses
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.exchange import Pause
from structlearn.hpc.state.components import Components
from structlearn.hpc.state.run_state import RunState
from structlearn.schedule_free import AutoRate
from structlearn.schedule_free.auto_rate import MAX_RECOVERIES
from structlearn.schedule_free.rate_probe import PROBE_STEPS


class DivergenceRecovery:
    """Connects the hook of ``auto`` with a run's losses, ranks and display. With other optimizers it does nothing.

    Args:
        components: the run's components.
        state: its state.
        show: shows a message to the user.
    """

    def __init__(self, components: Components, state: RunState, show: Callable[[str], None]) -> None:
        self._components, self._state, self._show = components, state, show
        self._auto = next((each for each in components.training.acting if isinstance(each, AutoRate)), None)
        self._recoveries = 0
        if self._auto is not None:
            exchange = components.exchange
            comm = components.comm if exchange.replicated else SingleProcess()
            self._auto.replicas = RankProcesses(comm, "agree on the initial loss")
            self._auto.recovers_alone = not exchange.has_other_weights
            self._auto.report = lambda _level, text: show(text)

    def before_step(self, loss: Tensor) -> None:
        """Pass on the loss of the coming optimizer step."""
        if self._auto is not None:
            self._auto.observe_loss(loss)
            self._recoveries = self._auto.health.recoveries

    def after_step(self) -> None:
        """Clean up if the step has led to a recovery, and notice a divergence in float16."""
        if (auto := self._auto) is None:
            return
        if self._state.scaler.exhausted:  # the scaler has skipped these steps, so the hook has seen none of them
            auto.health.diverged = True
            if auto.has_diverged and auto.recovers_alone:
                auto.recover()
        if auto.health.recoveries > self._recoveries:
            self._forget_undone_steps(auto)

    @property
    def wants_pause(self) -> bool:
        """Whether this rank has diverged, and waits for all ranks to recover."""
        return self._auto is not None and self._auto.has_diverged and not self._auto.recovers_alone

    def at_pause(self, pause: Pause) -> Pause:
        """Recover if any rank has diverged. Return the pause; a stop that was only for this becomes SAVE. Collective.

        Only the end of an epoch looks at the weights and losses themselves. A pause for a checkpoint or a signal does
        not, so that the run takes the same steps without it.
        """
        auto, components, ends_epoch = self._auto, self._components, pause is Pause.EPOCH
        if auto is None or (auto.recovers_alone and not ends_epoch):
            return pause
        if ends_epoch:
            auto.read_measurement()
        self._inform_server(auto)
        is_sound = not ends_epoch or (self._state.losses.all_finite() and auto.has_sound_weights())
        diverged = auto.health.diverged or not is_sound
        vote = [diverged, components.wants_to_stop, auto.health.recoveries]
        votes = components.comm.all_gather(vote, "ask whether training has diverged")
        diverged, stops, auto.health.recoveries = map(max, zip(*votes, strict=True))
        if diverged and auto.health.recoveries < MAX_RECOVERIES:
            auto.recover()
            self._forget_undone_steps(auto)
            if not auto.recovers_alone:
                components.exchange.restart_from_workers()
        if ends_epoch and auto.health.recoveries:
            self._check_any_loss_was_finite()
        return Pause.SAVE if pause is Pause.STOP and not stops else pause

    def _inform_server(self, auto: AutoRate) -> None:
        """Give a dedicated server, which writes the record and the messages, a worker's rate and steps. Collective."""
        exchange = self._components.exchange
        if exchange.num_workers == exchange.comm.size:
            return
        state, before = auto.state_dict(), auto.steps
        plain = {key: value for key, value in state.items() if key not in {"values", "losses", "pending"}}
        of_worker = exchange.comm.all_gather(plain, "hear the learning rate")[-1]
        if not exchange.is_worker:
            auto.load_state_dict(state | of_worker)
            if before < PROBE_STEPS <= auto.steps:
                self._show(auto.describe_rate())

    def _forget_undone_steps(self, auto: AutoRate) -> None:
        """Record the steps that were undone with the loss from before them, and drop the state that they left."""
        state = self._state
        earlier = state.record["epochs"].columns["train_loss"]
        state.losses.undo(auto.steps - auto.health.good_step, earlier[-1] if len(earlier) else None)
        state.recurrent_state.reset()
        state.scaler.reset()
        if self._components.exchange.replicated:  # others restart together, at a pause
            self._components.exchange.reset_to_model()

    def _check_any_loss_was_finite(self) -> None:
        """Let the run end as diverged if its whole first epoch had no finite loss: no rate causes that. Collective."""
        components, losses = self._components, self._state.losses
        if all(components.comm.all_gather(losses.is_empty(), "ask whether any loss was finite")):
            losses.add(torch.tensor(math.nan))

    def at_end(self) -> None:
        """State the learning rate if the run was too short for a step to do so."""
        if self._auto is not None and self._auto.steps < PROBE_STEPS and self._state.progress.ended_by != "diverged":
            self._show(self._auto.describe_rate())
