"""The base class of all loaders: one rank's batches, epoch after epoch.

The samples of each step are a pure function of seed, epoch, step, rank and world size.
An epoch is one permutation of all samples, cut into global batches of ``world_size * batch_size``. Rank r takes the
r-th slice of each. So W ranks with batches of B see the same global batches as one rank with batches of W * B, and a
resumed run needs no saved loader state. With ``exchange.balance``, the slices are unequal numbers of whole batches.

An epoch has only whole global batches. The remaining samples, different ones in each epoch, are dropped: with a smaller
last batch, the mean over ranks would not be the mean over samples.

With ``data.partition``, an epoch has as many steps, but a rank shuffles only its own samples: see `partition_order`.

The permutation is a shuffled list. That of a large corpus would take seconds, so it is computed where it is needed.
A run that starts from another's weights may begin where that one has ended, in place of the start of epoch 0.
"""

import copy
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final, Literal, Self

import numpy as np
import numpy.typing as npt

from structlearn.hpc.config.data_files.split_sizes import steps_per_epoch
from structlearn.hpc.data.sample_hashing import splitmix64
from structlearn.tasks.batch_tree import Batch as Batch  # noqa: PLC0414 - loaders import it from here
from structlearn.tasks.batch_tree import split_batch
from structlearn.torch_utils.seeding import make_generator

EVALUATION_BATCH = 256
MIN_STRETCH_SAMPLES: Final = 64
"""Minimum number of samples in a stretch of text during evaluation."""
_FEISTEL_ROUNDS: Final = 6


