"""The ranks behind ``structlearn.optimizer``. Their script makes no call for the consensus, or for the end.

- The exchange begins with the first step, so the script may still move its model, or load a state.
- Evaluating and saving are local: they use this rank's weights, which change only in its steps.
- In its step number ``steps`` a rank waits for the others. All take the consensus, and suspend the exchange. Those
  that take another step start it again.
- When its script ends, a rank leaves, and waits until those of the others have ended.

Rejected: taking the consensus in ``model.eval()``. Many scripts evaluate on one rank, while the others wait for it.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from typing import Any, Final

import torch
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.exchange import Exchange, PauseSchedule
from structlearn.hpc.own_loop.distributed_training import DistributedTraining, find_difference
from structlearn.hpc.own_loop.rank_group import FINISH, LAST_STEP, RankGroup
from structlearn.hpc.own_loop.replica import Replica, broadcast_tensors
from structlearn.interfaces.process_group import is_distributed
from structlearn.methods.exchange import ExchangeMethod
from structlearn.torch_utils.example_inputs import Example
from structlearn.torch_utils.optimizer_traits import optimizer_traits
from structlearn.training.user_loop.late_parameters import held_parameters

EXIT_DEADLINE_S: Final = 7 * 86400.0
"""The wait of a rank whose script has ended. That of another may still test or export its model."""


class OneLineReplica(Replica):
    """A replica that counts the steps of its script. The group's count includes waiting, and follows other ranks."""

    own_steps = 0
    _placement: dict[str, tuple[torch.device, torch.dtype]]
    _trained: Sequence[torch.Tensor] = ()
    """The parameters that were not frozen in the last step, or at a later resume."""

    def build_exchange(self, comm: Communicator, schedule: PauseSchedule) -> Exchange:
        """Return the exchange for the model as the script has left it since its line. Collective."""
        difference = find_difference(self.config, self.core.methods, self.model, comm)
        if difference:
            raise ValueError(difference)
        tensors = (*self.model.named_parameters(), *self.model.named_buffers())
        self._placement = {name: (tensor.device, tensor.dtype) for name, tensor in tensors}
        return super().build_exchange(comm, schedule)

    def restore_model(self) -> None:
        """Undo any move or cast of the model since the exchange was built, and any freezing since the last step."""
        for parameter in self._trained:
            parameter.requires_grad_()
        self.restore_training_weights()
        for name, tensor in (*self.model.named_parameters(), *self.model.named_buffers()):
            if name in self._placement:
                tensor.data = tensor.data.to(*self._placement[name])

    def before_methods(self) -> None:
        """Start the exchange first, if it is suspended."""
        self.wake()
        super().before_methods()
        self._note_trained()

    def _note_trained(self) -> None:
        assert self.core.active_optimizer is not None
        held = held_parameters(self.core.active_optimizer)
        self._trained = [parameter for parameter in held if parameter.requires_grad]

    @property
    def has_trained_parameters(self) -> bool:
        """Whether the last step, or a later resume, found any parameter that was not frozen."""
        return bool(self._trained)

    @contextmanager
    def unfrozen(self) -> Iterator[None]:
        """Undo any freezing since the last step or resume within the block."""
        frozen = [parameter for parameter in self._trained if not parameter.requires_grad]
        for parameter in frozen:
            parameter.requires_grad_()
        yield
        for parameter in frozen:
            parameter.requires_grad_(False)

    def wake(self) -> None:
        """Start a suspended exchange, on the model's present device. Collective."""
        assert self.group is not None
        if self.group.is_suspended and not self.is_finished:
            self.restore_training_weights()
            self.settle_writes()
            self.group.steps, self._guard.device = self.own_steps, next(self.model.parameters()).device
            with self._guard.communicating():
                self.group.wake()

    def _prune_if_due(self, step: int) -> None:
        if not any(self.core.replicas.all_gather(self.core.awaits_example)):  # a slow rank may not have its pruner yet
            super()._prune_if_due(step)

    def exchanging(self) -> AbstractContextManager[None]:
        """Let the optimizer's average follow a compressed exchange, which sends only the training weights.

        Otherwise each rank's average keeps the noise of its own steps, which cancels only in the consensus.
        """
        method, optimizer = self.config.exchange, self.core.active_optimizer
        assert isinstance(method, ExchangeMethod)
        if method.mixes_only_training_weights and self.core.replicas.size > 1 and optimizer is not None:
            return optimizer_traits(optimizer).amending_step()
        return nullcontext()

    def at_pause(self, step: int, calls: set[str]) -> None:
        """Do what is due, unless no script will use the result."""
        if calls != {FINISH}:
            super().at_pause(step, calls)

    def exchange_state(self) -> dict[str, Any]:
        """Return the step at which the script resumes."""
        return {"exchange": {"step": self.own_steps}}

    @contextmanager
    def loading_optimizer(self, steps: int | None = None) -> Iterator[None]:
        """Also continue the count of the steps."""
        with super().loading_optimizer(steps):
            yield
        if steps is not None:
            self.own_steps = steps
            self._note_trained()


