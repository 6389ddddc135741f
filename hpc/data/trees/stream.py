"""A user's stream: an iterable that can be started again, such as torch's or Hugging Face's ``IterableDataset``.

Training sees one endless sequence of samples: pass 0 of the stream, then pass 1, and so on, without the held-out
samples. A *position* is an index into that sequence. Every rank reads all of it, and keeps its own slices.
"""

import copy
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final, NoReturn

import numpy as np
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.data.dataset import PartName, split_of
from structlearn.hpc.data.lazy_samples import Samples
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.reading.thread_rng import ThreadLocalRng
from structlearn.hpc.data.sample_hashing import Keys
from structlearn.hpc.data.trees.batcher import Batcher
from structlearn.hpc.data.trees.tree_hash import VARIES, Checksums, entry_checksums, hash_tree, split_sample
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.migrations.stream_bookmark import upgrade_pass_state
from structlearn.torch_utils.restore_state import get_python_rng_states, set_python_rng_states
from structlearn.torch_utils.seeding import seed_for

CHUNK: Final = 64
"""Samples that are read at once where they are only counted, hashed or skipped."""
RESTART_ADVICE: Final = "its __iter__ must start again from the beginning each time that it is called"
_NODE_ADVICE: Final = "; give WebDataset nodesplitter=None, since the run shards the samples itself"


def is_stream(value: Any) -> bool:
    """Return whether an object yields samples one by one, from its start each time."""
    if isinstance(value, IterableDataset):
        return True
    by_index = hasattr(value, "__len__") and hasattr(value, "__getitem__")
    return hasattr(value, "__iter__") and not (by_index or isinstance(value, Iterator | DataLoader | Mapping | set))


class StreamStart:
    """The state of a stream before it was first read. A loaded state may apply to every later pass, and this undoes it.

    Attributes:
        state: that state; None if the stream has none.
        is_needed: whether each pass must begin by loading it.
    """

    def __init__(self, dataset: Any = None) -> None:
        self.state, self.is_needed = None, False
        if hasattr(dataset, "load_state_dict"):
            with suppress(Exception):  # it may have a state only while it is read
                self.state = copy.deepcopy(dataset.state_dict())

    def restore(self, dataset: Any) -> None:
        """Load the state, if there is one."""
        if self.state is not None:
            with suppress(Exception):  # a stream that loads no state has none to undo
                dataset.load_state_dict(copy.deepcopy(self.state))


@dataclass(frozen=True, eq=False)
class UserStream:
    """A user's stream, with the part of the data that it holds.

    Attributes:
        fixed_epoch: what ``set_epoch`` gets before every pass; None: the number of the pass.
        start: the state with which a training stream came.
    """

    dataset: Any
    part: PartName
    batcher: Batcher
    fixed_epoch: int | None = None
    start: StreamStart = field(default_factory=StreamStart)

    def declared_length(self) -> int | None:
        """Return the stream's ``__len__``, if it has one."""
        try:
            return len(self.dataset)
        except TypeError, NotImplementedError:
            return None

    def chunks(self, limit: int, number: int = 0, size: int = CHUNK) -> Iterator[list[Any]]:
        """Yield the first `limit` samples of a pass in lists of `size`, in a reader thread.

        Raises:
            ConfigError: it has none.
        """
        opened = StreamPass(self, number)
        while samples := opened.take(min(size, limit - opened.count)):
            yield samples
        if not opened.count:
            raise ConfigError(
                f"{self.batcher.name} returned no samples for {self.part!r}; a stream must have some, and "
                f"{RESTART_ADVICE}"
            )

    def first_samples(self, limit: int, number: int = 0) -> list[Any]:
        """Return the first samples of a pass."""
        return self.batcher.reader.call(lambda: [each for chunk in self.chunks(limit, number) for each in chunk])

    def hash_samples(self, limit: int, number: int = 0) -> list[int]:
        """Return a hash of each of the first samples of a pass."""

        def read() -> list[int]:
            return [hash_tree(sample) for chunk in self.chunks(limit, number) for sample in chunk]

        return self.batcher.reader.call(read)


class EpochRefusedError(RunError):
    """A stream can be read only at epoch 0. So it is after ``take`` or ``skip`` under datasets 5.0, but not 5.2."""


