"""The loaders for lazily read samples and for a training stream. Threads or workers read ahead of the step.

A step takes the next ``world_size * accumulate * batch_size`` positions of the stream, and rank r the r-th slice of
them, as in ``batch_loader.py``. Passes follow each other without a gap, so no rank ever runs out of samples.

Rejected: a shard of the stream for each rank. It saves reading, but the batches would depend on the number of ranks,
and shards of unequal length would need a message in every step to agree on the end.
"""

import math
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import cached_property, partial
from itertools import count, islice
from typing import Any, Literal, Self, cast

import numpy as np
import torch

from structlearn.hpc.data.dataset import DataSet, PartName
from structlearn.hpc.data.lazy_samples import BatchFormat, LazySamples
from structlearn.hpc.data.loading.batch_loader import BatchLoader, rank_batches
from structlearn.hpc.data.reading.prefetch import DeviceCopier, read_ahead, start_reading
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.stream import StreamSamples
from structlearn.hpc.data.trees.stream_cursor import Bookmark, PassStart, StreamCursor
from structlearn.hpc.data.trees.tree_samples import TreeSamples
from structlearn.hpc.data.workers.batch_memory import BatchMemory
from structlearn.hpc.data.workers.pool import CHANNELS_PER_WORKER, WorkerPool
from structlearn.hpc.runtime.console import print_notice
from structlearn.tasks.batch_tree import Batch
from structlearn.torch_utils.seeding import seed_for

_COLLATE_KEY = 3
"""Key of the collate function's seeds. Those below it seed the streams of the three parts."""
_Read = tuple[Batch, PassStart]


class PrefetchingLoader(BatchLoader):
    """Load batches of samples that stay on disk or in the user's dataset.

    Args:
        dataset: the samples; all parts are read lazily.
        batch_size: samples per batch.
        device: the device of the batches.
        seed: the master seed.
        rank: this rank's index among the training ranks; None: it does not train and gets no samples.
        world_size: number of training ranks.
        channels_last: return images in torch's channels-last memory format.
        threads: number of reader threads, unless the samples have their own.
        deadline_s: how long those threads may take for a task.
        ahead: number of batches that are prefetched beyond the current one.
        workers: number of processes that make the batches which need the user's code.
    """

    def __init__(
        self,
        dataset: DataSet,
        batch_size: int,
        device: torch.device,
        *,
        seed: int,
        rank: int | None,
        world_size: int,
        channels_last: bool = False,
        threads: int = 1,
        deadline_s: float = math.inf,
        ahead: int = 2,
        workers: int = 0,
    ) -> None:
        super().__init__(len(dataset.train), batch_size, seed=seed, rank=rank, world_size=world_size)
        self._parts = cast("dict[PartName, LazySamples]", dataset.parts())
        scaler = dataset.scaler and dataset.scaler.to(device)
        mean, std = dataset.mean, dataset.std
        normalizes = bool(mean.any() or (std != 1).any())
        self._format = BatchFormat(device, mean.to(device), std.to(device), normalizes, channels_last, scaler)
        self._copier = DeviceCopier(device)
        reader = self._parts["train"].reader
        if reader is None:
            self._threads = ReaderThreads(f"data: {dataset.name}", threads, deadline_s, runs_user_code=False)
            self._ahead = ahead
        else:
            self._threads = reader
            self._ahead = max(ahead, reader.count)
        self.reader_threads, self.workers, self._prefetch = self._threads.count, workers, ahead
        memory = BatchMemory(device, max(ahead, CHANNELS_PER_WORKER * workers) + 3)
        self._pool = WorkerPool(f"data: {dataset.name}", workers, deadline_s, memory)

    def close(self) -> None:
        """End the workers."""
        self._pool.close()

    def epoch_batches(self, epoch: int, start: int = 0) -> Iterator[Batch]:
        """Return the epoch's training batches from step ``start`` on."""
        train, order = self._parts["train"], self._sample_order(epoch, start)
        if self._accumulation_steps == 1 or not train.mixes_with_predecessor:
            return self._read_batches(train, order, epoch)
        # Each batch is a part of a large one. Its first sample's partner is in another part, and is read once more.
        size = self._batch_size * self._accumulation_steps
        if self._own_samples is None:
            large = rank_batches(self._samples, size, seed=self._seed, epoch=epoch, rank=0, world_size=1)
            partners = self._own_batches(np.roll(large, 1, axis=1).reshape(-1), start)[:, :1]
        else:
            partners = np.roll(order.reshape(-1, size), 1, axis=1).reshape(order.shape)[:, :1]
        batches = self._read_batches(train, np.hstack([partners, order]), epoch)
        return ((inputs[1:], targets[1:]) for inputs, targets in batches)

    def evaluation_batches(
        self, part: Literal["valid", "test"], *, whole: bool = False, batch_size: int | None = None
    ) -> Iterator[Batch]:
        """Return this rank's shard of a part in order, or all of it."""
        samples, size = self._parts[part], batch_size or self.evaluation_batch_size
        if samples.shards_by_batch:
            numbers = self._evaluation_shard(math.ceil(len(samples) / size), whole=whole)
            shard = range(numbers.start * size, min(numbers.stop * size, len(samples)))
        else:
            shard = self._evaluation_shard(len(samples), whole=whole)
        batches = (np.arange(start, min(start + size, shard.stop)) for start in shard[::size])
        return self._read_batches(samples, batches, None)

    def indexed_batches(self, batches: Sequence[Indices]) -> Iterator[Batch]:
        """Return unaugmented batches of the training samples with these indices."""
        return self._read_batches(self._parts["train"], batches, None)

    def first_batch(self) -> Batch:
        """Return the first training batch of a single rank, with classes in place of the user's soft labels."""
        if self._parts["train"].has_soft_labels:
            return next(self.for_rank(0, 1).unaugmented_batches(1))
        return super().first_batch()

    def _read_batches(self, samples: LazySamples, batches: Iterable[Indices], epoch: int | None) -> Iterator[Batch]:
        """Yield finished batches on the device, while threads read the next ones."""
        with closing(self._copier.to_device(self._read_ahead(samples, batches, epoch))) as on_device:
            for batch in on_device:
                yield samples.finish_batch(batch, self._format, training=epoch is not None)

    def _read_ahead(self, samples: LazySamples, batches: Iterable[Indices], epoch: int | None) -> Generator[Batch]:
        ahead = samples.batches_for_workers(self.workers, training=epoch is not None) if self.workers else 0
        if ahead:
            started = (samples.start_in_workers(index, epoch, self._pool, self._format) for index in batches)
            return read_ahead(started, self._pool.start(), max(ahead, self._prefetch))
        started = (samples.start_batch(index, epoch, self._threads, self._format) for index in batches)
        return read_ahead(started, self._threads, self._ahead)


