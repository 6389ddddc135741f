"""`DistributedTraining`: what ``structlearn.prepare`` returns if a method exchanges weights between ranks.

It checks `local_sgd` and `gossip` before the first step.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, replace
from typing import Any, ClassVar

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.budget import StepPruner
from structlearn.budget.cut_schedule import CutSchedule
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.config.checks.distributed_checks import gossip_matrix_problems
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.exchange.sync_batch_norm import batch_norm_warnings
from structlearn.hpc.own_loop.exit_guard import ExitGuard
from structlearn.hpc.own_loop.optimizer_agreement import find_optimizer_difference
from structlearn.hpc.own_loop.rank_group import RankGroup
from structlearn.hpc.own_loop.replica import (
    Replica,
    allocate_sent_state,
    broadcast_model,
    broadcast_state,
    broadcast_tensors,
)
from structlearn.methods.exchange import ExchangeMethod
from structlearn.methods.facts import Context
from structlearn.methods.method import Method, Setting
from structlearn.migrations.loop_state import upgrade_exchange_state
from structlearn.sparse.weight_scores import Batches
from structlearn.torch_utils.averaging_rules import averaged_tensors, is_averaged
from structlearn.torch_utils.example_inputs import Example
from structlearn.training import Training
from structlearn.training.compatibility import check_optimizer, refuse_problems
from structlearn.training.task_losses import Criterion
from structlearn.training.training import Epoch
from structlearn.training.wrappers import WrappedModel


class DistributedTraining(Training):
    """A training on ranks that `local_sgd`, `gossip`, `async_mean` or a `CustomExchange` connects.

    It joins the ranks of ``mpiexec``, ``srun`` or ``torchrun``; without a launcher it trains alone. :meth:`optimizer`
    gives all ranks the weights of rank 0, and the optimizer's hooks do the rest.

    All ranks call :meth:`optimizer`, :meth:`consensus`, :meth:`end_epoch`, :meth:`state_dict`, :meth:`load_state_dict`,
    :meth:`set_steps`, :meth:`next_level` and :meth:`drop_heads`, in the same order, but after any number of steps. A
    rank that has called :meth:`finish` is no longer waited for.

    - A rank that reaches such a call early keeps exchanging without training, as under DDP's `Join`.
    - The first step waits for all ranks, and warns if their batches are identical.
    - Put your own collectives inside :meth:`consensus`. Between steps they can block a rank that the exchange needs.
    - `export_model` returns the consensus inside :meth:`consensus` and after :meth:`finish`, else this rank's model.
      With `auto` and `compress`, that is noisier than the consensus, as are its `eval()` and `state_dict()`.
    - With `auto`, each rank chooses its own rate. If one diverges, all return to the mean of their last good states.
    - With `budget` or a `target`, the ranks prune together, by their mean step count and the largest `steps` given.
      Other pruning methods cut in :meth:`end_epoch`, which must then be outside :meth:`consensus`.
    - Masks on single weights are chosen for the weights that rank 0 has at :meth:`optimizer`.
    - When a rank unfreezes parameters, all ranks merge their weights and train these too.
    - Weights and buffers that one rank loads go to all ranks, under every exchange. After the first step, that needs a
      load that changes a trained weight, and weights that it leaves alone, or puts back before its next step, are
      merged as usual. If all ranks also load the optimizer's state dict, each keeps its own.
    - If a rank reloads the model just before a collective call, the others take its weights at their own next call,
      so that they do not train them further. While a cut is planned for a later step, they take them at once.
    - An optimizer's state that only some ranks have loaded before their first step is refused.
    - The state dicts of the model and the optimizer resume the training, but only :meth:`state_dict` has the messages
      and residuals that an exact continuation needs. All ranks load that of the optimizer.
    - An uncaught exception on one rank ends all of them. So does a rank that hangs, after ``deadline_s``. A rank whose
      script ends without :meth:`finish` says so and leaves. When a rank leaves, ``peers="matrix"`` becomes uniform.
    - A rank that exits with a status other than 0 or 75 ends the ranks that still train. Under gossip, slower ranks
      first get up to 30 seconds to reach its step.
    - DistributedDataParallel and transformers' Trainer are refused.

    With :func:`~structlearn.optimizer` there are no such calls:

    - Step number `steps` waits for all ranks whose scripts have not ended, and gives them the consensus. Training may
      continue. Steps that a GradScaler skips do not count.
    - A rank that trains waits at most 30 minutes for another. One whose script has ended leaves, and says so if
      that is before `steps`. It waits for the others to end: under torchrun for an hour after their last step.
    - Several optimizers with an exchange need the same numbers of steps on all ranks. With `gossip`, they can block
      each other when they prune or recover.

    The arguments are those of :class:`~structlearn.Training`, and ``deadline_s`` of :func:`~structlearn.prepare`.
    """

    exchanges_weights = True
    default_deadline_s: ClassVar[float] = Compute().deadline_s
    _loop: Replica

    def __init__(
        self,
        model: nn.Module,
        methods: Sequence[Method],
        setting: Setting,
        *,
        criterion: Criterion | None = None,
        seed: int | None = None,
        deadline_s: float | None = None,
    ) -> None:
        (method,) = (method for method in methods if isinstance(method, ExchangeMethod))
        compute = Compute(deadline_s=self.default_deadline_s if deadline_s is None else deadline_s)
        self._config = Config(exchange=method, compute=compute)
        # The script may import mpi4py later, or start a second exchange, while the progress thread of this one polls.
        self._world = connect_ranks(compute.deadline_s, needs_mpi=method.is_asynchronous, concurrent_calls=True)
        self._guard = ExitGuard(self._world, has_run=setting.has_run)
        self._guard.arm()
        check_exchange_options(self._config, methods, self._world.size)
        check_transport(self._config, self._world)
        self._has_stepped = False
        super().__init__(model, methods, setting, criterion=criterion, seed=seed)

    def _create_loop(self) -> Replica:
        return Replica(self, self._loss.of_task, self._config, self._world, self._guard)

    @property
    def _group(self) -> RankGroup | None:
        return self._loop.group

    @property
    def rank(self) -> int:
        """The number of this process among those that the launcher has started."""
        return self._world.rank

    @property
    def world_size(self) -> int:
        """The number of processes that the launcher has started; 1 without one."""
        return self._world.size

    @property
    def local_rank(self) -> int:
        """The number of this process on its machine, by which it can choose a GPU."""
        return self._world.local_rank

    @property
    def exchange_statistics(self) -> dict[str, Any]:
        """This rank's counters, as in a record's /exchange, and ``consensus_errors``: (step, estimate) so far."""
        group = self._group
        if group is None:
            return {}
        recent = [] if self._loop.is_finished else group.exchange.consensus_errors
        return {**group.counters.as_row(), "consensus_errors": [*group.consensus_errors, *recent]}

    # --- the start, and steps --------------------------------------------------------------------------

    def begin(
        self,
        optimizer: Optimizer,
        samples: Callable[[], Example] | None = None,
        *,
        cuts: bool = True,
        warn: Callable[[str], None] | None = None,
    ) -> Optimizer:
        """Give all ranks the weights of rank 0, and register the methods' hooks on an optimizer. Collective."""
        if self._optimizer is not None:
            return super().begin(optimizer)  # which refuses
        check_optimizer(optimizer, self.model, self.methods)
        self._refuse_data_parallel()
        self._guard.device = next(self.model.parameters()).device
        self._take_first_model()
        with self._guard.communicating():
            difference = find_optimizer_difference(optimizer, self._world)
        if difference:
            raise ValueError(difference)
        allocate_sent_state(self._config, self.model, optimizer, self.world_size)
        super().begin(optimizer, samples, cuts=cuts, warn=warn)
        with self._guard.communicating():
            own_seed = torch.initial_seed() % 2**31 if self._seed is None else self._seed
            seed = self.replicas.to("hear the seed of rank 0").broadcast_value(own_seed)
            self._loop.config = replace(self._loop.config, seed=seed)
            self._loop.group = group = RankGroup(self._world, self._loop, self._config.compute.deadline_s, self._guard)
            self._start(group)
        if not cuts:  # the loop is not watched then
            self._optimizer_hooks.before_methods = group.exchange_gradients
        optimizer.register_step_pre_hook(self._before_step)
        optimizer.register_step_post_hook(self._after_step)
        return optimizer

    def _start(self, group: RankGroup) -> None:
        self._agree_on_schedule()
        group.open()
        group.resume()
        self._guard.finish = self.finish

    def _take_first_model(self) -> None:
        with self._guard.communicating():
            difference = find_difference(self._config, self.methods, self.model, self._world)
        if difference:  # on all ranks, so they are still in step
            raise ValueError(difference)
        with self._guard.communicating():
            broadcast_model(self.model, self._world)
            if self.distillation is not None:  # each rank has judged by its own weights
                own = [self.distillation.enabled, self.distillation.has_trained_outputs]
                agreed = self.replicas.to("hear whether the model is pretrained").broadcast_value(own)
                self.distillation.enabled, self.distillation.has_trained_outputs = agreed

    def _agree_on_schedule(self) -> None:
        """Cut by the schedule of the rank that expects the most steps: the training lasts as long as that one."""
        if isinstance(self.pruner, StepPruner) and self._group is not None:
            schedules = self._group.comm.all_gather(asdict(self.pruner.schedule), "agree on the steps of the cuts")
            self.pruner.schedule = CutSchedule(**max(schedules, key=lambda schedule: schedule["stage_steps"]))

    def set_steps(self, steps: int) -> None:
        """Give this rank's number of optimizer steps, before the first one. Collective."""
        with self._loop.meeting("set_steps"):
            super().set_steps(steps)
            self._agree_on_schedule()

    def _before_step(self, _optimizer: Optimizer, args: tuple[Any, ...], named: dict[str, Any]) -> None:
        assert self._group is not None
        self._loop.check_is_training("optimizer.step()")
        if not self._has_stepped:
            self._refuse_data_parallel()
            for text in batch_norm_warnings(self._config, self.model, self.world_size, in_run=False):
                self.warn(text)
            self._has_stepped = True
        self._group.before_step(has_closure=any(map(callable, (*args[1:], named.get("closure")))))

    def _after_step(self, *_: Any) -> None:
        assert self._group is not None
        self._loop.settle_writes()  # an empty step has not done that
        self._group.after_step()

    def wrap(self, wrapper: Callable[..., nn.Module], /, *arguments: Any, **options: Any) -> WrappedModel:
        """Return the model in a wrapper such as torch.compile; DistributedDataParallel is refused."""
        self._refuse_data_parallel(is_asked_for=wrapper is nn.parallel.DistributedDataParallel)
        wrapped = super().wrap(wrapper, *arguments, **options)
        self._refuse_data_parallel()
        return wrapped

    def _refuse_data_parallel(self, *, is_asked_for: bool = False) -> None:
        if is_asked_for or self.wrappers.is_data_parallel():
            raise ValueError(
                f"DistributedDataParallel averages the gradients in every step, which leaves nothing for "
                f"{self._config.exchange.python_name} to do; train the model without that wrapper, or leave the "
                f"method out"
            )

    def next_level(self, batches: Batches = ()) -> bool:
        """Prune a lottery ticket further by the consensus weights, and restart its training. Collective."""
        self._loop.check_is_training("run.next_level()")
        if self._group is None:
            self._take_first_model()
        with self._loop.meeting("next_level"), self._guard.communicating():
            return super().next_level(batches)

    def _keep_head(self, head: int | None) -> None:
        """Give all ranks the consensus model first. Collective."""
        self._loop.check_is_training("run.drop_heads()")
        assert self._group is not None
        with self._loop.meeting("drop_heads"), self._guard.communicating():
            self.merge_replicas()
            self._group.close()
            super()._keep_head(head)
            self._group.open()

    # --- the consensus ---------------------------------------------------------------------------------

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Let :attr:`model` hold the model that represents all ranks within the block. Collective.

        It is the mean of their weights, or of their averages under `auto`, `ema` or `swa`. Evaluate or export it there.
        Afterwards each rank continues with its own weights.
        """
        with self._loop.meeting("consensus"), ExitStack() as stack:
            if self._group is not None:
                with self._guard.communicating():
                    stack.enter_context(self.evaluation_weights())
            yield

    def _end_epoch(self, score: float, valid_loss: float | None) -> Epoch:
        if self.unit_removal is not None and self.unit_removal.size_target is None:  # it cuts now
            self._loop.check_is_training("run.end_epoch()")
        with self._loop.meeting("end_epoch"), self._guard.communicating():
            return super()._end_epoch(score, valid_loss)

    def finish(self) -> None:
        """Wait until all ranks have finished, and leave the consensus model in :attr:`model` on each of them.

        Ranks that still train continue among themselves, from the consensus at that time. No step can follow.
        """
        group = self._group
        if group is None or self._loop.is_finished:
            return
        self._loop.check_is_training("run.finish()")
        if self._loop.evaluation is not None:
            self._loop.evaluation.remove()  # the model will hold the average itself
        self._loop.share_loaded_weights(before_meeting=True)
        group.finish()
        with self._guard.communicating():
            if group.is_member:
                self._keep_consensus(group)
                self._loop.close_backend()
            self._share_result(group)
        self._loop.disconnect(self._world)
        self._loop.is_finished = self.holds_result = True
        self._guard.disarm()

    @torch.no_grad()
    def _keep_consensus(self, group: RankGroup) -> None:
        tensors = [*averaged_tensors(self.model).values(), *group.exchange.buffers.tensors()]
        with self.evaluation_weights():
            merged = [tensor.clone() for tensor in tensors]
        group.close()
        for tensor, value in zip(tensors, merged, strict=True):
            tensor.copy_(value)
        counts = [buffer for buffer in self.model.buffers() if not is_averaged(buffer)]
        broadcast_tensors(counts, group.comm, "hear the buffers of the first rank")
        if self.average is not None:
            self.average.reset_to_model()

    def _share_result(self, group: RankGroup) -> None:
        """Give all ranks the state of one that trained last, if they may have missed cuts or would make another."""
        is_complete = len(group.members) == self.world_size and self._loop.next_pause() is None
        own_end = [group.members, is_complete, group.steps] if group.is_member else None
        last = self._world.all_gather(own_end, "finish")
        members, is_complete, group.steps = next(filter(None, last))
        if is_complete:
            return
        own = super().state_dict() | {"optimizer": None}
        state = broadcast_state(own, self._world, "hear the final model", root=members[0])
        if self.rank != members[0]:
            super().load_state_dict(state, partial=True)
        if self.average is not None:
            self.average.reset_to_model()

    # --- state -----------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, with no message in flight. Collective: each rank saves its own."""
        group = self._group
        if group is None:
            return super().state_dict()
        if self._loop.is_finished:
            return super().state_dict() | {"exchange": {"step": group.steps}}
        self._loop.check_is_training("run.state_dict()")
        with self._loop.meeting("state_dict"):
            exchange = {
                "step": group.exchange.global_step(group.steps),
                "rank": [group.comm.rank, group.comm.size],
                "options": repr(self._config.exchange),
                "seed": self._loop.config.seed,
                "group": group.state_dict(),
            }
            return super().state_dict() | {"exchange": exchange}

    def load_state_dict(self, state: dict[str, Any], *, partial: bool = False) -> None:
        """Resume from the state that this rank has saved. Collective.

        With other ranks or options, or if ranks load the same state, all continue from the weights that rank 0 loads.
        """
        self._loop.check_is_training("run.load_state_dict()")
        group = self._group
        if group is None:
            super().load_state_dict(state, partial=partial)
            return
        self._state.check_fits(state, partial=partial)
        saved = upgrade_exchange_state(state.get("exchange", {"step": 0}))
        with self._loop.meeting("load_state_dict"), self._guard.communicating():
            group.close()
            super().load_state_dict(state, partial=partial)
            if difference := find_difference(self._config, self.methods, self.model, group.comm):
                raise ValueError(difference)
            expected = {"rank": [group.comm.rank, group.comm.size], "options": repr(self._config.exchange)}
            is_own = all(saved.get(key) == value for key, value in expected.items())
            steps, are_own = zip(*group.comm.all_gather([saved["step"], is_own], "compare the states"), strict=True)
            if all(are_own) and len(set(steps)) == 1:
                self._loop.config = replace(self._loop.config, seed=saved["seed"])
                group.open(saved["group"])
                return
            if group.comm.size > 1 and group.comm.rank == 0 and "group" in saved:
                logging.getLogger("structlearn").warning(
                    "these are not the states that each of these ranks has saved at one time, with these options, so "
                    "all continue from the weights that rank 0 has loaded"
                )
            broadcast_model(self.model, group.comm)
            group.steps = steps[0]
            group.open()


