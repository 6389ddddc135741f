"""Call ``set_epoch`` of a user's map-style datasets, as a training loop does before each pass.

The call comes from whoever is about to read a sample, so that it reaches workers, and a batch that is read ahead has
its own epoch. Anything but a training step reads a dataset as it was given: held-out samples may come from the same
object, and must stay the same.
"""

import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final

from torch.utils.data import ConcatDataset, StackDataset

from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.data.reading.own_generators import find_own_generators, seed_own_generators
from structlearn.hpc.data.reading.subsets import is_subset
from structlearn.hpc.data.reading.thread_rng import ThreadLocalRng
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.torch_utils.restore_state import preserve_python_rng_state
from structlearn.torch_utils.seeding import seed_for

_SEED_KEY: Final = 4
"""Key of the seeds of ``set_epoch``. Those below it seed streams and their collate function."""


class _EpochState:
    """The epoch at which a dataset stands.

    Attributes:
        epoch: that epoch; None: the dataset is as it was given.
        readers: the number of threads that rely on it.
        changed: guards both.
    """

    def __init__(self, seed: int) -> None:
        self.epoch: int | None = None
        self.readers = 0
        self.changed = threading.Condition()
        self._seed, self._latest = seed, -1
        self._given_attributes: dict[str, Any] = {}
        self._latest_attributes: dict[str, Any] = {}

    def move(self, dataset: Any, epoch: int | None, report_progress: Callable[[], None]) -> None:
        """Bring the dataset to an epoch.

        No epoch is skipped, since ``set_epoch`` may act only at one of them. On a way back, the attributes that it has
        assigned get their earlier values, since it may count its calls.
        """
        if epoch is None or epoch < self._latest:
            self._call(dataset, epoch or 0)
            if epoch is None:
                _attributes(dataset).update(self._given_attributes)
            self.epoch = epoch
            return
        if self._latest >= 0 and self.epoch != self._latest:
            self._call(dataset, self._latest)
            _attributes(dataset).update(self._latest_attributes)
        for number in range(self._latest + 1, epoch + 1):
            before = dict(_attributes(dataset))
            self._call(dataset, number)
            for name, value in _attributes(dataset).items():
                given = before.get(name, getattr(type(dataset), name, value))  # the class may have its first value
                if value is not given:
                    self._given_attributes.setdefault(name, given)
                    self._latest_attributes[name] = value
            self._latest = number
            report_progress()
        self.epoch = epoch

    def _call(self, dataset: Any, epoch: int) -> None:
        """Call ``set_epoch`` with the same random numbers in each rank and worker."""
        name, length = f"data: {type(dataset).__name__}.set_epoch({epoch})", len(dataset)
        seed = seed_for(self._seed, "data", _SEED_KEY, epoch)
        seed_own_generators(find_own_generators(dataset), seed)
        try:
            with ThreadLocalRng(seed).activate():
                dataset.set_epoch(epoch)
        except Exception as error:
            raise RunError(f"{name} fails: {describe_user_error(error)}") from error
        if len(dataset) != length:
            raise ConfigError(
                f"{name} changes the number of samples from {length:,} to {len(dataset):,}, but a run's split and "
                f"schedule need one length; keep it, and repeat samples in the shorter epochs, or yield them from an "
                f"IterableDataset"
            )


_states: Final[dict[int, _EpochState]] = {}
"""Each dataset's epoch, by its id. It belongs to the object, which several parts, loaders and runs may share."""


def find_epoch_datasets(dataset: Any) -> list[Any]:
    """Return a dataset if it has ``set_epoch``, and otherwise those with it behind subsets and concatenations."""
    if callable(getattr(dataset, "set_epoch", None)):
        return [dataset]
    members: Any = ()
    if isinstance(dataset, ConcatDataset | StackDataset):
        members = dataset.datasets.values() if isinstance(dataset.datasets, dict) else dataset.datasets
    elif is_subset(dataset):
        members = [dataset.dataset]
    found = {id(inner): inner for member in members for inner in find_epoch_datasets(member)}
    return list(found.values())


def has_had_epoch(datasets: Sequence[Any]) -> bool:
    """Return whether ``set_epoch`` of any of these datasets has been called."""
    return any(id(dataset) in _states for dataset in datasets)


@contextmanager
def at_epoch(
    datasets: Sequence[Any], epoch: int | None, seed: int, report_progress: Callable[[], None]
) -> Iterator[None]:
    """Keep datasets at an epoch within the block, in a reader thread.

    It waits for the threads that read another epoch. The deadline for their samples ends that wait, too.

    Args:
        datasets: a result of :func:`find_epoch_datasets`.
        epoch: the epoch of a training step; None: the datasets as they were given.
        seed: the master seed.
        report_progress: called after each epoch that is caught up with.

    Raises:
        RunError: ``set_epoch`` fails, or changes the length.
    """
    with ExitStack() as stack:
        for dataset in sorted(datasets, key=id):  # in one order, so that no two threads wait for each other
            if epoch is not None or id(dataset) in _states:
                stack.enter_context(_holding(dataset, epoch, seed, report_progress))
        yield


@contextmanager
def _holding(dataset: Any, epoch: int | None, seed: int, report_progress: Callable[[], None]) -> Iterator[None]:
    state = _states.get(id(dataset))
    if state is None:
        state = _states.setdefault(id(dataset), _EpochState(seed))
        with suppress(TypeError):  # it has `__slots__`
            weakref.finalize(dataset, _states.pop, id(dataset), None)
    with state.changed:
        state.changed.wait_for(lambda: state.epoch == epoch or not state.readers)
        if state.epoch != epoch:
            state.move(dataset, epoch, report_progress)
        state.readers += 1
    try:
        yield
    finally:
        with state.changed:
            state.readers -= 1
            state.changed.notify_all()


def rewind_epochs(dataset: Any) -> None:
    """Undo what an earlier run in this process has done to a dataset, which a new one must find as it was given."""
    if not _states:
        return
    for member in find_epoch_datasets(dataset):
        state = _states.pop(id(member), None)
        if state is not None and state.epoch is not None:
            with preserve_python_rng_state():
                state.move(member, None, lambda: None)


def _attributes(dataset: Any) -> dict[str, Any]:
    return getattr(dataset, "__dict__", {})