class BatchLoader(ABC):
    """Load the batches of a dataset for one rank, onto its device.

    Every batch is a pure function of the seed and the step, so only a stream has state to checkpoint: its position.

    Args:
        samples: number of training samples.
        batch_size: samples per batch.
        seed: the master seed.
        rank: this rank's index among the training ranks; None: it does not train and gets no samples.
        world_size: number of training ranks.

    Attributes:
        steps_per_epoch: steps per epoch, the same on every rank.
        evaluation_batch_size: the samples in a batch of an evaluation that gives no size.
        placement: where the samples are kept: "device" or "host".
        reader_threads: the threads that read samples ahead; 0 if the samples are in memory.
        workers: the processes that make training batches.
        waiting_advice: what helps a run that waits for its batches, as a clause; empty if nothing does.

    Raises:
        ConfigError: there are too few samples for one global batch.
    """

    _index_type: npt.DTypeLike = np.int64
    _computes_order = False
    _origin: Sequence[int] = (0, 0)
    """The position of step 0: an epoch, and the samples of it that come before."""
    _begins_whole_epoch = False
    placement = "host"
    reader_threads = 0
    workers = 0
    waiting_advice = ""

    def __init__(self, samples: int, batch_size: int, *, seed: int, rank: int | None, world_size: int) -> None:
        self.steps_per_epoch = steps_per_epoch(samples, batch_size, world_size)
        self._samples, self._batch_size, self._seed = samples, batch_size, seed
        self.evaluation_batch_size = batch_size
        self._rank, self._world_size = rank, world_size
        self._accumulation_steps = 1
        """Batches per optimizer step."""
        self._share: range | None = None
        """Which of the batches of all ranks in a step are this rank's; None: its equal part."""
        self._own_samples: npt.NDArray[np.int64] | None = None
        """The only samples that this rank trains on; None: any."""

    def with_accumulation(self, batches: int) -> Self:
        """Return a loader of the same samples that yields several batches per step, for gradient accumulation.

        A step covers the same samples as it would with one batch of the combined size. So a batch of a text with
        carried state continues the one that came so many before it, and an image is mixed with its partner in the
        combined batch.
        """
        other = copy.copy(self)
        other._accumulation_steps = batches  # noqa: SLF001 - one of this class
        return other.for_rank(self._rank, self._world_size)

    def for_rank(self, rank: int | None, world_size: int) -> Self:
        """Return a loader of the same samples for another rank and world size. The samples are not copied.

        A single rank has all samples, also under a partition.
        """
        other = copy.copy(self)
        if (rank, world_size) != (self._rank, self._world_size):
            assert self._own_samples is None or world_size == 1, "a partition is for one number of ranks"
            other._own_samples = None  # noqa: SLF001 - one of this class
        other._rank, other._world_size = rank, world_size  # noqa: SLF001 - one of this class
        other.steps_per_epoch = steps_per_epoch(self._samples, self._batch_size, world_size, self._accumulation_steps)
        return other

    def with_partition(self, sample_ranks: npt.NDArray[np.int64]) -> Self:
        """Return a loader that trains only on this rank's samples, given each sample's rank, (samples,)."""
        other = copy.copy(self)
        if self._rank is not None and self._world_size > 1:
            other._own_samples = np.flatnonzero(sample_ranks == self._rank)  # noqa: SLF001 - one of this class
        return other

    def starting_at(self, position: Sequence[int], *, whole_epoch: bool) -> Self:
        """Return a loader whose step 0 is the first step, or epoch, at or after a result of :meth:`position_after`."""
        other = copy.copy(self)
        other._origin, other._begins_whole_epoch = position, whole_epoch  # noqa: SLF001 - one of this class
        return other

    @property
    def skipped_steps(self) -> int:
        """The steps of the order that lie before step 0."""
        epoch, samples = self._origin
        steps = -(-samples // self._global_batch)
        if self._begins_whole_epoch:
            steps += -steps % self.steps_per_epoch
        return epoch * self.steps_per_epoch + steps

    def position_after(self, step: int) -> list[int]:
        """Return the epoch that follows so many steps, and the samples of it that they have taken."""
        epoch, start = divmod(self.skipped_steps + step, self.steps_per_epoch)
        return [epoch, start * self._global_batch]

    def start_workers(self) -> None:
        """Start the workers, if there are any, and wait for a batch. Their start then counts as no step's wait."""
        if self.workers and self._rank is not None:
            next(iter(self.epoch_batches(0)))

    def close(self) -> None:
        """End the workers of this loader and of its copies now. Otherwise they end with the last of these."""

    def state_dict(self, step: int) -> dict[str, Any]:
        """Return what is needed to continue after `step` steps, with any number of ranks."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any], step: int) -> None:
        """Let step `step` continue from the result of :meth:`state_dict`."""

    def training_batches(self, step: int) -> Iterator[Batch]:
        """Yield this rank's training batches endlessly, skipping the first ``step`` steps."""
        epoch, start = divmod(self.skipped_steps + step, self.steps_per_epoch)
        while True:
            yield from self.epoch_batches(epoch, start)
            epoch, start = epoch + 1, 0

    def shared_batches(self, step: int, share_at: Callable[[int], range]) -> Iterator[Batch]:
        """Yield training batches as :meth:`training_batches` does, but any share of those of all ranks.

        Args:
            step: the number of steps to skip.
            share_at: returns which batches of a step to take. Its answers may change beyond :attr:`committed_batches`.
        """
        while True:
            loader = copy.copy(self)
            loader._share = share = share_at(step)  # noqa: SLF001 - one of this class
            batches = loader.training_batches(step)
            while share_at(step) == share:
                yield from islice(batches, len(share))
                step += 1

    @property
    def committed_batches(self) -> int:
        """How many batches after the last yielded one cannot be replaced by others any more."""
        return 0

    @abstractmethod
    def epoch_batches(self, epoch: int, start: int = 0) -> Iterator[Batch]:
        """Return an epoch's training batches from step ``start`` on, each of ``batch_size`` samples.

        The samples, their order and their augmentation depend only on seed, epoch, step, rank and world size.
        Starting at step k gives, bit for bit, what a whole epoch gives from k on.
        """

    @abstractmethod
    def evaluation_batches(
        self, part: Literal["valid", "test"], *, whole: bool = False, batch_size: int | None = None
    ) -> Iterator[Batch]:
        """Return this rank's shard of a part, in order and unaugmented. Each sample is in exactly one shard.

        With ``whole``, return the entire part. Without a ``batch_size``, the loader chooses one.
        """

    @abstractmethod
    def indexed_batches(self, batches: Sequence[npt.NDArray[np.int64]]) -> Iterator[Batch]:
        """Return unaugmented batches of the training samples with these indices."""

    def unaugmented_batches(self, count: int) -> Iterator[Batch]:
        """Return this rank's first ``count`` training batches (one epoch at most), without augmentation."""
        return self.indexed_batches(list(self._sample_order(0, 0, min(count, self.steps_per_epoch))[:count]))

    def example_inputs(self) -> Any:
        """Return the inputs of one validation batch, the same on every rank."""
        return split_batch(next(iter(self.evaluation_batches("valid", whole=True))))[0]

    def first_batch(self) -> Batch:
        """Return the first training batch of a single rank, the same on every rank."""
        return next(iter(self.for_rank(0, 1).epoch_batches(0)))

    def _sample_order(self, epoch: int, start: int, stop: int | None = None) -> npt.NDArray[np.int64]:
        """Return this rank's sample indices in some steps of an epoch, (batches, batch_size); no `stop`: to its end."""
        steps = range(self.steps_per_epoch)[start:stop]
        if self._own_samples is not None:
            assert self._rank is not None
            first, size = epoch * self.steps_per_epoch, self._batch_size * self._accumulation_steps
            steps = range(first + steps.start, first + steps.stop)
            order = partition_order(self._own_samples, size, steps, seed=self._seed, rank=self._rank)
            return order.reshape(-1, self._batch_size)
        share = self._share or self._equal_share()
        if self._computes_order:
            own = np.arange(share.start * self._batch_size, share.stop * self._batch_size)
            places = self._global_batch * np.arange(steps.start, steps.stop)[:, None] + own
            order = permute(places.reshape(-1), self._samples, make_generator(self._seed, "order", epoch))
            return order.reshape(-1, self._batch_size)
        order = rank_batches(
            self._samples, self._batch_size, seed=self._seed, epoch=epoch, rank=0, world_size=1, dtype=self._index_type
        )
        return self._own_batches(order.reshape(-1), start)[: len(steps) * len(share)]

    def _own_batches(self, values: npt.NDArray[Any], start: int) -> npt.NDArray[Any]:
        """Return this rank's (batches, batch_size, ...) from step ``start`` on, of values in the epoch's order."""
        assert 0 <= start <= self.steps_per_epoch, f"step {start} of {self.steps_per_epoch}"
        share, batch = self._share or self._equal_share(), (self._batch_size, *values.shape[1:])
        steps = values[: self.steps_per_epoch * self._global_batch].reshape(self.steps_per_epoch, -1, *batch)
        return np.ascontiguousarray(steps[start:, share.start : share.stop]).reshape(-1, *batch)

    def _equal_share(self) -> range:
        assert self._rank is not None, "a rank that does not train has no batches"
        return range(self._rank * self._accumulation_steps, (self._rank + 1) * self._accumulation_steps)

    @property
    def _global_batch(self) -> int:
        return self._batch_size * self._accumulation_steps * self._world_size

    def _evaluation_shard(self, samples: int, *, whole: bool) -> range:
        """Return the indices that this rank evaluates in a part; with ``whole``, all of them."""
        rank, ranks = (0, 1) if whole else (self._rank, self._world_size)
        return range(0) if rank is None else evaluation_shard(samples, rank, ranks)


def order_name(seed: int, fingerprint: str, partition: str = "") -> str:
    """Return what tells an order of samples from others: the master seed, and checksums of samples and partition."""
    name = f"seed {seed}, samples {fingerprint}"
    return f"{name}, partition {partition}" if partition else name


def permute(places: npt.NDArray[np.int64], samples: int, generator: np.random.Generator) -> npt.NDArray[np.int64]:
    """Return the values at some places of a random permutation of ``range(samples)``, without making all of it.

    A Feistel network permutes the numbers of some even number of bits. It is applied again to results that are too
    large, which leaves a permutation of the others (cycle walking).
    """
    keys = generator.integers(1 << 63, size=_FEISTEL_ROUNDS).astype(np.uint64)
    bits = (samples.bit_length() + 1) // 2
    shift, mask = np.uint64(bits), np.uint64((1 << bits) - 1)
    values, pending = places.astype(np.uint64), np.arange(len(places))
    while len(pending):
        left, right = values[pending] >> shift, values[pending] & mask
        for key in keys:
            left, right = right, left ^ (splitmix64(right ^ key) & mask)
        values[pending] = (left << shift) | right
        pending = pending[values[pending] >= samples]
    return values.astype(np.int64)


def rank_batches(
    samples: int, batch_size: int, *, seed: int, epoch: int, rank: int, world_size: int, dtype: Any = np.int64
) -> npt.NDArray[np.int64]:
    """Return one rank's sample indices in one epoch: (steps, batch_size), row s for step s."""
    permutation = np.arange(samples, dtype=dtype)
    make_generator(seed, "order", epoch).shuffle(permutation)
    return rank_shard(permutation, batch_size, rank, world_size)


def partition_order(
    own_samples: npt.NDArray[np.int64], step_size: int, steps: range, *, seed: int, rank: int
) -> npt.NDArray[np.int64]:
    """Return the sample indices of a rank with a fixed share, (steps, step_size). Steps count from the run's start.

    The rank passes over its samples again and again, each time in a new order, and drops those that fill no step.
    A pass need not end with an epoch, so a share of any size is used whole, and all ranks take equally many steps.
    """
    steps_per_pass = len(own_samples) // step_size
    parts = [np.empty((0, step_size), np.int64)]
    step = steps.start
    while step < steps.stop:
        number, start = divmod(step, steps_per_pass)
        shuffled = make_generator(seed, "order", number, rank).permutation(own_samples)
        rows = shuffled[: steps_per_pass * step_size].reshape(steps_per_pass, step_size)
        parts.append(rows[start : start + steps.stop - step])
        step += len(parts[-1])
    return np.concatenate(parts)


def rank_shard(values: npt.NDArray[Any], batch_size: int, rank: int, world_size: int) -> npt.NDArray[Any]:
    """Return one rank's slices, (steps, batch_size, ...), of values (N, ...) in the epoch's global order."""
    steps = steps_per_epoch(len(values), batch_size, world_size)
    whole = values[: steps * world_size * batch_size]
    shape = (steps, world_size, batch_size, *values.shape[1:])
    return np.ascontiguousarray(whole.reshape(shape)[:, rank])


def rank_stretches(
    samples: int,
    batch_size: int,
    steps: int,
    *,
    seed: int,
    epoch: int,
    rank: int,
    world_size: int,
    dtype: Any = np.int64,
    rows: slice = slice(None),
) -> npt.NDArray[np.int64]:
    """Return one rank's sample indices in one epoch, such that each batch continues the text of the previous one.

    The global batch reads ``world_size * batch_size`` stretches of the text in parallel, each of ``steps`` consecutive
    samples. The samples before the first stretch and after the last are dropped, different ones in each epoch.

    Returns:
        The indices, (steps, batch_size), or some `rows` of these.
    """
    first = make_generator(seed, "order", epoch).integers(samples - world_size * batch_size * steps + 1)
    starts = first + steps * np.arange(rank * batch_size, (rank + 1) * batch_size)
    return np.asarray(starts.astype(dtype) + np.arange(*rows.indices(steps), dtype=dtype)[:, None])


def evaluation_stretches(samples: int, max_stretches: int, rank: int, world_size: int) -> list[npt.NDArray[np.int64]]:
    """Return one rank's evaluation batches, such that each batch continues the text of the previous one.

    Each sample is on exactly one rank. The stretches, and therefore the scores, do not depend on the world size. They
    are long because the zero state at their start costs accuracy. Only the last stretches may be shorter, so a batch
    that is smaller than its predecessor lacks samples only at its end.

    Args:
        samples: number of samples.
        max_stretches: the largest number of stretches.
        rank: this rank.
        world_size: number of ranks.
    """
    count = max(1, min(samples // MIN_STRETCH_SAMPLES, max_stretches))
    length = -(-samples // count)
    shard = evaluation_shard(count, rank, world_size)
    starts = length * np.arange(shard.start, shard.stop, dtype=np.int64)
    batches = (starts + step for step in range(length))
    return [batch for each in batches if len(batch := each[each < samples])]


def evaluation_shard(samples: int, rank: int, world_size: int) -> range:
    """Return one rank's evaluation shard. Shards are contiguous, disjoint, complete and of nearly equal size."""
    return range(rank * samples // world_size, (rank + 1) * samples // world_size)
