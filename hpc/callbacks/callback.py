"""The callback interface: hooks around the steps of a run that add measurements to its record."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.data.batch_tree import Batch
from structlearn.hpc.files.record import Record
from structlearn.hpc.task.model_call import ForwardFn
from structlearn.pruning.cut_decision import Decision


class Callback:
    """Base class whose hooks do nothing. Hooks within a step must not synchronize with the device."""

    def before_step(self, step: int, forward: ForwardFn, batch: Batch) -> None:
        """Observe the first batch of step ``step`` (from 1). ``forward`` calls the model as the step will."""

    def after_backward(self, step: int) -> None:
        """Observe a step's gradients: they are complete and exchanged, and no method has changed them yet."""

    def after_step(self, step: int) -> None:
        """Act after step ``step`` of this rank."""

    @contextmanager
    def consensus(self, comm: Communicator) -> Iterator[None]:
        """Extend the consensus of all ranks to model state other than weights, inside this context. Collective."""
        yield

    def after_epoch(self, epoch: int, step: int) -> None:
        """Act after the evaluation of epoch ``epoch`` (from 1), while the model still holds the consensus weights."""

    def decision(self) -> Decision:
        """Return the cut decided at the end of the last epoch, the same on all ranks."""
        return Decision()

    def record(self, record: Record) -> None:
        """Record what was measured since the last call. Used before a checkpoint, and at an epoch's end."""


class CallbackList(Callback):
    """Calls several callbacks in order. At most one of them may decide on cuts."""

    def __init__(self, each: Sequence[Callback]) -> None:
        self.each = list(each)

    def before_step(self, step: int, forward: ForwardFn, batch: Batch) -> None:
        """Call each callback."""
        for each in self.each:
            each.before_step(step, forward, batch)

    def after_backward(self, step: int) -> None:
        """Call each callback."""
        for each in self.each:
            each.after_backward(step)

    def after_step(self, step: int) -> None:
        """Call each callback."""
        for each in self.each:
            each.after_step(step)

    @contextmanager
    def consensus(self, comm: Communicator) -> Iterator[None]:
        """Enter the context of each callback."""
        with ExitStack() as stack:
            for each in self.each:
                stack.enter_context(each.consensus(comm))
            yield

    def after_epoch(self, epoch: int, step: int) -> None:
        """Call each callback."""
        for each in self.each:
            each.after_epoch(epoch, step)

    def decision(self) -> Decision:
        """Return the cut of the callback that has decided on one."""
        return next(filter(None, (each.decision() for each in self.each)), Decision())

    def record(self, record: Record) -> None:
        """Call each callback."""
        for each in self.each:
            each.record(record)
