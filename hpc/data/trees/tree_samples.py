"""Samples of any structure that are read by index: from a map-style dataset, a list, or columns."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import islice
from typing import Any, Final, Literal, Self

import numpy as np
from torch import Tensor
from torch.utils.data import Subset

from structlearn.arguments.even_spacing import evenly_spaced
from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.data.dataset import PartName, split_of
from structlearn.hpc.data.lazy_samples import BatchFormat, LazySamples
from structlearn.hpc.data.reading.dataset_epochs import at_epoch, find_epoch_datasets, has_had_epoch
from structlearn.hpc.data.reading.own_generators import OwnGenerator, seed_own_generators
from structlearn.hpc.data.reading.prefetch import PendingBatch, start_reading
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.data.reading.sample_generators import SampleGenerators
from structlearn.hpc.data.reading.subsets import is_subset
from structlearn.hpc.data.reading.thread_rng import ThreadLocalRng
from structlearn.hpc.data.sample_hashing import Keys, splitmix64
from structlearn.hpc.data.standardization import loss_targets
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.batcher import Batcher, sole_input
from structlearn.hpc.data.trees.columns import Columns
from structlearn.hpc.data.trees.stream import UserStream
from structlearn.hpc.data.trees.tree_hash import Checksums, count_bytes, entry_checksums, hash_tree, split_sample
from structlearn.hpc.data.workers.pool import CHANNELS_PER_WORKER, WorkerJob, WorkerPool
from structlearn.hpc.runtime.errors import RunError
from structlearn.tasks.batch_tree import Batch, map_tensors, split_batch, with_targets
from structlearn.torch_utils.seeding import per_sample_uniforms

FINGERPRINT_SAMPLES: Final = 16
"""Samples of each part that are compared between ranks, and with those of the run that is resumed."""
MAX_HASHED_SAMPLES: Final = 20_000
MAX_HASHED_BYTES: Final = 1 << 26
"""Limits on a dataset that is read once to hash its inputs. Samples of larger ones are recognized by index."""
_PROBED_SAMPLES: Final = 32
_CHUNK: Final = 256
_PART_NUMBERS: Final = {"train": 0, "valid": 1, "test": 2}


def evenly_spaced_indices(samples: int, count: int) -> Indices:
    """Return up to `count` evenly spaced indices below `samples`."""
    return np.array(evenly_spaced(range(samples), count), np.int64)


@dataclass(frozen=True, eq=False)
class TreeSamples(LazySamples):
    """A subset of a dataset whose batches are trees.

    Attributes:
        dataset: an object with a length and samples by index.
        part: the part of the data that it holds.
        batcher: makes the batches.
        indices: the samples' indices in the dataset.
        classes: the class of each sample of the dataset; None if there are none, or they are unknown.
        checksum: the fingerprint, for samples from a stream, whose number depends on ``evaluation.samples``.
        stream: the stream that they were read from, if any.
        is_truncated: whether that stream has further samples.
        make_job: returns the job by which workers read such samples; None: threads read them.
        generators: the user's own generators, which are seeded for each sample.
    """

    dataset: Any
    part: PartName
    batcher: Batcher
    indices: Indices
    classes: Indices | None = None
    checksum: str = ""
    stream: UserStream | None = None
    is_truncated: bool = False
    make_job: Callable[[TreeSamples], WorkerJob] | None = None
    generators: SampleGenerators | None = None

    is_tree = True

    @classmethod
    def of(cls, dataset: Any, part: PartName, batcher: Batcher, checksum: str = "") -> Self:
        """Return all samples of a dataset."""
        return cls(dataset, part, batcher, np.arange(len(dataset)), checksum=checksum)

    def __len__(self) -> int:
        return len(self.indices)

    @property
    def strata(self) -> Indices | None:
        """The class of each sample, if it is known."""
        return None if self.classes is None else self.classes[self.indices]

    @property
    def in_memory(self) -> bool:
        """Whether reading a sample runs none of the user's code."""
        return type(self.dataset) in {list, Columns}

    @property
    def reader(self) -> ReaderThreads:
        """The threads in which the user's code runs."""
        return self.batcher.reader

    @property
    def user_dataset(self) -> Any:
        """The object that the user's function returned."""
        return self.dataset

    @property
    def has_soft_labels(self) -> bool:
        """Whether the samples or the collate function have them."""
        return bool(self.batcher.soft_classes)

    def scored_as(self, part: Literal["valid", "test"]) -> Self:
        """Return the samples with the collate function of a part."""
        return replace(self, batcher=self.batcher.for_part(part))

    def draws_at_random(self) -> bool:
        """Return whether some samples depend on the random generators. One alone would miss a flip half of the time."""
        if self.in_memory or not len(self):
            return False
        index = np.resize(evenly_spaced_indices(len(self), _PROBED_SAMPLES), _PROBED_SAMPLES)
        other = replace(self, batcher=replace(self.batcher, seed=self.batcher.seed + 1))

        def differ() -> bool:
            return any(hash_tree(self.read_samples(i)) != hash_tree(other.read_samples(i)) for i in index[:, None])

        with seeded_global_rngs(0):
            return self.reader.call(differ)

    def uses_torch_generator(self) -> bool:
        """Return whether the dataset draws from torch's generator, or sets it, for the samples of the fingerprint."""

        def read() -> bool:
            rng = ThreadLocalRng(0)
            with self.at_epoch(None), rng.activate():
                for number in self.indices[evenly_spaced_indices(len(self), FINGERPRINT_SAMPLES)].tolist():
                    self.dataset[number]
            return rng.is_used

        return type(self.dataset) not in {list, Columns} and self.reader.call(read)

    @cached_property
    def _epoch_datasets(self) -> list[Any]:
        return find_epoch_datasets(self.dataset)

    def at_epoch(self, epoch: int | None) -> AbstractContextManager[None]:
        """Keep a dataset with ``set_epoch`` at an epoch of training, in a reader thread; None: as it was given."""
        if not self._epoch_datasets:
            return nullcontext()
        return at_epoch(self._epoch_datasets, epoch, self.batcher.seed, self.reader.report_progress)

    @property
    def has_had_epoch(self) -> bool:
        """Whether ``set_epoch`` may have changed the samples, so that `classes` need not be theirs any more."""
        return has_had_epoch(self._epoch_datasets)

    @cached_property
    def _own_generators(self) -> SampleGenerators:
        base = None if self.in_memory else _unwrap_subsets(self.dataset, self.indices[:0])[0]
        return SampleGenerators(base, (self.batcher.collate, self.batcher.training_collate))

    def with_seeded_generators(self) -> Self:
        """Return the same samples, for which the generators of the user's dataset and collate functions are seeded."""
        return replace(self, generators=self._own_generators) if self._own_generators else self

    def as_loaded(self) -> Self:
        """Return the samples as a loader's threads read them. Only checksums leave the user's generators unseeded."""
        return self.with_seeded_generators() if self.batcher.seeds_own_generators else self

    def is_repeatable(self) -> bool:
        """Return whether a loader seeds all that varies in a few samples."""
        if not self.batcher.seeds_own_generators and self.make_job is None:
            return False
        first, again = islice(self.with_seeded_generators().checksum_readings(), 2)
        return first == again

    def select(self, index: Tensor) -> Self:
        """Return the samples with these indices."""
        return replace(self, indices=self.indices[index.numpy()])

    def fingerprint(self) -> str:
        """Return a string that changes with the selection of samples, and with their values.

        It covers all values in memory, and otherwise those of a few samples, and the classes.
        """
        if self.checksum or not len(self):
            return self.checksum
        if self.in_memory:
            values = self.dataset.tree if isinstance(self.dataset, Columns) else self.dataset
        else:
            values = self.batcher.reader.call(
                lambda: self.read_samples(evenly_spaced_indices(len(self), FINGERPRINT_SAMPLES))
            )
        return f"{len(self.dataset)} {hash_tree((self.indices, self.classes, values)):016x}"

    def checksum_readings(self) -> Iterator[Checksums]:
        """Yield the checksums of the selection, and of the entries of a few samples."""
        if not len(self) or (self.in_memory and self.stream is None):
            yield from super().checksum_readings()
            return
        while self.stream is not None:
            yield entry_checksums(self.stream.first_samples(FINGERPRINT_SAMPLES))
        selection = {"selection": f"{hash_tree((len(self.dataset), self.indices, self.classes)):016x}"}
        # A part with fewer samples has them read again.
        index = np.resize(evenly_spaced_indices(len(self), FINGERPRINT_SAMPLES), FINGERPRINT_SAMPLES)
        while True:
            with seeded_global_rngs(0):
                checksums = self.reader.call(lambda: entry_checksums(self.read_samples(index)))
            yield selection | checksums

    def sample_keys(self) -> Keys:
        """Return a hash of each sample's inputs; of its index if they are many, or vary by a generator of their own."""
        if not self.in_memory:
            first, again = islice(self.checksum_readings(), 2)
            if first != again:
                base, index = _unwrap_subsets(self.dataset, self.indices)
                origin = type(base).__name__, len(base), self.classes if base is self.dataset else None
                return splitmix64(index.astype(np.uint64) + np.uint64(hash_tree(origin)))
        keys = self.index_keys()
        return self.hash_inputs() if keys is None else keys

    def index_keys(self) -> Keys | None:
        """Return a hash of each sample's index if the dataset is too large to be read at every start; else None."""
        if self.in_memory:
            return None
        base, index = _unwrap_subsets(self.dataset, self.indices)
        whole = self.of(base, self.part, self.batcher)
        first = split_sample(self.reader.call(lambda: whole.read_samples(np.zeros(1, np.int64)))[0])[0]
        if len(base) > MAX_HASHED_SAMPLES or len(base) * count_bytes(first) > MAX_HASHED_BYTES:
            return splitmix64(index.astype(np.uint64) + np.uint64(hash_tree(first)))
        return None

    def hash_inputs(self) -> Keys:
        """Read all samples, and return a hash of the inputs of each."""
        return self._hash_entries(0)

    def hash_targets(self) -> Keys:
        """Read all samples, and return a hash of the target of each, whatever the run's seed is."""
        return replace(self, batcher=replace(self.batcher, seed=0))._hash_entries(1)  # noqa: SLF001

    def _hash_entries(self, entry: int) -> Keys:
        chunks = np.split(np.arange(len(self)), range(_CHUNK, len(self), _CHUNK))
        samples = (each for chunk in chunks for each in self.read_samples(chunk))
        return self.reader.call(lambda: np.array([hash_tree(split_sample(each)[entry]) for each in samples], np.uint64))

    def start_batch(self, index: Indices, epoch: int | None, threads: ReaderThreads, to: BatchFormat) -> PendingBatch:
        """Start reading a batch."""
        return start_reading(partial(self.as_loaded().read_batch, index, epoch), threads, to.device)

    def batches_for_workers(self, workers: int, *, training: bool) -> int:
        """Return a batch for each channel, since a worker makes whole batches."""
        return 0 if self.make_job is None else CHANNELS_PER_WORKER * workers

    @cached_property
    def _job(self) -> WorkerJob:
        assert self.make_job is not None
        return self.make_job(self)

    def start_in_workers(self, index: Indices, epoch: int | None, workers: WorkerPool, to: BatchFormat) -> PendingBatch:
        """Let a worker read a batch."""
        read = partial(self._read_in_worker, workers, self._job, index, epoch)
        return start_reading(read, workers.start(), to.device)

    def _read_in_worker(self, workers: WorkerPool, job: WorkerJob, index: Indices, epoch: int | None) -> Batch:
        return workers.call(job, self.indices[index], epoch)

    def finish_batch(self, read: Batch, to: BatchFormat, *, training: bool) -> Batch:
        """Scale the inputs and targets of a batch on its device, and give its images their memory format."""
        dtype = self.batcher.conversions.target_type
        if self.batcher.encoding.task == "regression" and dtype is not None:
            read = with_targets(read, loss_targets(split_batch(read)[1], to.scaler, dtype))
        if to.normalizes:
            inputs = sole_input(read)
            read = map_tensors(lambda tensor: (tensor - to.mean).div_(to.std) if tensor is inputs else tensor, read)
        if to.channels_last:
            read = map_tensors(lambda tensor: to.lay_out(tensor) if tensor.is_floating_point() else tensor, read)
        return read

    def read_batch(self, index: Indices, epoch: int | None = None) -> Batch:
        """Read and collate samples, in a reader thread. Random numbers depend on seed, epoch and samples only."""
        chosen = self.indices[index]
        what = f"the batch of {self.part!r} that begins with sample {chosen[0]}"
        training = epoch is not None
        stacks = isinstance(self.batcher.choose_collate(training=training), str)
        if stacks and isinstance(self.dataset, Columns) and self.dataset.has_only_tensors:
            return self.batcher.convert(self.dataset.select_rows(chosen), what, training=training)
        draw = 0 if stacks else self._draws(chosen[:1], epoch)[0][1]
        with self.at_epoch(epoch):  # the collate function may be a method of the dataset
            samples = self.read_samples(index, epoch)
            if not stacks and self.generators is not None:
                self._seed_own_generators(self.generators.of_collates, draw)
            return self.batcher.make_batch(samples, draw, what, training=training)

    def read_samples(self, index: Indices, epoch: int | None = None) -> list[Any]:
        """Read samples, in a reader thread. Raises RunError if the dataset raises an error."""
        chosen, reader = self.indices[index], self.batcher.reader
        reader.report_progress()
        if type(self.dataset) is Columns:
            return self.dataset.read_samples(chosen)
        if self.in_memory:
            return [self.dataset[each] for each in chosen.tolist()]
        base, rows = _unwrap_subsets(self.dataset, chosen)
        draws = [draw for draw, _ in self._draws(chosen, epoch)]
        with self.at_epoch(epoch):
            if callable(getattr(base, "__getitems__", None)):
                return list(self._fetch(base.__getitems__, rows.tolist(), draws[0], chosen[0]))
            fetch = partial(self._fetch, base.__getitem__)
            return list(map(fetch, rows.tolist(), draws, chosen.tolist(), strict=True))

    def describe(self, number: int) -> str:
        """Return the name of a sample of the dataset, for errors."""
        dataset, index = self.dataset, number
        while is_subset(dataset) and len(dataset.indices) == len(dataset):
            dataset, index = dataset.dataset, int(dataset.indices[index])
        whole = f" (index {index} in the dataset of its Subset)" if index != number else ""
        return f"sample {number} of {self.part!r}{whole}"

    def _fetch(self, read: Callable[[Any], Any], rows: int | list[int], draw: int, number: int) -> Any:
        """Call the user's dataset with the seed `draw`. An error names the sample `number`."""
        if self.generators is not None:
            self._seed_own_generators(self.generators.of_row(rows[0] if isinstance(rows, list) else rows), draw)
        try:
            with self.reader.seeded(draw):
                found = list(read(rows)) if isinstance(rows, list) else read(rows)
        except Exception as error:
            batch = "the batch that begins with " if isinstance(rows, list) else ""
            raise RunError(
                f"{self.batcher.name}: {batch}{self.describe(number)} cannot be read: {describe_user_error(error)}"
            ) from error
        self.reader.report_progress()
        return found

    def _seed_own_generators(self, generators: tuple[OwnGenerator, ...], draw: int) -> None:
        # Parts that are generated by their generators alone must not become equal.
        seed_own_generators(generators, draw + _PART_NUMBERS[split_of(self.part)])

    def _draws(self, chosen: Indices, epoch: int | None) -> list[list[int]]:
        """Return two seeds for each sample: to read it, and to collate a batch that begins with it."""
        shares = per_sample_uniforms(self.batcher.seed, "data", 0 if epoch is None else 1 + epoch, chosen, 2)
        draws: list[list[int]] = (shares * 2.0**53).astype(np.int64).tolist()
        return draws


def _unwrap_subsets(dataset: Any, index: Indices) -> tuple[Any, Indices]:
    """Return the dataset behind torch's Subset, and the indices in it. A subclass may change the samples."""
    while type(dataset) is Subset:
        dataset, index = dataset.dataset, np.array([int(dataset.indices[each]) for each in index.tolist()], np.int64)
    return dataset, index