def check_exchange_options(config: Config, methods: Sequence[Method], world_size: int) -> None:
    """Raise ValueError if the exchange does not fit the ranks."""
    context = Context(ranks=world_size)
    name = context.label(config.exchange)
    refuse_problems(methods, context)
    for problem in gossip_matrix_problems(config, world_size, f"{name}: matrix"):
        raise ValueError(problem)


def check_transport(config: Config, comm: Communicator) -> None:
    """Raise ValueError if the launcher's processes cannot send messages to single ranks."""
    if config.exchange.is_asynchronous and comm.size > 1 and not comm.has_channels:
        raise ValueError(
            f"{config.exchange.python_name} needs MPI, but these processes are connected by torch.distributed alone; "
            f"start them with mpiexec, or srun with the --mpi plugin of mpi4py's library, or use methods.local_sgd(...)"
        )


def find_difference(config: Config, methods: Sequence[Method], model: nn.Module, comm: Communicator) -> str:
    """Return how the ranks' methods or tensors differ, as an error message; empty if they do not. Collective."""
    tensors = (*model.named_parameters(), *model.named_buffers())
    mine: list[Any] = [
        repr(config.exchange),
        f"the methods {', '.join(each.name for each in methods)}",
        *(f"{name} of shape {tuple(each.shape)} in {each.dtype}" for name, each in tensors),
        "no further tensor",
    ]
    first = comm.all_gather(mine if comm.rank == 0 else None, "compare the models")[0]
    difference = next(([own, other] for own, other in zip(mine, first, strict=False) if own != other), None)
    for rank, found in enumerate(comm.all_gather(difference, "compare the models")):
        if found:
            return f"rank {rank} has {found[0]}, where rank 0 has {found[1]}; all ranks need the same model and methods"
    return ""
