"""The base class of all exchange strategies.

A user's own strategy derives from `CustomExchange`, and changes no file here. A built-in one is a class of options, a
module and one line of registration. The options cannot be in that module, because login nodes read them without torch.

1. Declare its `name`, options, facts and rules in one `@section` class. If `prepare` takes it too, that is an
   `ExchangeMethod` in ``structlearn/methods/exchange.py``, with a line in ``structlearn/methods/__init__.py``.
   Otherwise it is an `ExchangeOptions` in ``hpc/config/sections/exchange.py``, listed in `ExchangeConfig`. If ranks do
   not wait for each other, it derives from `AsynchronousOptions`; with a parameter server, from `ServerOptions`.
   Checks read its facts `is_replicated`, `is_asynchronous`, `survives_rank_loss` and `can_shard`.
2. Add a module here with a subclass of `SynchronousExchange`, `AsynchronousExchange`, `ParameterServerExchange` or
   `Exchange`. Put its state into `state_dict`, and count what it sends. Prune its copies of the model in `restructure`,
   and discard them in `reset_to_model`. If the consensus is not the mean of the ranks, override `_to_consensus`. So
   that another number of ranks can resume, then also override `consensus_weights`, or set `has_center` and override
   `copy_center_into`. Pruning, weight averages and recovery reach every strategy through ``exchange_replicas.py``.
   If the ranks average their own steps, set `mixing_steps`. An asynchronous strategy also counts its rounds.
3. End the module with a function `build_strategy`. Name the module like the exchange, or in its `strategy_module`.

It then works everywhere, and captions show its name and options. Only ``exchange: auto`` and the forecast leave it out,
until ``hpc/config/exchange_choice/`` knows it. There, ``throughput_model.py`` needs its time in `STEP_TIMES` and its
options in `Workload.with_exchange`, and ``candidates.py`` its section and a `Candidate` with its measured gain. The
forecast lists its options in `COMPRESSIONS` and `Forecast.exchanges`. If it bypasses NCCL, add it to `measure_detours`.

To test it, compare it with a plain loop in ``tests/parallel/test_equivalence.py``. A row with suitable options puts it
into the shared tests: of resuming in ``tests/parallel/test_stop_and_resume.py`` (if asynchronous,
``tests/parallel/test_gossip.py``) and ``tests/parallel/test_resize.py``, and of pruning in
``tests/support/exchange_sections.py`` and ``tests/unit/hpc/exchange/test_restructure.py``.

A new collective goes into ``hpc/comm/communicator.py`` and each communicator that it lists. Test it in
``tests/parallel/programs/bodies.py``, which runs on one, two and three ranks, and over gloo.
"""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Final

import torch
from torch import nn

from structlearn.hpc.comm.coalesce import CoalescedTensors, split_for_packing
from structlearn.hpc.comm.communicator import Communicator, PendingMax
from structlearn.hpc.comm.flat_buffer import FlatBuffer, copy_all
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.exchange.messages.exchanged_tensors import (
    BufferBindings,
    UntrainedTensors,
    message_dtype,
    mixed_buffers,
    named_weights,
    same_on_all_ranks,
    weights_and_buffers,
)
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.pause_schedule import Pause, PauseSchedule
from structlearn.hpc.exchange.shared_buffers import SharedBuffers
from structlearn.hpc.exchange.sync_batch_norm import SyncBatchNorms
from structlearn.hpc.runtime.errors import RunError
from structlearn.torch_utils.averaging_rules import averaged_buffers, real_view
from structlearn.torch_utils.reductions import upcast
from structlearn.torch_utils.restore_state import preserve_values
from structlearn.torch_utils.spectral_norm import spectral_norms

if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle

# Steps between two votes on whether to stop. A vote is started at one such step and read at the next. So a rank
# that is less than 4 steps ahead does not block, as it would with a collective in every step.
# A stop takes effect within 8 steps.
STOP_VOTE_EVERY: Final = 4
# That vote also tells all ranks that one has written a supposedly constant buffer. The higher value wins.
_HAS_WRITTEN: Final = 1
_STOP: Final = 2