class StreamPass:
    """One pass over a stream, with random generators of its own that depend only on the seed and on its number.

    Attributes:
        count: number of samples that have been taken.
    """

    def __init__(self, stream: UserStream, number: int) -> None:
        self._stream, self._number, self.count = stream, number, 0
        self._samples: Iterator[Any] | None = None
        self._ended = False
        self._loaded: Any = None
        key = ("train", "valid", "test").index(split_of(stream.part))
        self._torch_rng = ThreadLocalRng(seed_for(stream.batcher.seed, "data", key, number))
        self._states = get_python_rng_states()

    def take(self, count: int) -> list[Any]:
        """Return the next samples; fewer at the end. Raises RunError if the stream raises an error."""
        stream, reader, samples = self._stream, self._stream.batcher.reader, list[Any]()
        if self._ended:
            return samples
        set_python_rng_states(*self._states)
        try:
            with self._torch_rng.activate():
                if self._samples is None:
                    self._samples = self._open()
                for sample in islice(self._samples, count):
                    samples.append(sample)
                    reader.report_progress()
        except Exception as error:
            kind = EpochRefusedError if type(error).__name__ == "DataSourcesShufflingDisallowed" else RunError
            raise kind(
                f"{stream.batcher.name}: sample {self.count + len(samples)} of the stream {stream.part!r} cannot be "
                f"read: {describe_user_error(error)}{_NODE_ADVICE if 'nodesplitter' in str(error) else ''}"
            ) from error
        self._states, self._ended = get_python_rng_states(), len(samples) < count
        self.count += len(samples)
        return samples

    def _open(self) -> Iterator[Any]:
        stream = self._stream
        if stream.start.is_needed:  # before the epoch is set, which may be a part of the state
            stream.start.restore(stream.dataset)
        if hasattr(stream.dataset, "set_epoch"):
            stream.dataset.set_epoch(self._number if stream.fixed_epoch is None else stream.fixed_epoch)
        if self._loaded is not None:
            stream.dataset.load_state_dict(self._loaded)
        samples: Iterator[Any] = iter(stream.dataset)
        return samples

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the user's stream and of its random generators."""
        python_state, (name, key, *rest) = self._states
        return {
            "stream": self._stream.dataset.state_dict(),
            "count": self.count,
            "ended": self._ended,
            "python": python_state,
            "numpy": (name, key.tolist(), *rest),
            "torch": self._torch_rng.state_dict(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Let a pass that has not been read continue from the result of :meth:`state_dict`."""
        state = upgrade_pass_state(state)
        self._loaded, self.count, self._ended = state["stream"], state["count"], state["ended"]
        self._states = state["python"], state["numpy"]
        self._torch_rng.load_state_dict(state["torch"])


@dataclass(frozen=True, eq=False)
class StreamSamples(Samples):
    """The training samples of a stream.

    Attributes:
        stream: the stream.
        length: samples in a pass, which sets the length of an epoch; an estimate if it is not needed.
        held_keys: hashes of samples that are held out, wherever they occur.
        held_indices: indices in each pass that are held out, for samples that their hash does not identify.
        skipped_keys: hashes of the samples in the user's own held-out parts, which have their own fingerprints.
        limit: number of samples after which a pass ends; None: at the stream's end.
        repeatable: whether a pass depends on its number only, so that earlier passes need not be replayed.
        head: the first samples, for the calibration of a model.
        checksum: the fingerprint, if it is not that of `head`.
        starts: a few first samples of pass 0, for each time that the split has read them.
    """

    stream: UserStream
    length: int
    held_keys: frozenset[int] = frozenset()
    held_indices: frozenset[int] = frozenset()
    skipped_keys: frozenset[int] = frozenset()
    limit: int | None = None
    repeatable: bool = False
    head: list[Any] = field(default_factory=list)
    checksum: str = ""
    starts: tuple[list[Any], ...] = ()

    is_tree = True
    is_stream = True

    def __len__(self) -> int:
        return self.length

    @property
    def batcher(self) -> Batcher:
        """What makes the batches."""
        return self.stream.batcher

    @property
    def reader(self) -> ReaderThreads:
        """The thread in which the user's code runs."""
        return self.batcher.reader

    @property
    def has_soft_labels(self) -> bool:
        """Whether the samples or the collate function have them."""
        return bool(self.batcher.soft_classes)

    def select(self, index: Tensor, /) -> NoReturn:
        """Raise RunError: a stream has no samples by index."""
        raise RunError(
            f"{self.batcher.name} returned a stream, from which {len(index)} samples cannot be drawn by index; take "
            f"its validation or test samples, or return a dataset with a length and samples by index"
        )

    def fingerprint(self) -> str:
        """Return a string that changes with the first samples, and with those that are held out."""
        return self.checksum or f"{hash_tree((self.head, sorted(self.held_keys), sorted(self.held_indices))):016x}"

    def checksum_readings(self) -> Iterator[Checksums]:
        """Yield the checksums of the first samples. Two need no pass, which would change a stream that counts them."""
        of_head = {"fingerprint": self.fingerprint() if self.repeatable else VARIES}
        for start in self.starts:
            yield entry_checksums(start) | of_head
        heads = set[int]()
        while True:
            head = self.stream.first_samples(max(len(self.head), len(self.starts[0])))
            heads.add(hash_tree(head))
            yield entry_checksums(head[: len(self.starts[0])]) | (
                of_head if len(heads) == 1 else {"fingerprint": VARIES}
            )

    def sample_keys(self) -> Keys:
        """Return a hash of the inputs of each of the first samples. The others are not known."""
        return np.array([hash_tree(split_sample(each)[0]) for each in self.head], np.uint64)