class _Feed:
    """An open stream, and the batches that are being read ahead from it."""

    def __init__(self, samples: StreamSamples, rank: int | None) -> None:
        self.cursor = StreamCursor(samples, print_notice if rank == 0 else lambda _: None)
        self.batches: Generator[_Read] | None = None
        self.next_batch: tuple[int, int] | None = None
        """The step of the batch that `batches` yields next, and its number in it; None: they cannot be continued."""


class StreamLoader(PrefetchingLoader):
    """Load batches of ``StreamSamples``. The arguments are those of ``PrefetchingLoader``."""

    _offset = 0
    """The position at step 0. It is not 0 after a resume with a global batch of another size."""
    _last_pass = PassStart()
    """The pass of the batch that was used last."""

    @property
    def _train(self) -> StreamSamples:
        return cast("StreamSamples", self._parts["train"])

    @cached_property
    def _head(self) -> TreeSamples:
        return TreeSamples.of(self._train.head, "train", self._train.batcher)

    @cached_property
    def _feed(self) -> _Feed:
        """The stream that training reads. It stays open from one call of `training_batches` to the next."""
        return _Feed(self._train, self._rank)

    def for_rank(self, rank: int | None, world_size: int) -> Self:
        """Return a loader for another rank and world size, which opens the stream for itself."""
        other = super().for_rank(rank, world_size)
        vars(other).pop("_feed", None)
        return other

    def state_dict(self, step: int) -> dict[str, Any]:
        """Return the position after `step` steps, and the start of a pass and a bookmark before it."""
        number, start, bookmark = self._last_pass
        state = {"position": self._offset + step * self._global_batch, "pass": number, "pass_start": start}
        return state if bookmark is None else {**state, "bookmark": vars(bookmark)}

    def load_state_dict(self, state: Mapping[str, Any], step: int) -> None:
        """Let step `step` continue at a saved position, whatever the size of the global batch was."""
        self._offset = state["position"] - step * self._global_batch
        bookmark = Bookmark(**state["bookmark"]) if "bookmark" in state else None
        self._last_pass = PassStart(state["pass"], state["pass_start"], bookmark)
        self._feed.next_batch = None

    def training_batches(self, step: int) -> Iterator[Batch]:
        """Yield this rank's training batches endlessly, skipping the first ``step`` steps."""
        share = self._equal_share()
        return self.shared_batches(step, lambda _: share)

    def shared_batches(self, step: int, share_at: Callable[[int], range]) -> Iterator[Batch]:
        """Yield any share of each step's batches. The stream stays open when the share changes."""
        feed = self._feed
        for current in count(step):
            batches = len(share_at(current))
            for within in range(batches):
                if feed.batches is None or feed.next_batch != (current, within):
                    if feed.batches is not None:
                        feed.batches.close()
                    # A copy without the feed reads them: a reference cycle would keep the threads and the stream alive.
                    twin = self.for_rank(self._rank, self._world_size)
                    positions = islice(twin._positions(count(current), share_at), within, None)  # noqa: SLF001
                    feed.batches = twin._read_stream(feed.cursor, positions, self._last_pass)  # noqa: SLF001
                feed.next_batch = None  # an error ends the generator
                batch, self._last_pass = next(feed.batches)
                feed.next_batch = (current, within + 1) if within + 1 < batches else (current + 1, 0)
                yield batch

    @property
    def committed_batches(self) -> int:
        """The batches read ahead or on their way to the device. Going back would replay the stream."""
        return self._ahead + 1

    def epoch_batches(self, epoch: int, start: int = 0) -> Iterator[Batch]:
        """Return the epoch's training batches from step ``start`` on, from an iterator of their own."""
        steps = range(epoch * self.steps_per_epoch + start, (epoch + 1) * self.steps_per_epoch)
        positions = self._positions(steps, lambda _: self._equal_share())
        return (batch for batch, _ in self._read_stream(StreamCursor(self._train), positions, PassStart()))

    def indexed_batches(self, batches: Sequence[Indices]) -> Iterator[Batch]:
        """Return batches of the stream's first samples. The indices are taken modulo the number of those."""
        return self._read_batches(self._head, (index % len(self._head) for index in batches), None)

    def first_batch(self) -> Batch:
        """Return a batch of the stream's first samples, without opening it."""
        return next(self.indexed_batches([np.arange(self._batch_size)]))

    def _positions(self, steps: Iterable[int], share_at: Callable[[int], range]) -> Iterator[int]:
        """Yield the position of each of this rank's batches in these steps."""
        for step in steps:
            first = step * self._global_batch
            first += self._offset if first + self._offset >= 0 else 0  # below 0 where a lottery ticket starts again
            for number in share_at(step):
                yield first + number * self._batch_size

    def _read_stream(self, cursor: StreamCursor, positions: Iterable[int], known: PassStart) -> Generator[_Read]:
        """Yield the batches at these positions on the device, each with the pass of its last sample."""
        passes: deque[PassStart] = deque()  # beside the batches, since a bookmark's tensors must stay on the host

        def read(position: int) -> Batch:
            samples, last_pass = cursor.read(position, self._batch_size, known)
            passes.append(last_pass)
            return self._collate(samples, position)

        tasks = (partial(read, position) for position in positions)
        started = (start_reading(task, self._threads, self._format.device) for task in tasks)
        with closing(self._copier.to_device(read_ahead(started, self._threads, self._ahead))) as on_device:
            for batch in on_device:
                yield self._head.finish_batch(batch, self._format, training=True), passes.popleft()

    def _collate(self, samples: list[Any], position: int) -> Batch:
        batcher = self._train.batcher
        draw = seed_for(batcher.seed, "data", _COLLATE_KEY, position)
        what = f"the batch at sample {position} of the stream"
        return batcher.make_batch(samples, draw, what, training=True)
