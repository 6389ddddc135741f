"""The base class of the built-in callbacks."""

from collections.abc import Iterator
from contextlib import contextmanager

from structlearn.hpc.callbacks.callback import Callback
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.files.record import Record
from structlearn.pruning.cut_decision import Decision


class RecordingCallback(Callback):
    """A callback whose measurements go into the run's record. Its hooks must not synchronize with the device."""

    def record(self, record: Record) -> None:
        """Record what was measured since the last call. Used before a checkpoint, and at an epoch's end."""

    @contextmanager
    def consensus(self, comm: Communicator) -> Iterator[None]:
        """Extend the consensus of all ranks to model state other than weights, inside this context. Collective."""
        yield

    def decision(self) -> Decision:
        """Return the cut decided at the end of the last epoch, the same on all ranks."""
        return Decision()
