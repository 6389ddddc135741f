"""`DistributedTraining`: what ``structlearn.prepare`` returns if a method exchanges weights between ranks."""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import asdict, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.alrao import Alrao
from structlearn.budget import StepPruner
from structlearn.budget.cut_schedule import CutSchedule
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.comm.processes_adapter import RankProcesses
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.exchange import Exchange
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.methods.weight_averaging import find_weight_average
from structlearn.hpc.own_loop.broadcasts import broadcast_model, broadcast_state, broadcast_tensors
from structlearn.hpc.own_loop.exit_guard import ExitGuard
from structlearn.hpc.own_loop.option_checks import check_exchange_options, check_transport, find_difference
from structlearn.hpc.own_loop.rank_group import RankGroup
from structlearn.hpc.own_loop.replica import Replica, allocate_sent_state
from structlearn.interfaces.process_group import ignore_default_group
from structlearn.interfaces.step_hook import StepHook
from structlearn.methods.ema import MovingAverage
from structlearn.methods.exchange import gossip, local_sgd
from structlearn.methods.method import Method, Setting
from structlearn.schedule_free import ScheduleFreeAverage
from structlearn.structure import Cut
from structlearn.torch_utils.averaging_rules import averaged_tensors, is_averaged
from structlearn.torch_utils.example_inputs import Example
from structlearn.torch_utils.restore_state import override_attribute
from structlearn.training import Training
from structlearn.training.averaged_evaluation import AveragedEvaluation
from structlearn.training.checked_structure import log_on_first_rank
from structlearn.training.compatibility import check_optimizer
from structlearn.training.epoch_end import Epoch
from structlearn.training.state_check import check_state_fits
from structlearn.training.task_losses import Criterion
from structlearn.training.uncut_teacher import find_self_distillation, waiting_for_teacher
from structlearn.training.wrappers import WrappedModel


