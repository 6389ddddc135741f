"""A user's stream: an iterable that can be started again, such as torch's or Hugging Face's ``IterableDataset``.

Training sees one endless sequence of samples: pass 0 of the stream, then pass 1, and so on, without the held-out
samples. A *position* is an index into that sequence. Every rank reads all of it, and keeps its own slices.
"""

import random
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final, NamedTuple, NoReturn

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.data.dataset import PartName
from structlearn.hpc.data.lazy_samples import Samples
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.sample_hashing import Keys
from structlearn.hpc.data.trees.batcher import Batcher
from structlearn.hpc.data.trees.tree_hash import hash_tree, split_sample
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.torch_utils.seeding import make_generator, seed_for

CHUNK: Final = 64
"""Samples that are read at once where they are only counted, hashed or skipped."""
MAX_SKIPPED_SAMPLES: Final = 100_000
"""Held-out samples in a row after which a stream is taken to have no others."""
SHUFFLED_SAMPLES: Final = 1000
"""Samples that are shuffled at once in a stream with a fixed epoch; Hugging Face's buffer has as many."""
RESTART_ADVICE: Final = "its __iter__ must start again from the beginning each time that it is called"


def is_stream(value: Any) -> bool:
    """Return whether an object yields samples one by one, from its start each time."""
    if isinstance(value, IterableDataset):
        return True
    by_index = hasattr(value, "__len__") and hasattr(value, "__getitem__")
    return hasattr(value, "__iter__") and not (by_index or isinstance(value, Iterator | DataLoader | Mapping | set))


@dataclass(frozen=True, eq=False)
class UserStream:
    """A user's stream, with the part of the data that it holds.

    Attributes:
        fixed_epoch: what ``set_epoch`` gets before every pass; None: the number of the pass.
    """

    dataset: Any
    part: PartName
    batcher: Batcher
    fixed_epoch: int | None = None

    def declared_length(self) -> int | None:
        """Return the stream's ``__len__``, if it has one."""
        try:
            return len(self.dataset)
        except (TypeError, NotImplementedError):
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

    def hash_samples(self, limit: int, number: int = 0, until: frozenset[int] = frozenset()) -> list[int]:
        """Return a hash of each of the first samples of a pass. Stop after a chunk that has one of `until`."""

        def read() -> list[int]:
            keys = list[int]()
            for chunk in self.chunks(limit, number):
                keys += map(hash_tree, chunk)
                if not until.isdisjoint(keys[-len(chunk) :]):
                    break
            return keys

        return self.batcher.reader.call(read)


class StreamPass:
    """One pass over a stream, with random generators of its own that depend only on the seed and on its number.

    Attributes:
        count: number of samples that have been taken.
    """

    def __init__(self, stream: UserStream, number: int) -> None:
        self._stream, self._number, self.count = stream, number, 0
        self._samples: Iterator[Any] | None = None
        self._ended = False
        key = ("train", "valid", "test").index(stream.part)
        self._torch_rng = stream.batcher.reader.seeded(seed_for(stream.batcher.seed, "data", key, number))
        self._states = _rng_states()

    def take(self, count: int) -> list[Any]:
        """Return the next samples; fewer at the end. Raises RunError if the stream raises an error."""
        stream, reader, samples = self._stream, self._stream.batcher.reader, list[Any]()
        if self._ended:
            return samples
        python_state, numpy_state, torch_state = self._states
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002 - users draw from it
        if reader.exclusive:
            torch.set_rng_state(torch_state)
        try:
            with self._torch_rng:
                if self._samples is None:
                    if hasattr(stream.dataset, "set_epoch"):
                        stream.dataset.set_epoch(self._number if stream.fixed_epoch is None else stream.fixed_epoch)
                    self._samples = iter(stream.dataset)
                for sample in islice(self._samples, count):
                    samples.append(sample)
                    reader.report_progress()
        except Exception as error:
            raise RunError(
                f"{stream.batcher.name}: sample {self.count + len(samples)} of the stream {stream.part!r} cannot be "
                f"read: {describe_user_error(error)}"
            ) from error
        self._states, self._ended = _rng_states(), len(samples) < count
        self.count += len(samples)
        return samples


