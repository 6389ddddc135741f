"""One rank's model in a user's loop: its exchange, its pauses, and the user's changes that all ranks must follow.

Broadcasts give all ranks the weights, or the whole state, of one.

Loads are treated alike under every exchange. Weights that a rank loads go to all ranks, in an update of the group.
In mid-training, those that it has left alone or put back are merged as usual.
The optimizer's state must be loaded by all. If all have loaded both, they resume, and each keeps its own weights.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.hpc.accelerator.backend_selection import select_backend
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.processes_adapter import RankProcesses
from structlearn.hpc.comm.torch_communicator import TorchCommunicator
from structlearn.hpc.comm.torch_group import as_bytes
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.pruning import CustomPruning
from structlearn.hpc.exchange import Exchange, PauseSchedule, build_exchange
from structlearn.hpc.exchange.exchange_replicas import ExchangeReplicas
from structlearn.hpc.exchange.messages.exchanged_tensors import init_optimizer_state
from structlearn.hpc.own_loop.earlier_weights import EarlierWeights
from structlearn.hpc.own_loop.exit_guard import ExitGuard
from structlearn.hpc.own_loop.rank_group import FINISH, LOAD, RankGroup
from structlearn.hpc.runtime.object_names import OBJECT_PREFIX
from structlearn.methods.custom_pruning import CustomPrunerMethod
from structlearn.methods.exchange import gossip
from structlearn.methods.sparsity import Sparsity
from structlearn.torch_utils.averaging_rules import averaged_tensors, is_averaged
from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms
from structlearn.torch_utils.combined_optimizer import optimizer_parts
from structlearn.torch_utils.restore_state import override_attribute
from structlearn.torch_utils.state_tree import flatten_state, unflatten_state
from structlearn.training.bypass_guard import reserve_for_optimizer
from structlearn.training.core import TrainingCore
from structlearn.training.task_losses import Criterion
from structlearn.training.user_loop.identical_batches import BatchSketch
from structlearn.training.user_loop.loop import UserLoop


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


class Replica(UserLoop):
    """A user's loop as the :class:`~structlearn.hpc.own_loop.rank_group.Participant` of a group.

    Args:
        core: this rank's model with its methods.
        criterion: the task's loss.
        config: the exchange, the seed and the deadline.
        world: all ranks.
        guard: is told of errors.

    Attributes:
        group: the ranks, once there is an optimizer.
    """

    def __init__(
        self, core: TrainingCore, criterion: Criterion, config: Config, world: Communicator, guard: ExitGuard
    ) -> None:
        super().__init__(core, criterion)
        self._world, self._guard = world, guard
        sparsity = next((method for method in core.methods if isinstance(method, Sparsity)), None)
        pruning = core.unit_removal or config.pruning
        if isinstance(pruning, CustomPrunerMethod):  # a configuration holds no objects
            pruning = CustomPruning(name=f"{OBJECT_PREFIX}pruner")
        self.config = replace(config, pruning=pruning, sparsity=sparsity)
        self.group: RankGroup | None = None
        self.is_finished = self._makes_cuts = False
        self._has_loaded_weights = self.has_loaded_optimizer = self._keeps_own_weights = False
        self._load_count = 0
        """The calls of the model's `load_state_dict` since the last update."""
        self._asked_at_pause = 0
        """The group's number of pauses when this rank last asked for an update."""
        self._unfrozen: list[str] = []
        """Names of the parameters that this rank waits to train."""
        self._loaded: list[Tensor] = []
        """Copies of the loaded weights, while this rank waits to give them to the others."""
        self._earlier: EarlierWeights | None = None
        """The weights before a load in mid-training, until the next step or call."""
        self._selected: tuple[Communicator, Communicator] | None = None
        self._modes: dict[nn.Module, bool] = {}
        """Whether each BatchNorm was in training mode in the last step."""
        self.disconnect(world)

    def watch_optimizer(self, optimizer: Optimizer) -> None:
        """Register the hooks, once all ranks have the weights of rank 0. Collective."""
        super().watch_optimizer(optimizer)
        self._makes_cuts = True
        with self._guard.communicating():
            self.core.adopt_initial_weights()  # in the first step, the ranks could not choose masks together
        self.core.cuts.leave_counting_to_caller()

    def before_methods(self) -> None:
        """Also exchange the gradients, in each pass of a closure."""
        super().before_methods()
        if self.group is not None:
            self.group.exchange_gradients()

    @property
    def _cuts_after_step(self) -> bool:
        return False  # even equal replicas cut at a pause, after their exchange's part of the step

    def check_is_training(self, call: str) -> None:
        """Raise RuntimeError unless the model holds this rank's own weights."""
        if self.is_finished and not self.core.setting.has_run:
            raise RuntimeError(f"{call} came after this optimizer was replaced, or MPI was shut down")
        if self.is_finished:
            raise RuntimeError(f"{call} came after run.finish(); to continue, prepare the model again and load a state")
        if self.core.holds_result:
            raise RuntimeError(f"{call} needs this rank's own weights; call it outside `with run.consensus():`")

    @contextmanager
    def meeting(self, call: str) -> Iterator[None]:
        """Run a block on all ranks that have not finished, with no message in flight."""
        with ExitStack() as stack:
            if self.group is not None and not self.core.holds_result:  # otherwise they have met already
                stack.enter_context(self.training_weights(detaches=False))  # a rank that waits exchanges them
                if call != LOAD:  # the weights may belong to that state, so they are shared after it
                    self.share_loaded_weights(before_meeting=True)
                loaded = self._copy_loaded_weights()
                stack.enter_context(self.group.meeting(call))
                self._restore_weights(loaded)  # the wait may have mixed them
            yield

    # --- as a participant ------------------------------------------------------------------------------

    def build_exchange(self, comm: Communicator, schedule: PauseSchedule) -> Exchange:
        """Return the exchange that a run with these options has. Collective."""
        config, model, optimizer = self.config, self.core.model, self.core.active_optimizer
        assert optimizer is not None
        if isinstance(config.exchange, gossip) and config.exchange.matrix is not None and comm is not self._world:
            config = replace(config, exchange=replace(config.exchange, peers="uniform", matrix=None))
        if self._selected is None or self._selected[0] is not comm:
            self._selected = comm, select_backend(config, comm, next(model.parameters()).device)
        self._modes = {norm: self._modes.get(norm, True) for norm in tracking_batch_norms(model).values()}
        exchange = build_exchange(config, self._selected[1], model, optimizer, schedule, knows_shares=False)
        self.core.connect(ExchangeReplicas(exchange))
        return exchange

    def disconnect(self, comm: Communicator) -> None:
        """Continue among these ranks without an exchange."""
        self.core.connect(RankProcesses(comm))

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

    @contextmanager
    def without_gradients(self) -> Iterator[None]:
        """Hide the gradients of the last step within the block."""
        gradients = {parameter: parameter.grad for parameter in self.model.parameters()}
        self.model.zero_grad(set_to_none=True)
        yield
        for parameter, gradient in gradients.items():
            parameter.grad = gradient

    def exchanging(self) -> AbstractContextManager[None]:
        """Return an empty context."""
        return nullcontext()

    def next_pause(self) -> int | None:
        """Return the step of the next cut or rewind point, or the last step of a size."""
        if not self._makes_cuts:
            return None
        if self.sizes is not None and self.sizes.next_step is not None:
            return self.sizes.next_step
        return self.core.next_pause

    def wants_pause(self) -> bool:
        """Return whether this rank has diverged, and waits for all ranks to recover."""
        return self.core.rate_control.wants_pause

    def at_pause(self, step: int, calls: set[str]) -> None:
        """Recover if any rank has diverged, then prune if that is due. Collective."""
        if self.evaluation is not None:
            self.evaluation.after_restart()  # the weights may have been mixed since the last step
        if self._world.size > 1 or self.core.replicas.has_other_weights:
            self.core.rate_control.recover_if_diverged(inspects=not calls.isdisjoint({"consensus", FINISH}))
        if self._makes_cuts:
            self._prune_if_due(step)

    def merge(self) -> None:
        """Give all ranks the same weights. Collective."""
        self.core.merge_replicas()

    # --- changes by the user ---------------------------------------------------------------------------

    @property
    def _compares_batches(self) -> bool:
        return self._world.size > 1

    def _compare_batches(self, sketch: BatchSketch) -> None:
        assert self.group is not None
        self.group.compare_batches(sketch)

    def _catch_up(self) -> None:
        self.check_is_training("optimizer.step()")
        super()._catch_up()
        assert self.group is not None
        if self.group.has_any_loaded_at_start(self._has_loaded_weights) and not self._has_loaded_weights:
            self._join_first_update()
        self.share_loaded_weights()
        self.has_loaded_optimizer = False

    def _join_first_update(self) -> None:
        """Take the weights that another rank has loaded, before this rank's first step can fix its rates."""
        # The gradients belong to the weights that are replaced. But `auto` takes the size of later ones from them.
        if self.core.replicas.replicated or not self.core.rate_control.chooses_lr:
            self.model.zero_grad(set_to_none=False)
        self._ask_for_update()

    def _inspect_weights(self, optimizer: Optimizer) -> None:
        super()._inspect_weights(optimizer)
        self._has_loaded_weights, self._earlier = True, None

    def _before_load(self) -> None:
        super()._before_load()
        is_first_load = self._earlier is None and not self._has_loaded_weights and not self.has_loaded_optimizer
        if is_first_load and self.loads.has_stepped and self._world.size > 1 and not self.is_finished:
            self._earlier = EarlierWeights(self.model, self.core.step_hooks())

    def _after_load(self, is_new: bool) -> None:
        self._has_loaded_weights |= is_new
        self._load_count += is_new
        if self._earlier is not None and not self.has_loaded_optimizer and not self._earlier.compare():
            self._has_loaded_weights, self._load_count = False, 0  # as after the evaluation of an average
        super()._after_load(is_new)

    def share_loaded_weights(self, *, before_meeting: bool = False) -> None:
        """Give any loaded weights to all ranks, and restart the exchange from them.

        Args:
            before_meeting: If they replace the model in mid-training, let the other ranks take their steps up to it
                first. Weights that a coming cut could make unfit go to them at once.
        """
        if self._has_loaded_weights:
            waits = before_meeting and self.loads.has_replaced_model and self.next_pause() is None
            self._ask_for_update(before_meeting=waits)
        self._earlier = None

    def _update_parameters(self, unfrozen: Sequence[str]) -> None:
        assert self.group is not None
        assert self.late is not None
        added = set(self.late.added_by_user())
        for name, parameter in self.model.named_parameters():
            if parameter.requires_grad and (name in unfrozen or parameter in added):
                self._unfrozen.append(name)
                parameter.requires_grad_(False)  # until the pause, all ranks must agree on what is a constant
        self._ask_for_update()

    def _ask_for_update(self, *, before_meeting: bool = False) -> None:
        assert self.group is not None
        self._loaded = loaded = self._copy_loaded_weights()
        self._has_loaded_weights, self._asked_at_pause = False, self.group.pauses
        if loaded and self._earlier is not None and not self.has_loaded_optimizer:
            self._earlier.restore()  # during the wait, a compressed exchange would spread the change over all weights
        self.group.update(before_meeting=before_meeting)
        self._earlier = None
        if self._keeps_own_weights:  # only now, since an exchange starts from equal weights
            self._restore_weights(loaded)

    def _copy_loaded_weights(self) -> list[Tensor]:
        """Return copies of the model's tensors if the other ranks do not know of a load yet; otherwise none."""
        return [tensor.detach().clone() for tensor in _shared_tensors(self.model)] if self._has_loaded_weights else []

    @torch.no_grad()
    def _restore_weights(self, copies: Sequence[Tensor]) -> None:
        for tensor, value in zip(_shared_tensors(self.model), copies, strict=False):
            # A cut may have come between. And a constant may be expanded, and cannot be written.
            if tensor.shape == value.shape and not tensor.equal(value):
                tensor.copy_(value)

    def merge_for_update(self, comm: Communicator) -> None:
        """Merge the ranks' weights, unless each has loaded a whole state to resume from. Collective."""
        reports = comm.all_gather([self.has_loaded_optimizer and bool(self._loaded), self._load_count], "hear of loads")
        are_all_resumed = all(is_resumed and count == reports[0][1] for is_resumed, count in reports)
        self._keeps_own_weights = are_all_resumed and not self.core.replicas.replicated
        if not self._keeps_own_weights:
            self.merge()

    @torch.no_grad()
    def update(self, comm: Communicator, *, postpones_own: bool) -> None:
        """Train the parameters that any rank has unfrozen, from the weights that one has loaded. Collective.

        With `postpones_own`, the weights that this rank has loaded are kept for a later update.
        """
        parameters = dict(self.model.named_parameters())
        precedence = [self._load_count, self._asked_at_pause]
        gives_weights = bool(self._loaded) and not postpones_own
        changes = comm.all_gather([self._unfrozen, gives_weights, precedence], "hear what has changed")
        names = {name for unfrozen, _, _ in changes for name in unfrozen}
        for name in names:
            parameters[name].requires_grad_()
        super()._update_parameters([name for name in parameters if name in names])
        loaders = {rank: precedence for rank, (_, has_loaded, precedence) in enumerate(changes) if has_loaded}
        if loaders:
            # All ranks may have loaded a backbone, and then one of them a checkpoint. Otherwise the latest load wins.
            root = max(loaders, key=loaders.__getitem__)
            self._take_loaded_weights(comm, root)
            are_initial = not comm.all_gather(self.loads.has_stepped, "hear the loaded weights")[root]
            if are_initial and comm.rank != root and not self._keeps_own_weights:
                self._adopt_weights_of_other_rank()
        self._unfrozen, self._load_count = [], 0
        if not postpones_own:
            self._loaded = []

    def _take_loaded_weights(self, comm: Communicator, root: int) -> None:
        """Give all ranks the buffers of one, and the parameters that its loads have changed. Collective."""
        own = None if self._earlier is None or self.has_loaded_optimizer else self._earlier.unchanged
        unchanged, is_whole = comm.all_gather([own, self.loads.has_replaced_model], "hear the loaded weights")[root]
        names = set(unchanged or ())
        merged = {each: each.detach().clone() for name, each in self.model.named_parameters() if name in names}
        self._restore_weights(self._loaded)
        broadcast_tensors(_shared_tensors(self.model), comm, "hear the loaded weights", root)
        for parameter, value in merged.items():
            if not parameter.equal(value):
                parameter.copy_(value)
        average = self.core.average
        is_new_in_mid_training = unchanged is not None or (is_whole and not self._keeps_own_weights)
        if not is_new_in_mid_training or average is None:
            return
        changed = [name for name, _ in self.model.named_parameters() if name not in names]
        if self.evaluation is not None:
            self.evaluation.after_load(changed, is_whole=is_whole)
        if average.in_optimizer:
            for name, lead in average.leads().items():
                if name not in names:  # the merged average belongs to the weights that are replaced
                    lead.zero_()
        else:
            average.after_load(changed, is_whole=is_whole)

    def _adopt_weights_of_other_rank(self) -> None:
        """Let the rates and averages follow the initial weights that another rank has loaded."""
        assert self.core.active_optimizer is not None
        if self.loads.has_stepped:
            for hook in self.core.step_hooks():
                hook.after_load([name for name, _ in self.model.named_parameters()], is_whole=True)
        else:
            super()._inspect_weights(self.core.active_optimizer)

    def exchange_state(self) -> dict[str, Any]:
        """Return this rank's step count. One rank may save alone, so the exchange's own state is left out."""
        return {"exchange": {"step": 0 if self.group is None else self.group.steps}}

    @contextmanager
    def loading_optimizer(self, steps: int | None = None) -> Iterator[None]:
        """Load a part of the optimizer's state dict between two exchanges. Collective."""
        group, self.has_loaded_optimizer = self.group, True
        if group is None or group.is_suspended or self.is_finished:
            with self.training_weights():
                yield
            self._has_loaded_weights |= steps is not None
            return
        self.check_is_training("optimizer.load_state_dict()")
        with self.meeting(LOAD), self.training_weights(), self._guard.communicating():
            group.close()
            yield
            if steps is not None:
                group.steps = max(group.comm.all_gather(steps, "compare the states"))
            group.open()
        self._has_loaded_weights |= steps is not None

    def before_plain_optimizer_state(self) -> None:
        """Wait for the other ranks, which must load such a state, too. Collective."""
        self.has_loaded_optimizer = True
        if self.group is not None and not self.group.is_suspended and not self.is_finished:
            with self.meeting(LOAD):
                pass