@dataclass
class ExchangeCounters:
    """What one rank has exchanged so far. ``mass`` is its share of the consensus."""

    sent: int = 0
    received: int = 0
    skipped: int = 0
    bytes_sent: int = 0
    mass: float = 1.0
    seconds_blocked: float = 0.0
    rounds: int = 0
    """The asynchronous rounds that this rank has begun. A round is a message, with its reply if it gets one."""
    round_steps: int = 0
    """Their total length: each counts one step, and one more for each later step at whose end it is still open."""

    @property
    def steps_per_round(self) -> float:
        """The mean length of a round, in this rank's steps; NaN without any."""
        return self.round_steps / self.rounds if self.rounds else math.nan

    def as_row(self) -> dict[str, float]:
        """Return this rank's row of the record's /exchange."""
        row = asdict(self)
        del row["rounds"], row["round_steps"]
        if self.rounds:
            row["steps_per_round"] = self.steps_per_round
        return row

    def begin_round(self) -> None:
        """Count an asynchronous round, and its first step."""
        self.rounds += 1
        self.round_steps += 1

    def count_all_reduce(self, nbytes: int) -> None:
        """Count an all-reduce as one message sent and one received."""
        self.sent += 1
        self.received += 1
        self.bytes_sent += nbytes


class Exchange(ABC):
    """A strategy by which ranks exchange gradients or weights.

    The training loop calls :meth:`after_backward`, :meth:`after_step`, :meth:`share_buffers` and :meth:`check_pause` in
    every step, and does not know which strategy it has. At a pause it calls :meth:`quiesce`, evaluates inside
    :meth:`consensus`, and continues with :meth:`resume`. :meth:`state_dict` holds everything that a strategy keeps
    between steps.

    Args:
        comm: the communicator of all ranks.
        model: this rank's model.
        pause_schedule: when the ranks pause.
    """

    is_asynchronous: ClassVar[bool] = False
    """Whether each rank takes its own number of steps."""
    replicated: ClassVar[bool] = False
    """Whether all ranks hold the same parameters and optimizer state after every step, which a checkpoint then stores
    only once.
    """
    sends_whole_gradients: ClassVar[bool] = False
    """Whether each step all-reduces the gradients. Beside that, an occasional message of their size costs little."""
    has_center: ClassVar[bool] = False
    """Whether the consensus model is a center variable, which takes no steps and so has no weight average."""
    has_fixed_layout: ClassVar[bool] = False
    """Whether its messages have a place for each of the :func:`weights_and_buffers` that it was built with."""

    def __init__(self, comm: Communicator, model: nn.Module, pause_schedule: PauseSchedule) -> None:
        self.comm = comm
        self.shard_comm: Communicator = SingleProcess()
        """The ranks that hold the shards of this rank's model. They all call it equally often."""
        self.batch_norms = SyncBatchNorms()
        """Synchronizes SyncBatchNorm over :attr:`step_comm`, where a run has set it."""
        self.model = model
        self.pause_schedule = pause_schedule
        self.num_workers = comm.size
        """Number of ranks that train."""
        self.is_worker = True
        """Whether this rank trains. A dedicated parameter server calls :meth:`serve` instead of making steps."""
        self.mixing_steps = math.inf
        """The ``tau`` of the local SGD that keeps the ranks' weights as close together; `auto` derives its factor for
        the ranks from it. Only a strategy whose consensus moves by the plain mean of the ranks' own steps sets it.
        """
        self.structure_version = 0
        """Number of times that the model has been pruned."""
        self.loss_scale = 1.0
        """The factor on the loss in the coming backward passes. A loop that scales the loss sets it."""
        self.repeats_passes = False
        """Whether a closure may call :meth:`after_backward` several times in the coming step."""
        self.changes_gradients = self.replicated
        """Whether :meth:`after_backward` changes the gradients, so that it must precede all methods that read them."""
        self.counters = ExchangeCounters(mass=1.0 / comm.size)
        self.consensus_errors: list[tuple[int, float]] = []
        """(step, estimate of sum_m ||w_m - mean(w)||^2) since the engine last read them; the same on every rank."""
        self._stop_vote: PendingMax | None = None
        self._stop_deferred = False
        self._hooks: list[RemovableHandle] = []
        """A subclass's hooks on the model. :meth:`close` removes them."""
        self._spectral_norms = spectral_norms(model)
        self._bindings = BufferBindings(model)
        self._buffer_shapes = _buffer_shapes(model)
        self.buffers = SharedBuffers(comm, model, self._average_statistics if self.replicated else None)
        """The buffers that follow one rank, and are never averaged."""

    @property
    def has_other_weights(self) -> bool:
        """Whether training depends on weights that differ from this rank's, so that it can restart only at a pause."""
        return not self.replicated and self.comm.size > 1

    @property
    def step_comm(self) -> Communicator:
        """The ranks whose gradients are averaged in every step."""
        return self.comm if self.replicated else self.shard_comm

    def before_backward(self, *, last: bool) -> None:
        """Prepare for a backward pass. ``last``: it is the last one of a gradient accumulation step."""

    def after_backward(self) -> None:
        """Communicate between the last backward pass of a step and the optimizer step."""

    @abstractmethod
    def after_step(self, step: int) -> None:
        """Communicate after optimizer step number ``step`` (from 1)."""

    def share_buffers(self, step: int, *, has_trained: bool = True) -> None:
        """Match the ranks' changing buffers after :meth:`after_step`, if that is due.

        Args:
            step: this rank's step count.
            has_trained: False on a rank that only takes part in the step's exchange.
        """
        if not self.buffers.is_needed:
            return
        if has_trained:
            self.buffers.note_step()
        if self._shares_buffers_after(step):
            with self._count_blocked_time():
                self.buffers.share()

    def _shares_buffers_after(self, step: int) -> bool:
        """Return whether buffers are sent after a step. The first is one: it may have set them from its batch."""
        return step == 1 or self._exchanges_after(step)

    def _exchanges_after(self, step: int) -> bool:
        """Return whether all ranks communicate after this step."""
        if self.replicated or math.isinf(self.mixing_steps):
            return True
        return step % max(1, round(self.mixing_steps)) == 0

    def _average_statistics(self, values: list[torch.Tensor]) -> None:
        for flat in self._coalesce(values).flats(values):
            self.comm.start_mean(flat, "average running statistics").wait()

    def serve(self) -> None:
        """Serve the workers briefly. Called on a rank that does not train."""
        raise AssertionError("this rank trains")

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or resume after a pause. Collective.

        Args:
            epoch: the current epoch, from 0.
            step: this rank's step count.
        """
        self.pause_schedule.resume(epoch, step * self.comm.size)
        self._start_buffers()

    def _start_buffers(self) -> None:
        # Synchronous ranks with their own weights keep their own buffers, or a checkpoint would change the result.
        self.buffers.start(shares_changing=self.replicated or self.is_asynchronous)

    def check_pause(self, step: int, *, requested: bool) -> Pause | None:
        """Return why the ranks pause after this step, or None if they continue. The result is the same on all ranks.

        Args:
            step: this rank's step count.
            requested: whether this rank has been asked to stop.
        """
        stop = self._stop_deferred or self._vote_on_stop(step, requested=requested)
        pause = self.pause_schedule.due_pause(step * self.comm.size, stop=stop)
        # With epochs of 2, 4 or 8 steps, every further vote would also be read at the end of one.
        self._stop_deferred = stop and pause is Pause.EPOCH and self.comm.size > 1
        return pause

    def global_step(self, step: int) -> int:
        """Return the run's step count, given this rank's."""
        return step

    def _vote_on_stop(self, step: int, *, requested: bool) -> bool:
        """Return whether the ranks stop after this step. All ranks get True at the same step."""
        if self.comm.size == 1:
            return requested
        if step % STOP_VOTE_EVERY:
            return False
        vote = 0 if self._stop_vote is None else self._stop_vote.wait()
        self._stop_vote = None
        if vote == _STOP:
            return True
        if vote == _HAS_WRITTEN:
            self.buffers.find_changes()
        own = _STOP if requested else _HAS_WRITTEN * self.buffers.has_unseen_writes()
        self._stop_vote = self.comm.start_max(own, "agree on whether to stop")
        return False

    def quiesce(self) -> None:
        """Complete all communication in flight, so that the state can be saved. Collective."""
        self.buffers.find_changes()
        self._check_layout()
        if self.replicated or self.is_asynchronous:
            self.buffers.take_from_source()

    def _check_layout(self) -> None:
        """Raise RunError if training has added or resized a buffer for which the messages have no place."""
        if not self.has_fixed_layout or not self.buffers.changing:
            return
        shapes = _buffer_shapes(self.model)
        for name in sorted(self.buffers.changing):
            if shapes.get(name) != self._buffer_shapes.get(name):
                raise RunError(
                    f"training has created or resized the buffer {name}, but the messages of this exchange have a "
                    f"fixed layout; register it with its final shape in __init__ or with persistent=False, or set "
                    f"exchange.name to sync, local_sgd, gossip or async_mean"
                )

    def slow_rounds_warning(self) -> str | None:
        """Return a warning, the same on all ranks, if messages take too many steps. Collective, at a pause."""
        return None

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Temporarily load the consensus model into the local one. Collective.

        The consensus model represents all ranks. By default it is the mean of their weights and running statistics,
        with one rank's other buffers. On exit each rank gets its own values back, bit for bit.
        """
        if self.comm.size == 1:
            yield
            return
        values = self.rank_local_tensors()
        # The merge is inside too: if a rank fails halfway, the survivors continue with their own models.
        with (
            preserve_values(values + self._spectral_vectors(), offload=True),
            nullcontext() if self.replicated else self.buffers.following_source(),
        ):
            self._merge(values, self._to_consensus)
            yield

    def merge_weight_averages(self, values: list[torch.Tensor]) -> None:
        """Merge the ranks' weight averages (EMA, SWA), in place. Collective.

        Args:
            values: the :meth:`rank_local_tensors`, after each rank has loaded its weight average into its model.
                Strategies do not exchange these averages during training.
        """
        self._merge(values, self._average_over_workers if self.has_center else self._to_consensus)
        self.buffers.take_from_source()

    def rank_local_tensors(self) -> list[torch.Tensor]:
        """Return the model's tensors that may differ between ranks."""
        if self.has_fixed_layout:
            return weights_and_buffers(self.model)
        weights = [] if self.replicated else list(named_weights(self.model).values())
        return weights + mixed_buffers(self.model)

    def _spectral_vectors(self) -> list[torch.Tensor]:
        return [real_view(vector) for norm in self._spectral_norms for vector in norm.vectors]

    def _merge(self, values: list[torch.Tensor], merge: Callable[[list[torch.Tensor]], None]) -> None:
        """Merge the ranks' values by the rule of :mod:`structlearn.torch_utils.averaging_rules`. Collective."""
        if not values:
            return
        untrained, vectors = UntrainedTensors(self.model), self._spectral_vectors()
        same = same_on_all_ranks([*(each for each in values if each in untrained), *vectors], self.comm)
        constants = [each.clone() for each in same]
        precise = [upcast(each) for each in values]
        merge(precise)
        for value, merged in zip(values, precise, strict=True):
            if merged is not value:
                value.copy_(merged)
        copy_all(same, constants)
        self._merge_spectral_vectors({each.data_ptr() for each in same})

    def _merge_spectral_vectors(self, same: set[int]) -> None:
        """Refit spectral norm's vectors to the merged weights, except those at the addresses ``same``. Collective."""
        for norm in self._spectral_norms:
            if not all(vector.data_ptr() in same for vector in norm.vectors):
                norm.refit()

    def _to_consensus(self, values: list[torch.Tensor]) -> None:
        """Replace values by those of the consensus model."""
        self._average(self._coalesce(values), values, "evaluate the mean of all ranks")

    def _average_over_workers(self, values: list[torch.Tensor]) -> None:
        """Average values over the ranks that train, in place."""
        if not self.is_worker:
            torch.foreach.zero_(values)
        self._average(self._coalesce(values), values, "merge the ranks' weight averages")
        if self.num_workers < self.comm.size:
            torch.foreach.mul_(values, self.comm.size / self.num_workers)

    def restructure(self, carry: CutTransform) -> None:
        """Prune the strategy's own tensors, after the model and the optimizer state have been pruned.

        Called on all ranks at a pause, with no communication in flight. It never waits for another rank.

        Args:
            carry: applies the same pruning step to other copies of the model.
        """
        self.structure_version += 1
        self._bindings = BufferBindings(self.model)
        self._buffer_shapes = _buffer_shapes(self.model)

    def reset_to_model(self) -> None:
        """Restart from the weights that all ranks have just been given. Called on all ranks at a pause."""

    def restart_from_workers(self) -> None:
        """Give all ranks the mean of the workers' weights, and forget any other copy. Collective, at a pause."""
        values = self.rank_local_tensors()
        changed = values + self._spectral_vectors()
        with preserve_values(changed):  # if a rank fails halfway, the survivors continue with their own models
            self.merge_weight_averages(values)
            merged = [each.clone() for each in changed]
        copy_all(changed, merged)
        self.reset_to_model()

    def slices(self, values: list[torch.Tensor]) -> list[list[torch.Tensor]]:
        """Split a model's :func:`weights_and_buffers` into views, one list for each of :meth:`consensus_weights`."""
        return [values]

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state: its counters, and whatever a subclass adds."""
        changing = {"changing_buffers": sorted(self.buffers.changing)} if self.buffers.changing else {}
        return {"counters": dict(vars(self.counters)), **changing}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned."""
        self.counters = ExchangeCounters(**state["counters"])
        self.buffers.changing = set(state.get("changing_buffers", ())) if self.buffers.is_needed else set()

    def inherit_states(self, states: Iterator[Mapping[str, Any]], ranks: int) -> None:
        """Take over what must not be lost when a run resumes with other ranks or another strategy. Not collective.

        Called on all ranks in place of :meth:`load_state_dict`, once the model is pruned and holds the consensus.

        Args:
            states: the :meth:`state_dict` of each earlier rank, in rank order, possibly of another strategy. A
                tensor is read from disk whenever it is looked up.
            ranks: their number.
        """

    def consensus_weights(self, state: dict[str, Any], rank: int, ranks: int) -> list[float]:
        """Return the weight of a rank's model in the consensus model, one number per slice.

        Args:
            state: the rank's :meth:`state_dict`.
            rank: the rank.
            ranks: the world size when the state was saved.
        """
        return [1 / ranks]

    def copy_center_into(self, state: dict[str, Any], values: list[torch.Tensor]) -> None:
        """Copy the center variable into values, for strategies that have one.

        Args:
            state: rank 0's :meth:`state_dict`.
            values: as returned by :func:`weights_and_buffers`.
        """

    def local_step_count(self, total: int) -> int:
        """Return this rank's share of the ``total`` steps that all workers have made.

        Synchronous ranks have equal step counts, so the remainder is dropped.
        """
        return total // self.num_workers

    def abandon_communication(self) -> None:
        """Abandon all communication in flight after a rank failure, and keep the local state."""

    def state_after_rank_loss(
        self, states: Sequence[dict[str, Any]], rank: int, ranks: int
    ) -> tuple[dict[str, Any], float]:
        """Return (the new state of one survivor, the fraction of the total push-sum weight that was lost).

        Args:
            states: the :meth:`state_dict` of each survivor.
            rank: the survivor's index in ``states``.
            ranks: the world size before the failure.
        """
        raise AssertionError("the configuration checks allow rank loss only with strategies that support it")

    def close(self) -> None:
        """Shut down, once the run has ended on every rank. Collective."""
        if self._stop_vote is not None:
            self._stop_vote.wait()
            self._stop_vote = None
        self._remove_hooks()

    def _remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def _coalesce(self, values: list[torch.Tensor]) -> CoalescedTensors:
        """Return a coalescing buffer for averaging values over the ranks."""
        comm, device = self.comm, values[0].device
        return CoalescedTensors(
            values, comm.size, direct=comm.supports_device(device), dtype=message_dtype(self.model, values),
            stream_ordered=comm.is_stream_ordered(device),
        )  # fmt: skip

    @contextmanager
    def _through_host(self, values: list[torch.Tensor]) -> Iterator[torch.Tensor]:
        """Yield values as one flat host tensor for a blocking collective, and copy the result back."""
        buffer = FlatBuffer(values, dtype=message_dtype(self.model, values))
        flat = buffer.pack(values)
        with self._count_blocked_time():
            yield flat
        buffer.unpack(values)

    def _host_parts(self, values: list[torch.Tensor]) -> Iterator[torch.Tensor]:
        """Yield a whole model as :meth:`_through_host` does, in parts of limited size."""
        for part in split_for_packing(values):
            with self._through_host(part) as flat:
                yield flat

    def _update_spectral_norms(self) -> None:
        """Run spectral norm's power iteration on weights that were just mixed."""
        for norm in self._spectral_norms:
            norm.iterate()

    def _average(self, coalesced: CoalescedTensors, values: list[torch.Tensor], label: str) -> None:
        """Average values over the ranks, in place."""
        with torch.no_grad():
            for flat in coalesced.flats(values):
                with self._count_blocked_time():
                    self.comm.start_mean(flat, label).wait()  # takes half as long as a sum and a division

    @contextmanager
    def _count_blocked_time(self) -> Iterator[None]:
        """Add the time spent in this context to ``seconds_blocked``."""
        start = time.perf_counter()
        try:
            yield
        finally:
            self.counters.seconds_blocked += time.perf_counter() - start


def _buffer_shapes(model: nn.Module) -> dict[str, torch.Size]:
    return {name: buffer.shape for name, buffer in averaged_buffers(model).items()}