class OneLineTraining(DistributedTraining):
    """A distributed training that takes the consensus after ``setting.steps``, and ends with its script."""

    default_deadline_s = 1800.0  # the script has no option for it, and one rank may evaluate alone
    _loop: OneLineReplica

    def _create_loop(self) -> OneLineReplica:
        return OneLineReplica(self, self._loss.of_task, self._config, self._world, self._guard)

    def begin(
        self,
        optimizer: Optimizer,
        samples: Callable[[], Example] | None = None,
        *,
        cuts: bool = True,
        warn: Callable[[str], None] | None = None,
    ) -> Optimizer:
        """Prune by the schedule of the rank that expects the most steps. Collective."""
        if self.world_size == 1 and is_distributed():
            raise ValueError(
                f"{self._config.exchange.python_name} cannot find the other processes of this torch.distributed "
                f"group, because no launcher has started them; start the script with mpiexec, srun or torchrun"
            )
        self._last_step = self.setting.steps
        with self._guard.communicating():
            steps = max(self._world.all_gather(self._last_step or 0, "agree on the number of steps"))
        self.setting = replace(self.setting, steps=steps or None)
        return super().begin(optimizer, samples, cuts=cuts, warn=warn)

    def _start(self, group: RankGroup) -> None:
        group.is_suspended = True
        self._guard.finish = self._leave_at_exit
        self._world.call_before_shutdown(self._guard.end_script)

    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], named: dict[str, Any]) -> None:
        self._loop.wake()  # with a closure, this hook comes before the methods
        super()._before_step(optimizer, args, named)

    def _after_step(self, *_: Any) -> None:
        super()._after_step()
        self._loop.own_steps += 1
        if self._loop.own_steps == self._last_step:
            self._take_final_model()

    def _take_final_model(self) -> None:
        """Give the same model to all ranks whose scripts have not ended. Training can continue from it."""
        group = self._group
        if group is None or group.is_suspended or self.world_size == 1:
            return
        with self._loop.meeting(LAST_STEP), self._guard.communicating():
            # The mean step count is lower if a rank has left early, and the last cuts must not depend on that.
            steps = max(group.comm.all_gather(self._loop.own_steps, "count steps"))
            self._loop.at_pause(steps, {"consensus"})
            self.merge_replicas()
            self._share_evaluation(group)
            group.suspend()

    @torch.no_grad()
    def _share_evaluation(self, group: RankGroup) -> None:
        """Agree on all that an evaluation uses besides the weights."""
        broadcast_tensors(self.model.buffers(), group.comm, "hear the buffers of the first rank")
        if self._loop.evaluation is not None:
            self._loop.evaluation.pool_statistics(self.replicas.all_reduce)

    def finish(self) -> None:
        """Give all ranks the final model, and end the exchange for good. Collective."""
        if self._loop.is_finished:
            return
        if self._has_resumed_without_consensus:
            with self._loop.unfrozen():
                self._loop.wake()
                self._take_final_model()
        else:
            self._take_final_model()
        self._leave()

    @property
    def _has_resumed_without_consensus(self) -> bool:
        """Whether this rank has loaded a state from mid-training, and no step has started the exchange since."""
        assert self._group is not None
        is_mid_training = self._loop.own_steps not in {0, self._last_step} and self._loop.has_trained_parameters
        return self.world_size > 1 and self._group.is_suspended and is_mid_training

    def _leave_at_exit(self) -> None:
        assert self._group is not None
        self._group.extend_deadline(EXIT_DEADLINE_S)
        if self._last_step is not None and self._loop.own_steps < self._last_step:
            self._guard.leaving_notice = (
                f"has ended after {self._loop.own_steps} of its {self._last_step} steps, and the others continue "
                f"without it. To end all ranks, raise an error, or call sys.exit(1) in the loop"
            )
        if not self._group.is_suspended:
            # The script may have changed its model to save it, and other ranks still exchange with this one.
            self._loop.restore_model()
        self._leave()

    def _leave(self) -> None:
        group = self._group
        assert group is not None
        with nullcontext() if group.is_suspended else self._loop.training_weights(detaches=False):
            group.finish()
        with self._guard.communicating():
            if group.is_member and not group.is_suspended:
                group.suspend()
            self._loop.close_backend()
        self._loop.is_finished = True
        self._guard.disarm()
