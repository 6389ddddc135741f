"""The base class of all exchange strategies."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, ClassVar, Final

import torch
from torch import nn

from structlearn.hpc.comm.communicator import Communicator, Pending
from structlearn.hpc.comm.flat import FlatBuffer, copy_all
from structlearn.hpc.comm.parcels import Parcels
from structlearn.hpc.exchange.messages.agenda import Agenda, Pause
from structlearn.hpc.exchange.messages.carry import Carry
from structlearn.hpc.exchange.messages.constants import Untrained, same_on_all_ranks
from structlearn.hpc.exchange.messages.contents import BufferBindings, float_buffers, message_dtype, weights_and_buffers
from structlearn.structure.averaging import real_view
from structlearn.structure.spectral_norm import spectral_norms
from structlearn.structure.wide import wide

# Steps between two agreements on whether to stop. The question is asked at one of these steps and answered at the next.
# So a rank that is less than 4 steps ahead does not wait for the answer, as it would with a collective in every step.
# A stop takes effect within 8 steps.
AGREE_EVERY: Final = 4


@dataclass
class Counters:
    """Counts of what one rank has exchanged so far: a row of the record's /exchange."""

    sent: int = 0
    received: int = 0
    skipped: int = 0
    bytes_sent: int = 0
    mass: float = 1.0
    seconds_blocked: float = 0.0


