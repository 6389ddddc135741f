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
from structlearn.hpc.components import Components
from structlearn.hpc.exchange import Pause, weights_and_buffers
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.run_state import RunState
from structlearn.schedule_free import AutoRate
from structlearn.schedule_free.auto_rate import MAX_RECOVERIES
from structlearn.schedule_free.rate_probe import PROBE_STEPS
from structlearn.structure import Cut, Plan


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
            self._auto.recovers_alone = exchange.replicated or components.comm.size == 1
            self._auto.report = lambda _level, text: show(text)

    def before_step(self, loss: Tensor) -> None:
        """Pass on the loss of the coming optimizer step."""
        if self._auto is not None:
            self._auto.observe_loss(loss)
            self._recoveries = self._auto.health.recoveries

    def after_step(self) -> None:
        """Correct the recorded losses if the step has led to a recovery."""
        if self._auto is not None and self._auto.health.recoveries > self._recoveries:
            self._forget_undone_losses(self._auto)

    @property
    def wants_pause(self) -> bool:
        """Whether this rank has diverged, and waits for all ranks to recover."""
        return self._auto is not None and self._auto.has_diverged

    def at_pause(self, pause: Pause) -> bool:
        """Recover if any rank has diverged. Return whether training continues although the ranks stopped. Collective.

        Only the end of an epoch looks at the weights and losses themselves. A pause for a checkpoint or a signal does
        not, so that the run takes the same steps without it.
        """
        auto, components = self._auto, self._components
        if auto is None or (auto.recovers_alone and pause is not Pause.EPOCH):
            return False
        if pause is Pause.EPOCH:
            auto.read_measurement()
        diverged = auto.health.diverged or (pause is Pause.EPOCH and not self._is_finite())
        votes = components.comm.all_gather([diverged, components.wants_to_stop], "ask whether training has diverged")
        if any(each[0] for each in votes) and auto.health.recoveries < MAX_RECOVERIES:
            self._recover_together(auto)
        return pause is Pause.STOP and not any(each[1] for each in votes)

    def _is_finite(self) -> bool:
        trained = (each for each in self._components.model.parameters() if each.requires_grad)
        sums = [each.detach().sum(dtype=torch.promote_types(each.dtype, torch.float32)).abs() for each in trained]
        return self._state.losses.all_finite() and bool(torch.stack(sums).isfinite().all())

    def _recover_together(self, auto: AutoRate) -> None:
        exchange = self._components.exchange
        auto.recover()
        self._forget_undone_losses(auto)
        if not auto.recovers_alone:
            exchange.merge_weight_averages(weights_and_buffers(self._components.model))
            exchange.restructure(CutTransform(Cut(Plan(), 0, [], {}, {}), {}))  # a cut of nothing renews its buffers
            exchange.reset_to_model()

    def _forget_undone_losses(self, auto: AutoRate) -> None:
        """Record the steps that were undone with the loss from before them, and drop what they left in the model."""
        earlier = self._state.record["epochs"].columns["train_loss"]
        fallback = earlier[-1] if len(earlier) and math.isfinite(earlier[-1]) else auto.probe.loss
        self._state.losses.undo(auto.steps - auto.health.good_step, fallback)
        self._state.recurrent_state.reset()

    def at_end(self) -> None:
        """State the learning rate if no step has: the run was short, or rank 0 does not train."""
        auto, exchange = self._auto, self._components.exchange
        if auto is None:
            return
        steps, text = exchange.comm.all_gather([auto.steps, auto.describe_rate()], "hear the learning rate")[-1]
        if steps and auto.steps < PROBE_STEPS:
            self._show(text)