class DistributedTraining(Training):
    """A training whose ranks each train a model of their own, and share weights by `local_sgd` or `gossip`.

    It joins the ranks of ``mpiexec``, ``srun`` or ``torchrun``; without a launcher it trains alone. :meth:`optimizer`
    gives all ranks the weights of rank 0, and the optimizer's hooks do the rest.

    All ranks call :meth:`optimizer`, :meth:`consensus`, :meth:`end_epoch`, :meth:`state_dict`, :meth:`load_state_dict`,
    :meth:`set_steps` and :meth:`drop_heads`, in the same order, but after any number of steps. A rank that has called
    :meth:`finish` is no longer waited for.

    - A rank that reaches such a call early keeps exchanging without training, as under DDP's `Join`.
    - Put your own collectives inside :meth:`consensus`. Between steps they can block a rank that the exchange needs.
    - `export_model` returns the consensus inside :meth:`consensus` and after :meth:`finish`, else this rank's model.
    - With `auto`, each rank chooses its own rate. If one diverges, all return to the mean of their last good states.
    - With `budget` or a `target`, the ranks prune together, by their mean step count and the largest `steps` given.
    - When a rank unfreezes parameters, all ranks merge their weights and train these too. With `compress` or an outer
      step, weights that a rank loads go to all ranks.
    - The state dicts of the model and the optimizer resume the training, but only :meth:`state_dict` has the messages
      and residuals that an exact continuation needs. All ranks load that of the optimizer.
    - An uncaught exception on one rank ends all of them. So does a rank that hangs, after ``deadline_s``. A rank whose
      script ends without :meth:`finish` says so and leaves. When a rank leaves, ``peers="matrix"`` becomes uniform.
    - DistributedDataParallel, transformers' Trainer, sparsity, and pruning without a `target` are refused.

    The arguments are those of :class:`~structlearn.Training`, and ``deadline_s`` of :func:`~structlearn.prepare`.
    """

    exchanges_weights = True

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
        (method,) = (each for each in methods if isinstance(each, local_sgd | gossip))
        compute = Compute() if deadline_s is None else Compute(deadline_s=deadline_s)
        self._config = Config(exchange=method, compute=compute)
        self._world = connect_ranks(self._config.compute.deadline_s)
        self._guard = ExitGuard(self._world)
        self._guard.arm()
        check_exchange_options(self._config, methods, self._world.size)
        check_transport(self._config, self._world)
        self._group: RankGroup | None = None
        self._has_anchor = method.compress != "none" or (isinstance(method, local_sgd) and method.has_outer_step)
        self._has_loaded_weights = False
        self._unfrozen: list[str] = []
        """Names of the parameters that this rank waits to train."""
        self._loaded: list[Tensor] = []
        """Copies of the loaded weights, while this rank waits to give them to the others."""
        self._in_consensus = self._is_finished = self._has_stepped = False
        super().__init__(model, methods, setting, criterion=criterion, seed=seed)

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
        if (group := self._group) is None:
            return {}
        recent = [] if self._is_finished else group.exchange.consensus_errors
        return asdict(group.counters) | {"consensus_errors": [*group.consensus_errors, *recent]}

    # --- the start, and steps --------------------------------------------------------------------------

    def begin(
        self,
        optimizer: Optimizer,
        samples: Callable[[], Example] | None = None,
        *,
        cuts: bool = True,
        warn: Callable[[str], None] = log_on_first_rank,
    ) -> Optimizer:
        """Give all ranks the weights of rank 0, and register the methods' hooks on an optimizer. Collective."""
        if self._optimizer is not None:
            return super().begin(optimizer)  # which refuses
        check_optimizer(optimizer, self.model, self.methods)
        self._refuse_data_parallel()
        self._guard.device = next(self.model.parameters()).device
        self._take_first_model()
        allocate_sent_state(self._config, self.model, optimizer, self.world_size)
        with self._without_default_group():
            super().begin(optimizer, samples, cuts=cuts, warn=warn)
        with self._guard.communicating():
            own_seed = torch.initial_seed() % 2**31 if self._seed is None else self._seed
            config = replace(self._config, seed=self._world.all_gather(own_seed, "hear the seed of rank 0")[0])
            self._replica = Replica(self, config, self._world, self._next_pruning_step, self._prune, self._update)
            self._group = group = RankGroup(self._world, self._replica, config.compute.deadline_s, self._guard)
            self._agree_on_schedule()
            group.open()
            group.resume()
        self._guard.finish = self.finish
        optimizer.register_step_pre_hook(self._before_step)
        optimizer.register_step_post_hook(lambda *_: group.after_step())
        return optimizer

    def _take_first_model(self) -> None:
        with self._guard.communicating():
            if not (difference := find_difference(self._config, self.methods, self.model, self._world)):
                broadcast_model(self.model, self._world)
            if not difference and (found := find_self_distillation(self.regularizers)) is not None:
                ranks = RankProcesses(self._world, "hear whether the model is pretrained")  # each has seen its own
                found.enabled, found.has_trained_outputs = ranks.agree([found.enabled, found.has_trained_outputs])
        if difference:
            raise ValueError(difference)

    def _agree_on_schedule(self) -> None:
        """Cut by the schedule of the rank that expects the most steps: the training lasts as long as that one."""
        if isinstance(self.pruner, StepPruner) and self._group is not None:
            schedules = self._group.comm.all_gather(asdict(self.pruner.schedule), "agree on the steps of the cuts")
            self.pruner.schedule = CutSchedule(**max(schedules, key=lambda each: each["stage_steps"]))

    def set_steps(self, steps: int) -> None:
        """Give this rank's number of optimizer steps, before the first one. Collective."""
        with self._meeting("set_steps"):
            super().set_steps(steps)
            self._agree_on_schedule()

    def _before_step(self, *_: Any) -> None:
        assert self._group is not None
        self._check_is_training("optimizer.step()")
        if not self._has_stepped:
            self._refuse_data_parallel()
            self._has_stepped = True
        self._group.before_step()

    def _check_is_training(self, call: str) -> None:
        if self._is_finished:
            raise RuntimeError(f"{call} came after run.finish(); to continue, prepare the model again and load a state")
        if self._in_consensus:
            raise RuntimeError(f"{call} needs this rank's own weights; call it outside `with run.consensus():`")

    def wrap(self, wrapper: Callable[..., nn.Module], /, *arguments: Any, **options: Any) -> WrappedModel:
        """Return the model in a wrapper such as torch.compile; DistributedDataParallel is refused."""
        self._refuse_data_parallel(is_asked_for=wrapper is nn.parallel.DistributedDataParallel)
        wrapped = super().wrap(wrapper, *arguments, **options)
        self._refuse_data_parallel()
        return wrapped

    def _refuse_data_parallel(self, *, is_asked_for: bool = False) -> None:
        if is_asked_for or self._wrappers.is_data_parallel():
            raise ValueError(
                f"DistributedDataParallel averages the gradients in every step, which leaves nothing for "
                f"{type(self._config.exchange).__name__} to do; train run.model itself, or leave the method out"
            )

    # --- changes by the user ---------------------------------------------------------------------------

    def _catch_up(self) -> None:
        self._check_is_training("optimizer.step()")
        with self._without_default_group():
            super()._catch_up()
        self._share_loaded_weights()

    def _inspect_weights(self) -> None:
        super()._inspect_weights()
        self._has_loaded_weights = True

    def _after_load(self, is_new: bool) -> None:
        super()._after_load(is_new)
        self._has_loaded_weights |= is_new

    def _share_loaded_weights(self) -> None:
        """Restart an exchange that sends changes, which it would measure from the weights before the load."""
        if self._has_loaded_weights and self._has_anchor:
            self._ask_for_update()

    def _update_parameters(self, unfrozen: Sequence[str]) -> None:
        assert self._group is not None
        assert self._late is not None
        added = set(self._late.added_by_user())
        for name, parameter in self.model.named_parameters():
            if parameter.requires_grad and (name in unfrozen or parameter in added):
                self._unfrozen.append(name)
                parameter.requires_grad_(False)  # until the pause, all ranks must agree on what is a constant
        self._ask_for_update()

    def _ask_for_update(self) -> None:
        assert self._group is not None
        if self._has_loaded_weights and self._has_anchor:
            self._loaded = [tensor.detach().clone() for tensor in averaged_tensors(self.model).values()]
        self._has_loaded_weights = False
        self._group.update()

    @torch.no_grad()
    def _update(self, comm: Communicator) -> None:
        """Train the parameters that any rank has unfrozen, from the weights that one has loaded. Collective."""
        parameters = dict(self.model.named_parameters())
        changes = comm.all_gather([self._unfrozen, bool(self._loaded)], "hear what has changed")
        names = {name for unfrozen, _ in changes for name in unfrozen}
        for name in names:
            parameters[name].requires_grad_()
        super()._update_parameters([name for name in parameters if name in names])
        if loaders := [rank for rank, (_, has_loaded) in enumerate(changes) if has_loaded]:
            tensors = list(averaged_tensors(self.model).values())
            for tensor, value in zip(tensors, self._loaded, strict=False):
                if tensor.shape == value.shape:  # a cut may have come between
                    tensor.copy_(value)
            broadcast_tensors(tensors, comm, "hear the loaded weights", root=loaders[0])
        self._unfrozen, self._loaded = [], []

    # --- cuts ------------------------------------------------------------------------------------------

    def _cut_if_due(self, optimizer: Optimizer, *_: Any) -> None:
        """Make no cut by this rank's own step count: the ranks cut in a pause."""
        assert self._step_cuts is not None
        with self._without_default_group():
            self._step_cuts.check_first_step(optimizer)

    def _next_pruning_step(self) -> int | None:
        if self._sizes is None or not isinstance(self.pruner, StepPruner):
            return None
        return min((each for each in (self._sizes.next_step, self.pruner.next_cut) if each is not None), default=None)

    def _prune(self, exchange: Exchange, step: int) -> None:
        """Keep the consensus model of a size, and make the cut, as far as they are due after a step. Collective."""
        pruner = self.pruner
        if (due := self._next_pruning_step()) is None or step < due:
            return
        assert isinstance(pruner, StepPruner)
        assert self._sizes is not None
        assert self._step_cuts is not None
        pruner.steps = step  # each rank has its own count
        if (kept_at := self._sizes.next_step) is not None and step >= kept_at:
            with self._holding_consensus(exchange):
                self._sizes.keep_if_due()
        if not self._step_cuts.is_due:
            return
        with self._without_default_group(), self._training_weights():
            if (distillation := waiting_for_teacher(self.regularizers, pruner)) is not None:
                # The averages of `ema` and `swa` lag far behind this early.
                with exchange.consensus() if self._evaluation is None else self._holding_consensus(exchange):
                    distillation.set_teacher(self.model)
            self._step_cuts.cut(self.follow, RankProcesses(exchange.comm, "hear what is cut"), exchange.consensus)
        self._record_inputs()

    def followed(self, cut: Cut, shifts: Mapping[str, Tensor]) -> None:
        """Notify the methods and the exchange that the model was pruned."""
        super().followed(cut, shifts)
        if self._group is not None and self._group.is_open:
            self._group.exchange.restructure(CutTransform(cut, shifts))

    def drop_heads(self, best: int | None = None) -> None:
        """Give all ranks the consensus model, and remove all of Alrao's heads but one. Collective."""
        self._check_is_training("run.drop_heads()")
        if (group := self._group) is None or not isinstance(self.model, Alrao):
            super().drop_heads(best)  # which refuses
            return
        with self._meeting("drop_heads"), self._guard.communicating():
            self._replica.merge(group.exchange)
            group.close()
            super().drop_heads(group.comm.all_gather(best, "hear which head stays")[0])
            group.open()

    # --- the consensus ---------------------------------------------------------------------------------

    @contextmanager
    def _meeting(self, call: str) -> Iterator[None]:
        """Run a block on all ranks that have not finished, with no message in flight."""
        with ExitStack() as stack:
            if self._group is not None and not self._in_consensus and not self._is_finished:
                stack.enter_context(self._training_weights(detaches=False))  # a rank that waits exchanges them
                self._share_loaded_weights()
                stack.enter_context(self._group.meeting(call))
            stack.enter_context(self._without_default_group())
            yield

    def _without_default_group(self) -> AbstractContextManager[None]:
        return ignore_default_group(is_first=(self._group.comm if self._group else self._world).rank == 0)

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Let :attr:`model` hold the model that represents all ranks within the block. Collective.

        It is the mean of their weights, or of their averages under `auto`, `ema` or `swa`. Evaluate or export it there.
        Afterwards each rank continues with its own weights.
        """
        if (group := self._group) is None or self._in_consensus or self._is_finished:
            yield
            return
        with self._training_weights(), ExitStack() as stack:
            self._share_loaded_weights()
            stack.enter_context(group.meeting("consensus"))
            with self._guard.communicating():
                stack.enter_context(self._holding_consensus(group.exchange))
            yield

    @contextmanager
    def _holding_consensus(self, exchange: Exchange) -> Iterator[None]:
        with self._replica.consensus(exchange), override_attribute(self, "_in_consensus", value=True):
            yield

    def _cut_followers(self) -> list[StepHook]:
        """Leave out the weight averages while the model holds their consensus, so that an export keeps that."""
        hooks = super()._cut_followers()
        if not self._in_consensus and not self._is_finished:
            return hooks
        averages = MovingAverage | ScheduleFreeAverage | AveragedEvaluation
        return [each for each in hooks if not isinstance(each, averages)]

    def end_epoch(self, score: float, *, valid_loss: float | None = None) -> Epoch:
        """Report an epoch's validation score; that of the first rank counts. Collective."""
        with self._meeting("end_epoch"):
            if self._group is not None:
                comm = self._world if self._is_finished else self._group.comm
                with self._guard.communicating():
                    score = comm.all_gather(float(score), "hear the score of the first rank")[0]
            return super().end_epoch(score, valid_loss=valid_loss)

    def _adjust_strengths(self, valid_loss: float) -> None:
        if self._group is None:
            super()._adjust_strengths(valid_loss)
            return
        comm = self._world if self._is_finished else self._group.comm
        with self._guard.communicating():
            self.auto_strength.end_epoch(valid_loss, RankProcesses(comm, "agree on the strengths"))

    def finish(self) -> None:
        """Wait until all ranks have finished, and leave the consensus model in :attr:`model` on each of them.

        Ranks that still train continue among themselves, from the consensus at that time. No step can follow.
        """
        if (group := self._group) is None or self._is_finished:
            return
        self._check_is_training("run.finish()")
        if self._evaluation is not None:
            self._evaluation.remove()  # the model will hold the average itself
        self._share_loaded_weights()
        group.finish()
        with self._guard.communicating():
            if group.is_member:
                self._keep_consensus(group)
                self._replica.close_backend()
            self._share_result(group)
        self._is_finished = True
        self._guard.disarm()

    @torch.no_grad()
    def _keep_consensus(self, group: RankGroup) -> None:
        tensors = list(averaged_tensors(self.model).values())
        with self._holding_consensus(group.exchange):
            merged = [each.clone() for each in tensors]
        group.close()
        for tensor, value in zip(tensors, merged, strict=True):
            tensor.copy_(value)
        counts = [each for each in self.model.buffers() if not is_averaged(each)]
        broadcast_tensors(counts, group.comm, "hear the buffers of the first rank")
        if isinstance(average := find_weight_average(self), ScheduleFreeAverage):
            average.optimizer.restart()  # the weights are the average now
        elif average is not None:
            average.start_again()

    def _share_result(self, group: RankGroup) -> None:
        """Give all ranks the state of one that trained last, if they may have missed cuts or would make another."""
        is_complete = len(group.members) == self.world_size and self._next_pruning_step() is None
        last = self._world.all_gather([group.members, is_complete, group.steps] * group.is_member, "finish")
        members, is_complete, group.steps = next(filter(None, last))
        if is_complete:
            return
        own = super().state_dict() | {"optimizer": None}
        state = broadcast_state(own, self._world, "hear the final model", root=members[0])
        if self.rank != members[0]:
            with self._without_default_group():
                super().load_state_dict(state, partial=True)
        if isinstance(average := find_weight_average(self), ScheduleFreeAverage):
            average.optimizer.restart()

    # --- state -----------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, with no message in flight. Collective: each rank saves its own."""
        if (group := self._group) is None:
            return super().state_dict()
        if self._is_finished:
            return super().state_dict() | {"exchange": {"step": group.steps}}
        self._check_is_training("run.state_dict()")
        with self._meeting("state_dict"):
            exchange = {
                "step": group.exchange.global_step(group.steps),
                "rank": [group.comm.rank, group.comm.size],
                "options": repr(self._config.exchange),
                "seed": self._replica.config.seed,
                "group": group.state_dict(),
            }
            return super().state_dict() | {"exchange": exchange}

    def load_state_dict(self, state: dict[str, Any], *, partial: bool = False) -> None:
        """Resume from the state that this rank has saved. Collective.

        With other ranks or options, or if ranks load the same state, all continue from the weights that rank 0 loads.
        """
        self._check_is_training("run.load_state_dict()")
        if (group := self._group) is None:
            super().load_state_dict(state, partial=partial)
            return
        check_state_fits(state, [each.name for each in self.methods], self.head, None if partial else True)
        saved = state.get("exchange", {"step": 0})
        with self._meeting("load_state_dict"), self._guard.communicating():
            group.close()
            super().load_state_dict(state, partial=partial)
            if difference := find_difference(self._config, self.methods, self.model, group.comm):
                raise ValueError(difference)
            expected = {"rank": [group.comm.rank, group.comm.size], "options": repr(self._config.exchange)}
            is_own = all(saved.get(key) == value for key, value in expected.items())
            steps, are_own = zip(*group.comm.all_gather([saved["step"], is_own], "compare the states"), strict=True)
            if all(are_own) and len(set(steps)) == 1:
                self._replica.config = replace(self._replica.config, seed=saved["seed"])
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

    def _state_for_optimizer(self) -> dict[str, Any]:
        """Add this rank's step count. One rank may save alone, so the exchange's state is left out."""
        return super()._state_for_optimizer() | {"exchange": {"step": 0 if self._group is None else self._group.steps}}

    @contextmanager
    def _loading_state(self, steps: int | None = None) -> Iterator[None]:
        """Load a part of the optimizer's state dict between two exchanges. Collective."""
        if (group := self._group) is None or self._is_finished:
            with self._training_weights():
                yield
            return
        self._check_is_training("optimizer.load_state_dict()")
        with self._meeting("optimizer.load_state_dict"), self._training_weights(), self._guard.communicating():
            group.close()
            yield
            if steps is not None:
                group.steps = max(group.comm.all_gather(steps, "compare the states"))
            group.open()
        self._has_loaded_weights = steps is not None