def _shared_tensors(model: nn.Module) -> list[Tensor]:
    """Return a model's weights, and those of its buffers that cannot be averaged, such as counts and masks."""
    others = [buffer for buffer in model.buffers() if not is_averaged(buffer) and buffer.layout == torch.strided]
    return [*averaged_tensors(model).values(), *others]


def broadcast_tensors(tensors: Iterable[Tensor], comm: Communicator, label: str, root: int = 0) -> None:
    """Overwrite dense tensors with those of one rank. They pass through the host one at a time. Collective."""
    if comm.size == 1:
        return
    for tensor in tensors:
        if tensor.layout != torch.strided or not tensor.numel():
            continue
        own = tensor.detach().to("cpu").resolve_conj().contiguous()
        message = own.clone()
        comm.broadcast_(as_bytes(message), label, root)
        if not torch.equal(as_bytes(message), as_bytes(own)):  # a constant may be expanded, and cannot be written
            tensor.detach().copy_(message)


def broadcast_model(model: nn.Module, comm: Communicator) -> None:
    """Overwrite a model's parameters and buffers with those of rank 0. Collective."""
    broadcast_tensors([*model.parameters(), *model.buffers()], comm, "hear the weights of rank 0")


def broadcast_state(state: Any, comm: Communicator, label: str, root: int) -> Any:
    """Return the nested state that one rank gives, as plain values and tensors. Collective."""
    skeleton, tensors = flatten_state(state if comm.rank == root else None)
    layout = {name: [str(each.dtype).removeprefix("torch."), list(each.shape)] for name, each in tensors.items()}
    skeleton, layout = comm.all_gather([skeleton, layout], label)[root]
    if comm.rank != root:
        tensors = {name: torch.zeros(shape, dtype=getattr(torch, dtype)) for name, (dtype, shape) in layout.items()}
    broadcast_tensors(tensors.values(), comm, label, root)
    return unflatten_state(skeleton, tensors)