class Exchange(ABC):
    """A strategy by which ranks exchange gradients or weights.

    The engine calls :meth:`after_backward` and :meth:`after_step` in every step and knows nothing else about
    a strategy. :meth:`state_dict` holds everything that a strategy keeps between steps.

    Args:
        comm: the communicator of all ranks.
        model: this rank's network.
        agenda: when the ranks pause.
    """

    replicated: ClassVar[bool]
    """Whether all ranks hold the same parameters and optimiser state after every step. A checkpoint then holds them
    once."""

    def __init__(self, comm: Communicator, model: nn.Module, agenda: Agenda) -> None:
        self.comm = comm
        self.model = model
        self.agenda = agenda
        self.workers = comm.size
        """Number of ranks that train."""
        self.trains = True
        """Whether this rank trains. One that does not calls :meth:`attend` in place of steps."""
        self.structure = 0
        """Version of the network's structure: the number of times that it has been cut."""
        self.counters = Counters(mass=1.0 / comm.size)
        self.consensus_errors: list[tuple[int, float]] = []
        """(step, estimate of sum_m ||w_m - mean(w)||^2) since the engine last took them; the same on every rank."""
        self._question: Pending | None = None
        self._spectral_norms = spectral_norms(model)
        self._bindings = BufferBindings(model)

    def before_backward(self, *, last: bool) -> None:
        """Prepare for a backward pass; after the last one of a step, the gradients are complete."""

    def after_backward(self) -> None:
        """Exchange between the last backward pass of a step and the optimiser's step."""

    @abstractmethod
    def after_step(self, step: int) -> None:
        """Exchange after the optimiser has made step number ``step`` (from 1)."""

    def attend(self) -> None:
        """Serve the other ranks for a moment. Called on a rank that does not train."""
        raise AssertionError("this rank trains")

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or go on after a pause. Collective.

        Args:
            epoch: the current epoch, from 0.
            step: the steps that this rank has made.
        """
        self.agenda.resume(epoch, step * self.comm.size)

    def pause(self, step: int, *, requested: bool) -> Pause | None:
        """Return why the ranks pause after this step, or None if they go on. All ranks get the same answer.

        Args:
            step: the steps that this rank has made.
            requested: whether this rank has been asked to stop.
        """
        return self.agenda.due(step * self.comm.size, stop=self._stop_agreed(step, requested=requested))

    def made(self, step: int) -> int:
        """Return the step that the run is at when this rank is at ``step``."""
        return step

    def _stop_agreed(self, step: int, *, requested: bool) -> bool:
        """Return whether the ranks stop after this step. All ranks get the same answer, at the same step."""
        if self.comm.size == 1:
            return requested
        if step % AGREE_EVERY:
            return False
        if self._question is not None and self._question.wait():
            self._question = None
            return True
        self._question = self.comm.start_max(int(requested), "agree on whether to stop")
        return False

    def quiesce(self) -> None:
        """Complete all communication under way, so that the state is whole. Collective."""

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Put the consensus network into the model, inside this context. Collective.

        The consensus network represents all ranks: by default it is the mean of their weights and float buffers. On
        exit each rank gets its own values back, bit for bit.
        """
        if self.comm.size == 1:
            yield
            return
        values = self.differing()
        changed = values + self._vectors()
        own = [value.clone() for value in changed]
        try:  # also if a rank is lost halfway: the others go on with their own networks
            self._merge(values, self._agree)
            yield
        finally:
            copy_all(changed, own)

    def unite(self, values: list[torch.Tensor]) -> None:
        """Replace values by what represents all ranks. Collective.

        Args:
            values: the :meth:`differing` ones, after each rank has loaded a running average into its model. That is a
                mean over time, which no strategy exchanges.
        """
        self._merge(values, self._unite)

    def differing(self) -> list[torch.Tensor]:
        """Return the model's values that may differ between ranks."""
        return float_buffers(self.model) if self.replicated else weights_and_buffers(self.model)

    def _vectors(self) -> list[torch.Tensor]:
        return [real_view(vector) for norm in self._spectral_norms for vector in norm.vectors]

    def _merge(self, values: list[torch.Tensor], merge: Callable[[list[torch.Tensor]], None]) -> None:
        """Merge the ranks' values by the rule of :mod:`structlearn.structure.averaging`. Collective."""
        if not values:
            return
        untrained, vectors = Untrained(self.model), self._vectors()
        same = same_on_all_ranks([*(each for each in values if each in untrained), *vectors], self.comm)
        constants = [each.clone() for each in same]
        precise = [wide(each) for each in values]
        merge(precise)
        for value, merged in zip(values, precise, strict=True):
            if merged is not value:
                value.copy_(merged)
        copy_all(same, constants)
        self._merge_vectors({each.data_ptr() for each in same})

    def _merge_vectors(self, same: set[int]) -> None:
        """Fit the vectors of spectral norm to the merged weights, but for those at the addresses `same`. Collective."""
        for norm in self._spectral_norms:
            if not all(vector.data_ptr() in same for vector in norm.vectors):
                norm.refit()

    def _agree(self, values: list[torch.Tensor]) -> None:
        """Replace values by those of the consensus network."""
        self._average(self._parcels(values), values, "evaluate the mean of all ranks")

    def _unite(self, values: list[torch.Tensor]) -> None:
        """Replace the values of each rank's running average by those that represent all ranks."""
        self._agree(values)

    def _mean_of_workers(self, values: list[torch.Tensor]) -> None:
        """Replace values by their mean over the ranks that train."""
        if not self.trains:
            torch._foreach_zero_(values)
        self._average(self._parcels(values), values, "average what ranks hold beside their networks")
        if self.workers < self.comm.size:
            torch._foreach_mul_(values, self.comm.size / self.workers)

    def restructure(self, carry: Carry) -> None:
        """Cut the tensors that the strategy holds, after the network and the optimiser's state have been cut.

        Called by all ranks at a pause, when no communication is under way; no rank waits for another in it.

        Args:
            carry: applies the same cut to networks that are not the rank's own.
        """
        self.structure += 1
        self._bindings = BufferBindings(self.model)

    def start_again(self) -> None:
        """Go on from the weights that all ranks have been given. Called right after :meth:`restructure`."""

    def slices(self, values: list[torch.Tensor]) -> list[list[torch.Tensor]]:
        """Return views of a network's values (:func:`weights_and_buffers`), a list for each of its :meth:`shares`."""
        return [values]

    def state_dict(self) -> dict[str, Any]:
        """Return the exchange state of this rank: its counters, and what a strategy adds."""
        return {"counters": dict(vars(self.counters))}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned."""
        self.counters = Counters(**state["counters"])

    def shares(self, state: dict[str, Any], rank: int, ranks: int) -> list[float]:
        """Return the weight of a rank's network in the consensus network, one number for each slice of it.

        Args:
            state: the rank's :meth:`state_dict`.
            rank: the rank's number.
            ranks: the number of ranks when the state was saved.
        """
        return [1 / ranks]

    def put_centre(self, state: dict[str, Any], values: list[torch.Tensor]) -> None:
        """Copy the consensus network into values, if it is neither one of the ranks' networks nor a mean of them.

        Args:
            state: rank 0's :meth:`state_dict`.
            values: as :func:`weights_and_buffers` returns them.
        """

    def share_out(self, total: int) -> int:
        """Return this rank's part of the steps that all training ranks have made together.

        Ranks in step have made equally many: the remainder counts as not made.
        """
        return total // self.workers

    def let_go(self) -> None:
        """Give up all communication under way after the loss of a rank, and keep what this rank holds."""

    def survive(self, states: Sequence[dict[str, Any]], rank: int, ranks: int) -> tuple[dict[str, Any], float]:
        """Return (the new state of one remaining rank, the part of the whole mass that was lost).

        Args:
            states: the :meth:`state_dict` of each remaining rank.
            rank: the index of the rank in ``states``.
            ranks: the number of ranks before the loss.
        """
        raise AssertionError("structlearn.hpc.config.check lets nothing lose ranks that cannot")

    def close(self) -> None:
        """End the exchange when the run has ended on every rank. Collective."""
        if self._question is not None:
            self._question.wait()
            self._question = None

    def _parcels(self, values: list[torch.Tensor]) -> Parcels:
        """Return parcels for means of values over the ranks."""
        direct = self.comm.takes(values[0].device)
        return Parcels(values, self.comm.size, direct=direct, dtype=message_dtype(self.model, values))

    def _flat_buffer(self, values: list[torch.Tensor]) -> FlatBuffer:
        """Return a buffer on the host for a broadcast or a sum of values."""
        return FlatBuffer(values, dtype=message_dtype(self.model, values))

    def _follow_weights(self) -> None:
        """Let the vectors of spectral norm catch up with weights that were just mixed."""
        for norm in self._spectral_norms:
            norm.iterate()

    def _average(self, parcels: Parcels, values: list[torch.Tensor], what: str) -> None:
        """Replace values by their means over the ranks."""
        with torch.no_grad():
            for flat in parcels.pack(values):
                with self._blocked():
                    self.comm.start_mean(flat, what).wait()  # takes half as long as a sum and a division
            parcels.unpack(values)

    @contextmanager
    def _blocked(self) -> Iterator[None]:
        """Count the seconds spent inside this context, in which this rank waits for others."""
        start = time.perf_counter()
        try:
            yield
        finally:
            self.counters.seconds_blocked += time.perf_counter() - start
