"""A user's map-style datasets, whose samples are read by index when a batch needs them."""

import zlib
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc.data import constant_baseline
from structlearn.hpc.data.custom.masks import MaskCounts
from structlearn.hpc.data.custom.user_dataset import UserDataset
from structlearn.hpc.data.lazy_samples import BatchFormat, RawBatch
from structlearn.hpc.data.reading.prefetch import PendingBatch, pin_batch
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.data.sample_hashing import Keys, hash_rows, splitmix64
from structlearn.hpc.data.standardization import loss_targets
from structlearn.hpc.runtime.errors import RunError
from structlearn.tasks.batch_tree import Batch
from structlearn.torch_utils.seeding import per_sample_uniforms

SAMPLES_PER_TASK: Final = 8
"""Samples that a thread takes from a batch at once."""
FINGERPRINT_SAMPLES: Final = 16
"""Samples of each part that are compared between ranks, and with those of the run that is resumed."""
MAX_HASHED_SAMPLES: Final = 20_000
MAX_HASHED_VALUES: Final = 1 << 26
"""Limits on a dataset that is read once to hash its inputs. Samples of larger ones are recognized by index."""


class MapStyleSamples:
    """A subset of a user's map-style dataset, as ``LazySamples``.

    Args:
        origin: the dataset.
        indices: the samples' indices in it.
    """

    reader = None
    shards_by_batch = False

    def __init__(self, origin: UserDataset, indices: npt.NDArray[np.int64]) -> None:
        self.origin, self.indices = origin, indices
        self.strata = None if origin.classes is None else origin.classes.numpy()[indices]

    def __len__(self) -> int:
        return len(self.indices)

    def select(self, index: Tensor) -> Self:
        """Return the samples with these indices."""
        return type(self)(self.origin, self.indices[index.numpy()])

    def fingerprint(self) -> str:
        """Return a string that changes with the selection of samples, and with the values of a few of them."""
        digest = zlib.crc32(self.indices.astype("<i8").tobytes())
        origin = self.origin if self.origin.unmatched is None else replace(self.origin, classes=self.origin.unmatched)
        for values in (
            MapStyleSamples(origin, self.indices).read_evenly_spaced(FINGERPRINT_SAMPLES)[:2] if len(self) else ()
        ):
            assert values is not None
            digest = zlib.crc32(loss_targets(values).contiguous().view(-1).view(torch.uint8).numpy().data, digest)
        return f"{len(self.origin.samples)} {digest:08x}"

    def sample_keys(self) -> Keys:
        """Return a hash of each sample's input or, if the dataset is large, of its index."""
        origin, index = self.origin, self.indices
        base: Any = origin.samples
        while isinstance(base, torch.utils.data.Subset):
            base, index = base.dataset, np.asarray(base.indices)[index]
        with seeded_global_rngs(0):
            first = UserDataset(base, origin.name, origin.part, origin.seed).read_raw(0)[0]
            if len(base) > MAX_HASHED_SAMPLES or len(base) * first.numel() > MAX_HASHED_VALUES:
                return splitmix64(index.astype(np.uint64) + hash_rows(first[None]))
            pieces = np.array_split(self.indices, -(-len(self) // 256))
            inputs = ([origin.read_raw(each)[0] for each in piece.tolist()] for piece in pieces)
            return np.concatenate(list(map(_hash_each, inputs)))

    def target_count(self) -> int:
        """Return the number of labels or pixels of all samples, the ignored ones included."""
        scanned = self.origin.scanned
        if isinstance(scanned, MaskCounts):
            return int(scanned.select(self.indices).pixels.sum())
        return len(self) * self.origin.outputs

    def baseline_scores(self) -> dict[str, Any]:
        """Return the scores of the best constant prediction in a multi-label classification or a segmentation."""
        scanned = self.origin.scanned
        assert scanned is not None
        if isinstance(scanned, MaskCounts):
            return constant_baseline.class_count_scores(scanned.select(self.indices).class_counts())
        return constant_baseline.label_frequency_scores(scanned[self.indices])

    def with_converter(self, convert: Callable[[Tensor], Tensor]) -> Self:
        """Return the same samples with a function applied to each input."""
        return type(self)(replace(self.origin, convert=convert), self.indices)

    def read_evenly_spaced(self, count: int) -> RawBatch:
        """Read up to `count` evenly spaced samples, as in evaluation."""
        index = np.linspace(0, len(self) - 1, min(count, len(self))).astype(np.int64)
        with seeded_global_rngs(0):
            return self._collate(self._read_samples(*self._indices_and_seeds(index, None)), self.indices[index])

    def start_batch(
        self, index: npt.NDArray[np.int64], epoch: int | None, threads: ReaderThreads, to: BatchFormat
    ) -> PendingBatch:
        """Start reading a batch. The dataset's random numbers depend only on the seed, the epoch and the sample."""
        chosen, draws = self._indices_and_seeds(index, epoch)
        parts = [slice(start, start + SAMPLES_PER_TASK) for start in range(0, len(chosen), SAMPLES_PER_TASK)]
        tasks = [threads.submit(partial(self._read_samples, chosen[part], draws[part])) for part in parts]

        def joined() -> Batch:  # also runs in the pool; it cannot deadlock, since it waits only for earlier tasks
            read = self._collate([sample for task in tasks for sample in task.result()], chosen)
            return pin_batch(read, to.device)

        last = threads.submit(joined)
        return PendingBatch([*tasks, last], last.result)

    def finish_batch(self, read: RawBatch, to: BatchFormat, *, training: bool) -> tuple[Tensor, Tensor]:
        """Return the model inputs and targets."""
        inputs = read.inputs if read.inputs.dtype == torch.int64 else (read.inputs - to.mean).div_(to.std)
        return to.lay_out(inputs), loss_targets(read.targets, to.scaler)

    def _indices_and_seeds(self, index: npt.NDArray[np.int64], epoch: int | None) -> tuple[list[int], list[int]]:
        """Return the samples' indices in the user's dataset, and the random seed for each."""
        chosen = self.indices[index]
        shares = per_sample_uniforms(self.origin.seed, "data", 0 if epoch is None else 1 + epoch, chosen, 1)[:, 0]
        return chosen.tolist(), (shares * 2.0**53).astype(np.int64).tolist()

    def _read_samples(self, chosen: list[int], draws: list[int]) -> list[tuple[Tensor, Tensor]]:
        return [self.origin.read_sample(number, draw) for number, draw in zip(chosen, draws, strict=True)]

    def _collate(self, samples: list[tuple[Tensor, Tensor]], chosen: Any) -> RawBatch:
        """Stack samples into a batch. Raises RunError if they differ in shape or dtype."""
        for kind, values in zip(("inputs", "targets"), zip(*samples, strict=True), strict=True):
            forms = [(str(value.dtype)[6:], tuple(value.shape)) for value in values]
            odd = next((number for number, form in enumerate(forms) if form != forms[0]), None)
            if odd is not None:
                one, other = (
                    f"sample {chosen[number]} has {kind} {forms[number][0]} {forms[number][1]}" for number in (0, odd)
                )
                raise RunError(
                    f"{self.origin.name}: {one}, but {other}, in one batch of {self.origin.part!r}; give all samples "
                    f"one size and type, or set data.collate: pad"
                )
        return RawBatch(torch.stack([value for value, _ in samples]), torch.stack([target for _, target in samples]))


def _hash_each(inputs: list[Tensor]) -> Keys:
    """Return the keys of single inputs, which may differ in shape."""
    if all(each.shape == inputs[0].shape for each in inputs):
        return hash_rows(torch.stack(inputs))
    return np.concatenate([hash_rows(each[None]) for each in inputs])
