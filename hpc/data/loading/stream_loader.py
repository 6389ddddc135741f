"""The loader for a training stream.

A step takes the next ``world_size * accumulate * batch_size`` positions of the stream, and rank r the r-th slice of
them, as in ``sample_order.py``. Passes follow each other without a gap, so no rank ever runs out of samples.

Rejected: a shard of the stream for each rank. It saves reading, but the batches would depend on the number of ranks,
and shards of unequal length would need a message in every step to agree on the end.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from itertools import count
from typing import TYPE_CHECKING, Self

import numpy as np

from structlearn.hpc.data.loading.tree_loader import TreeLoader
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.stream import PassStart, StreamCursor, StreamSamples
from structlearn.hpc.data.trees.tree_samples import TreeSamples
from structlearn.seeding import seed_for
from structlearn.tasks.batch_tree import Batch

if TYPE_CHECKING:
    from concurrent.futures import Future

_COLLATE_KEY = 3
"""Key of the collate function's seeds. Those below it seed the streams of the three parts."""
_Read = tuple[Batch, PassStart]


class _Feed:
    """An open stream, and the batches that are being read ahead with their positions."""

    def __init__(self, samples: StreamSamples, ahead: int) -> None:
        self.cursor = StreamCursor(samples)
        self.waiting: deque[tuple[int, Callable[[], _Read]]] = deque()
        self.futures: deque[Future[_Read]] = deque(maxlen=ahead + 1)


class StreamLoader(TreeLoader):
    """Load batches of ``StreamSamples``. The arguments are those of ``TreeLoader``."""

    _offset = 0
    """The position at step 0. It is not 0 after a resume with a global batch of another size."""
    _last_pass = PassStart()
    """The pass of the batch that was used last."""

    @property
    def _train(self) -> StreamSamples:
        assert isinstance(self._dataset.train, StreamSamples)
        return self._dataset.train

    @cached_property
    def _feed(self) -> _Feed:
        """The stream that training reads. It stays open from one call of `training_batches` to the next."""
        return _Feed(self._train, self._ahead)

    @property
    def _global_batch(self) -> int:
        return self._batch_size * self._accumulation_steps * self._world_size

    def for_rank(self, rank: int | None, world_size: int) -> Self:
        """Return a loader for another rank and world size, which opens the stream for itself."""
        other = super().for_rank(rank, world_size)
        vars(other).pop("_feed", None)
        return other

    def state_dict(self, step: int) -> dict[str, int]:
        """Return the position after `step` steps, and the start of a pass before it."""
        number, start = self._last_pass
        return {"position": self._offset + step * self._global_batch, "pass": number, "pass_start": start}

    def load_state_dict(self, state: Mapping[str, int], step: int) -> None:
        """Let step `step` continue at a saved position, whatever the size of the global batch was."""
        self._offset = state["position"] - step * self._global_batch
        self._last_pass = PassStart(state["pass"], state["pass_start"])

    def training_batches(self, step: int) -> Iterator[Batch]:
        """Yield this rank's training batches endlessly, skipping the first ``step`` steps."""
        feed = self._feed
        for number in count(step * self._accumulation_steps):
            if feed.waiting and feed.waiting[0][0] != self._position(number):
                feed.waiting.clear()
                for future in feed.futures:
                    future.cancel()
            while len(feed.waiting) <= self._ahead:
                position = self._position(number + len(feed.waiting))
                task = partial(self._read_pinned, feed.cursor, position, self._last_pass)
                feed.waiting.append((position, self._start(task, feed.futures)))
            batch, self._last_pass = feed.waiting.popleft()[1]()
            yield self._to_device(batch)

    def epoch_batches(self, epoch: int, start: int = 0) -> Iterator[Batch]:
        """Return the epoch's training batches from step ``start`` on, from an iterator of their own."""
        cursor, first = StreamCursor(self._train), epoch * self.steps_per_epoch
        numbers = range(*(self._accumulation_steps * each for each in (first + start, first + self.steps_per_epoch)))

        def read_batch(number: int) -> Batch:
            return self._read(cursor, self._position(number), PassStart())[0]

        return self._prefetch(partial(read_batch, number) for number in numbers)

    def indexed_batches(self, batches: Sequence[Indices]) -> Iterator[Batch]:
        """Return batches of the stream's first samples. The indices are taken modulo the number of those."""
        head = TreeSamples.of(self._train.head, "train", self._batcher)
        return self._prefetch(partial(head.read_batch, index % len(head)) for index in batches)

    def first_batch(self) -> Batch:
        """Return a batch of the stream's first samples, without opening it."""
        return next(self.indexed_batches([np.arange(self._batch_size)]))

    def _position(self, number: int) -> int:
        """Return the position of this rank's batch with this number, counted from the start of the run."""
        assert self._rank is not None, "a rank that does not train has no batches"
        step, within = divmod(number, self._accumulation_steps)
        first = step * self._global_batch
        first += self._offset if first + self._offset >= 0 else 0  # below 0 where a lottery ticket starts again
        return first + (self._rank * self._accumulation_steps + within) * self._batch_size

    def _read(self, cursor: StreamCursor, position: int, known: PassStart) -> _Read:
        samples, last_pass = cursor.read(position, self._batch_size, known)
        draw = seed_for(self._batcher.seed, "data", _COLLATE_KEY, position)
        return self._batcher.make_batch(samples, draw, f"the batch at sample {position} of the stream"), last_pass

    def _read_pinned(self, cursor: StreamCursor, position: int, known: PassStart) -> _Read:
        batch, last_pass = self._read(cursor, position, known)
        return self._pinned(lambda: batch), last_pass
