"""One rank's model in a user's loop: its exchange, its consensus with the others, and recovery from divergence."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.accelerator.backend_selection import select_backend
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.processes_adapter import RankProcesses
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.comm.torch_communicator import TorchCommunicator
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.exchange import Exchange, PauseSchedule, build_exchange
from structlearn.hpc.exchange.messages.exchanged_tensors import init_optimizer_state
from structlearn.hpc.methods.weight_averaging import find_weight_average, use_evaluation_weights
from structlearn.methods.exchange import gossip
from structlearn.methods.unit_pruning import UnitRemoval
from structlearn.schedule_free import AutoRate, ScheduleFreeAverage
from structlearn.schedule_free.auto_rate import MAX_RECOVERIES
from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms
from structlearn.torch_utils.combined_optimizer import optimizer_parts
from structlearn.torch_utils.restore_state import override_attribute
from structlearn.training import Training
from structlearn.training.averaged_evaluation import AveragedEvaluation
from structlearn.training.bypass_guard import reserve_for_optimizer


def allocate_sent_state(config: Config, model: nn.Module, optimizer: Optimizer, world_size: int) -> None:
    """Allocate the optimizer's state if gossip sends it. That takes a step, which no method's hook may see."""
    if world_size == 1 or not isinstance(config.exchange, gossip) or config.exchange.momentum != "mix":
        return
    reserve_for_optimizer(model, optimizer)
    init_optimizer_state(optimizer)
    if not all(part.state for part in optimizer_parts(optimizer)):
        raise ValueError(
            f'gossip: momentum="mix" sends the running averages of the optimizer, but this {type(optimizer).__name__} '
            f"has none; leave the option out"
        )


class Replica:
    """The :class:`~structlearn.hpc.own_loop.rank_group.Participant` of a training that has its optimizer.

    Args:
        training: this rank's training.
        config: the exchange, the seed and the deadline.
        world: all ranks.
        next_pause: returns the step after which ``prune`` is due.
        prune: does what pruning needs after a step of the run.
        update: makes the changes for which any rank has asked.
    """

    def __init__(
        self,
        training: Training,
        config: Config,
        world: Communicator,
        next_pause: Callable[[], int | None],
        prune: Callable[[Exchange, int], None],
        update: Callable[[Communicator], None],
    ) -> None:
        self.update = update
        self._training, self._world, self.next_pause, self._prune = training, world, next_pause, prune
        pruning = next((each for each in training.methods if isinstance(each, UnitRemoval)), config.pruning)
        self.config = replace(config, pruning=pruning)
        self._selected: tuple[Communicator, Communicator] | None = None
        self._modes: dict[nn.Module, bool] = {}
        """Whether each BatchNorm was in training mode in the last step."""

    @property
    def _auto(self) -> AutoRate | None:
        return next((each for each in self._training.acting if isinstance(each, AutoRate)), None)

    @property
    def _evaluation(self) -> AveragedEvaluation | None:
        return next((each for each in self._training.acting if isinstance(each, AveragedEvaluation)), None)

    def build_exchange(self, comm: Communicator, schedule: PauseSchedule) -> Exchange:
        """Return the exchange that a run with these options has. Collective."""
        config, model, optimizer = self.config, self._training.model, self._training.active_optimizer
        assert optimizer is not None
        if isinstance(config.exchange, gossip) and config.exchange.matrix is not None and comm is not self._world:
            config = replace(config, exchange=replace(config.exchange, peers="uniform", matrix=None))
        if self._selected is None or self._selected[0] is not comm:
            self._selected = comm, select_backend(config, comm, next(model.parameters()).device)
        self._modes = {norm: self._modes.get(norm, True) for norm in tracking_batch_norms(model).values()}
        exchange = build_exchange(config, self._selected[1], model, optimizer, schedule)
        if (auto := self._auto) is not None:  # as in a run, each rank chooses its rate from its own gradients
            auto.replicas = RankProcesses(SingleProcess(), "")
            auto.recovers_alone = self._world.size == 1 and not exchange.has_other_weights
        return exchange

    def close_backend(self) -> None:
        """Release NCCL's groups, if the exchanges have used any. Collective."""
        if self._selected is not None and isinstance(self._selected[1], TorchCommunicator):
            self._selected[1].close()
        self._selected = None

    def before_step(self) -> None:
        """Note the modes of the BatchNorms."""
        self._modes = {norm: norm.training for norm in self._modes}

    @contextmanager
    def idling(self) -> Iterator[None]:
        """Put the BatchNorms into the modes of the last step, by which an exchange tells statistics from constants."""
        with ExitStack() as stack:
            for norm, is_training in self._modes.items():
                stack.enter_context(override_attribute(norm, "training", is_training))
            yield

    def wants_pause(self) -> bool:
        """Return whether this rank has diverged, and waits for all ranks to recover."""
        return (auto := self._auto) is not None and auto.has_diverged and not auto.recovers_alone

    def at_pause(self, exchange: Exchange, step: int, calls: set[str]) -> None:
        """Recover if any rank has diverged, then prune if that is due. Collective."""
        if (evaluation := self._evaluation) is not None:
            evaluation.start_again()  # the weights may have been mixed since the last step
        if (auto := self._auto) is not None and not auto.recovers_alone:
            _recover_together(auto, exchange, looks_at_weights=not calls.isdisjoint({"consensus", "finish"}))
        self._prune(exchange, step)

    @torch.no_grad()
    def merge(self, exchange: Exchange) -> None:
        """Give all ranks the consensus of their weights and, under Schedule-Free, of their averages. Collective."""
        average = find_weight_average(self._training)
        if not isinstance(average, ScheduleFreeAverage):
            exchange.restart_from_workers()
            return
        average.optimizer.init_state()
        parameters, leads = dict(self._training.model.named_parameters()), average.leads()
        with use_evaluation_weights(self._training, exchange):
            merged = {name: parameters[name].clone() for name in leads}
        exchange.restart_from_workers()
        for name, lead in leads.items():
            lead.copy_(parameters[name] - merged[name])

    @contextmanager
    def consensus(self, exchange: Exchange) -> Iterator[None]:
        """Temporarily load the weights that a run would evaluate, the same on all ranks. Collective."""
        model, evaluation = self._training.model, self._evaluation
        detached = nullcontext() if evaluation is None else evaluation.detached()
        with detached, use_evaluation_weights(self._training, exchange):
            if evaluation is not None:
                evaluation.answer(model)  # on this rank's latest inputs
                _average_statistics(model, exchange.comm)
            yield


def _recover_together(auto: AutoRate, exchange: Exchange, *, looks_at_weights: bool) -> None:
    """If any rank has diverged, return all to the mean of their last good states. Collective.

    A checkpoint does not look at the weights, so that the training takes the same steps without it.
    """
    if looks_at_weights:
        auto.read_measurement()
    vote = [auto.health.diverged or (looks_at_weights and not auto.has_sound_weights()), auto.health.recoveries]
    votes = exchange.comm.all_gather(vote, "ask whether training has diverged")
    diverged, auto.health.recoveries = map(max, zip(*votes, strict=True))
    if diverged and auto.health.recoveries < MAX_RECOVERIES:
        auto.recover()
        exchange.restart_from_workers()


def _average_statistics(model: nn.Module, comm: Communicator) -> None:
    """Average the running statistics of all BatchNorms over the ranks. Collective."""
    norms = tracking_batch_norms(model).values()
    if comm.size > 1 and (values := [each for norm in norms for each in (norm.running_mean, norm.running_var)]):
        total = RankProcesses(comm, "average the BatchNorm statistics").total(torch.cat(values).cpu().double())
        for value, mean in zip(values, (total / comm.size).split(list(map(len, values))), strict=True):
            value.copy_(mean)