def _rng_states() -> tuple[Any, Any, Tensor]:
    return random.getstate(), np.random.get_state(), torch.get_rng_state()  # noqa: NPY002 - users draw from it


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

    def select(self, index: Tensor, /) -> NoReturn:
        """Raise RunError: a stream has no samples by index."""
        raise RunError(
            f"{self.batcher.name} returned a stream, from which {len(index)} samples cannot be drawn by index; take "
            f"its validation or test samples, or return a dataset with a length and samples by index"
        )

    def fingerprint(self) -> str:
        """Return a string that changes with the first samples, and with those that are held out."""
        return self.checksum or f"{hash_tree((self.head, sorted(self.held_keys), sorted(self.held_indices))):016x}"

    def sample_keys(self) -> Keys:
        """Return a hash of the inputs of each of the first samples. The others are not known."""
        return np.array([hash_tree(split_sample(each)[0]) for each in self.head], np.uint64)

    def is_held_out(self, sample: Any, index: int) -> bool:
        """Return whether the sample with this index in its pass is kept from training."""
        if index in self.held_indices:
            return True
        if not self.held_keys and not self.skipped_keys:
            return False
        key = hash_tree(sample)
        return key in self.held_keys or key in self.skipped_keys


class PassStart(NamedTuple):
    """The number of a pass, and the position of its first sample."""

    number: int = 0
    position: int = 0


class StreamCursor:
    """Reads training samples by position, in a reader thread. Going back means replaying a pass."""

    def __init__(self, samples: StreamSamples) -> None:
        self._samples = samples
        self._pass: StreamPass | None = None
        self._start, self._position, self._skipped = PassStart(), 0, 0
        self._waiting: list[Any] = []

    def read(self, position: int, count: int, known: PassStart) -> tuple[list[Any], PassStart]:
        """Return the samples from a position on, and the pass of the last one.

        Args:
            position: the position of the first sample.
            count: number of samples.
            known: a pass whose start is known; it saves replaying the earlier ones.
        """
        nearest = known if self._samples.repeatable and known.position <= position else PassStart()
        if not nearest.position <= self._position <= position:
            self._begin(nearest)
        while self._position < position:
            self._take(min(CHUNK, position - self._position))
        samples: list[Any] = []
        while len(samples) < count:
            samples += self._take(count - len(samples))
        return samples, self._start

    def _begin(self, start: PassStart) -> None:
        self._pass, self._start, self._position = None, start, start.position
        self._waiting = []

    def _take(self, count: int) -> list[Any]:
        """Return at most `count` samples. The later passes of a stream with a fixed epoch are shuffled in blocks."""
        stream, number = self._samples.stream, self._start.number
        if not self._waiting and stream.fixed_epoch is not None and number > 0:
            block = self._read_block(SHUFFLED_SAMPLES)
            order = make_generator(stream.batcher.seed, "order", number, self._position).permutation(len(block))
            self._waiting = [block[index] for index in order]
        elif not self._waiting:
            self._waiting = self._read_block(count)
        samples, self._waiting = self._waiting[:count], self._waiting[count:]
        self._position += len(samples)
        return samples

    def _read_block(self, count: int) -> list[Any]:
        """Read at most `count` samples. At the end of a pass there are none, and the next pass begins."""
        source = self._samples
        self._pass = self._pass or StreamPass(source.stream, self._start.number)
        first, done = self._pass.count, self._position - self._start.position
        read = self._pass.take(count if source.limit is None else min(count, source.limit - done))
        samples = [each for index, each in enumerate(read, first) if not source.is_held_out(each, index)]
        self._skipped = 0 if samples else self._skipped + len(read)
        if not (read or done) or self._skipped > MAX_SKIPPED_SAMPLES:
            raise RunError(
                f"{source.batcher.name}: pass {self._start.number} of the stream has no more samples to train on; "
                f"{RESTART_ADVICE}"
            )
        if not read:
            self._begin(PassStart(self._start.number + 1, self._position))
        return samples
