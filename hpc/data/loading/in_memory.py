"""The loader for samples in tensors, or in lazy rows that stand in for them.

Samples are kept either on the device, so that a step only selects rows, or on the host, where a thread prefetches them
ahead of the step. Both give bit-identical batches.

Images get random crops and horizontal flips, a whole batch at a time.
``draw_crops_and_flips`` draws the parameters of a whole epoch on the host, from the run's seeded generators.
``crop_and_flip`` applies them on the device without a loop over samples. The augmentation is therefore the same on
every device, and a training step draws no random numbers.
"""

import math
import os
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, nullcontext
from functools import partial
from itertools import repeat
from typing import Any, Final, Literal

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn.functional import pad as pad_with

from structlearn.hpc.config.sections.data import Augment, DataConfig, InMemoryImages
from structlearn.hpc.data.dataset import DataSet, PartName, TensorSamples
from structlearn.hpc.data.loading.batch_groups import group_indices, group_size, read_group
from structlearn.hpc.data.loading.batch_loader import (
    EVALUATION_BATCH,
    Batch,
    BatchLoader,
    evaluation_stretches,
    rank_stretches,
)
from structlearn.hpc.data.reading.prefetch import DeviceCopier, PendingBatch, read_ahead
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.torch_utils.seeding import make_generator

_MAX_EVALUATION_VALUES: Final = 1 << 18
_MAX_WIDE_VALUES: Final = 1 << 22
"""The limit where the batch size affects results: for the stretches of a text, and for typical inputs."""
_TYPICAL_EMBEDDING: Final = 64
_ROWS_AT_ONCE: Final = 64
_STEPS_AT_ONCE: Final = 256
"""Steps for which the order of a large corpus is computed in one go."""


class InMemoryLoader(BatchLoader):
    """Load batches of ``TensorSamples``.

    Inputs are floats ``(x - mean) / std`` if the dataset scales them. Targets are as in ``TensorSamples``, with
    regression targets standardized. Images are zero-padded before they are normalized, unless that mixes pixels.

    **Memory.** ``placement: auto`` puts all parts on the device if they take at most a quarter of its free memory, and
    always on the CPU, where device memory is host memory. Training inputs on the device that are not augmented are
    normalized once and kept as float32, if that takes at most a quarter of the remaining free memory; a step is then a
    single ``index_select``. On the CPU the limit is a quarter of the host's memory divided by ``world_size``, because
    all ranks may share the host, and at most 1 GiB, because a job may be allowed less than its host has. Otherwise each
    batch is normalized separately, with bit-identical results. Lazy rows stay in their file, unless they go to a GPU
    or ``placement`` is ``device``. Only the latter moves a large corpus.

    Args:
        dataset: the samples.
        config: the ``data`` section.
        device: the device of the batches.
        seed: the master seed.
        rank: this rank's index among the training ranks; None: it does not train and gets no samples.
        world_size: number of training ranks.
        channels_last: return images in torch's channels-last memory format. For images only.
        sharing: number of ranks that share the device.
        keep: on a CPU, cache the normalized validation and test inputs, if each part takes at most a quarter of that
            limit. Only for code that never modifies its inputs in place.
        deadline_s: how long reading a few batches from their files may take.

    Raises:
        ConfigError: there are too few samples for one global batch.
    """

    def __init__(
        self,
        dataset: DataSet,
        config: DataConfig,
        device: torch.device,
        *,
        seed: int,
        rank: int | None,
        world_size: int,
        channels_last: bool = False,
        sharing: int = 1,
        keep: bool = False,
        deadline_s: float = math.inf,
    ) -> None:
        super().__init__(len(dataset.train), config.batch_size, seed=seed, rank=rank, world_size=world_size)
        self._config, self._device, self._deadline_s = config, device, deadline_s
        self._channels_last, self._sharing = channels_last, sharing
        self._augment = config.augment if isinstance(config, InMemoryImages) and config.augment != Augment() else None
        self._carry = config.carries_state
        self._scaled = dataset.scales_inputs
        self._mean, self._std = dataset.mean.to(device), dataset.std.to(device)
        self._preprocessing = None if dataset.preprocessing is None else dataset.preprocessing.to(device)
        self._parts = {
            name: part.with_loss_targets(dataset.scaler, dataset.conversions.target_type)
            for name, part in dataset.parts().items()
            if isinstance(part, TensorSamples)
        }
        is_lazy = any(part.is_lazy for part in self._parts.values())
        if config.placement != "auto":
            self._resident = config.placement == "device"
        elif device.type == "cpu" or dataset.train.is_large:
            self._resident = not is_lazy
        else:
            size = sum(part.nbytes for part in self._parts.values())
            self._resident = size <= _memory_budget(device, world_size, sharing)
        self._storage_device = device if self._resident else torch.device("cpu")
        self.placement = "device" if self._resident else "host"
        widest = max(2, self._batch_size, _cheap_batch_size(dataset, _MAX_WIDE_VALUES))
        self._wide_batch_size = min(widest, EVALUATION_BATCH)
        cheap = max(self._batch_size, _cheap_batch_size(dataset))
        self.evaluation_batch_size = self._wide_batch_size if self._carry else cheap
        if self._resident or not is_lazy:
            self._parts = {name: part.to(self._storage_device) for name, part in self._parts.items()}
        self._computes_order = dataset.train.is_large
        if is_lazy and self._samples < 2**31:  # the order of an epoch is then most of what a rank holds
            self._index_type = np.int32
        self._copier = DeviceCopier(device)
        # A new thread for each evaluation would leave the freed memory of its batches in one more of malloc's arenas.
        self._file_reader = self._start_reader() if is_lazy and not self._resident else None
        self._normalized_train = self._normalize_train()
        self._cache_bytes = _memory_budget(device, world_size) // 4 if keep and device.type == "cpu" else 0
        self._evaluation_cache: dict[str, tuple[tuple[range, int], list[Batch]]] = {}

    def epoch_batches(self, epoch: int, start: int = 0) -> Iterator[Batch]:
        """Return the epoch's training batches from step ``start`` on."""
        index = self._index_rows(epoch, start)
        if self._normalized_train is not None:
            return self._select_normalized(*self._normalized_train, index)
        if self._augment is None:
            return self._gather_batches("train", index, repeat(None))
        rng = make_generator(self._seed, "augment", epoch)
        height, width = self._parts["train"].inputs.shape[2:]
        crop = self._augment.crop
        margins = (0, 0) if crop is None else (height - crop, width - crop)
        changes = draw_crops_and_flips(self._samples, self._augment.pad, self._augment.flip, rng, margins)
        shard = self._own_batches(changes, start)
        return self._gather_batches("train", index, torch.from_numpy(shard).to(self._device))

    def _index_rows(self, epoch: int, start: int) -> Iterator[Tensor]:
        """Yield the indices of each training batch of an epoch, from step ``start`` on."""
        steps = _STEPS_AT_ONCE if self._computes_order else self.steps_per_epoch
        for step in range(start, self.steps_per_epoch, steps):
            order = torch.from_numpy(self._sample_order(epoch, step, step + steps)).to(self._storage_device)
            # Iterating over a tensor makes all its rows at once, and indexing it in each step is slow.
            for first in range(0, len(order), _ROWS_AT_ONCE):
                yield from order[first : first + _ROWS_AT_ONCE]

    def evaluation_batches(
        self, part: Literal["valid", "test"], *, whole: bool = False, batch_size: int | None = None
    ) -> Iterator[Batch]:
        """Return this rank's shard of a part in order, or all of it. A text with carried state comes in stretches."""
        size = batch_size or self.evaluation_batch_size
        if self._carry:
            rank, ranks = (0, 1) if whole or self._rank is None else (self._rank, self._world_size)
            batches = evaluation_stretches(len(self._parts[part]), size, rank, ranks)
            return self._gather_batches(
                part, [torch.from_numpy(each).to(self._storage_device) for each in batches], repeat(None)
            )
        shard = self._evaluation_shard(len(self._parts[part]), whole=whole)
        if shard and self._resident and self._scaled:  # normalizing copies the inputs, so they need not be selected
            return self._contiguous_batches(part, shard, size, cache_bytes=0 if whole else self._cache_bytes)
        index = torch.arange(shard.start, shard.stop, device=self._storage_device)
        return self._gather_batches(part, torch.split(index, size) if shard else (), repeat(None))

    def _contiguous_batches(self, part: PartName, shard: range, size: int, *, cache_bytes: int) -> Iterator[Batch]:
        """Return batches of consecutive samples, and cache them if they fit into `cache_bytes`."""
        if part not in self._evaluation_cache or self._evaluation_cache[part][0] != (shard, size):
            samples, rows = self._parts[part], slice(shard.start, shard.stop)
            pairs = zip(samples.inputs[rows].split(size), samples.targets[rows].clone().split(size), strict=True)
            batches = ((self._preprocess(inputs.contiguous(), None), targets) for inputs, targets in pairs)
            if 4 * samples.inputs[rows].numel() > cache_bytes:
                return batches
            self._evaluation_cache[part] = (shard, size), list(batches)
        return iter(self._evaluation_cache[part][1])

    def indexed_batches(self, batches: Sequence[npt.NDArray[np.int64]]) -> Iterator[Batch]:
        """Return unaugmented batches of the training samples with these indices."""
        index = [torch.from_numpy(each).to(self._storage_device) for each in batches]
        return (
            self._gather_batches("train", index, repeat(None))
            if self._normalized_train is None
            else self._select_normalized(*self._normalized_train, index)
        )

    def example_inputs(self) -> Any:
        """Return the inputs of one validation batch, the same on every rank."""
        if not self._carry:
            return next(
                self.evaluation_batches("valid", whole=True, batch_size=max(self._batch_size, self._wide_batch_size))
            )[0]
        first = torch.arange(min(len(self._parts["valid"]), self._wide_batch_size), device=self._storage_device)
        return next(self._gather_batches("valid", [first], repeat(None)))[0]

    def _sample_order(self, epoch: int, start: int, stop: int | None = None) -> npt.NDArray[np.int64]:
        if not self._carry:
            return super()._sample_order(epoch, start, stop)
        assert self._rank is not None, "a rank that does not train has no batches"
        return rank_stretches(
            self._samples, self._batch_size * self._accumulation_steps, self.steps_per_epoch,
            seed=self._seed, epoch=epoch, rank=self._rank, world_size=self._world_size, dtype=self._index_type,
            rows=slice(start, stop),
        ).reshape(-1, self._batch_size)  # fmt: skip

    def _select_normalized(self, inputs: Tensor, targets: Tensor, index: Iterable[Tensor]) -> Iterator[Batch]:
        """Yield batches of inputs that are already normalized and on the device."""
        for chosen in index:
            batch = inputs.index_select(0, chosen)
            # Stored (N, H, W, C): seen as (N, C, H, W), that is channels last.
            yield batch.permute(0, 3, 1, 2) if self._channels_last else batch, targets.index_select(0, chosen)

    def _gather_batches(
        self, part: PartName, index: Iterable[Tensor], changes: Iterable[Tensor | None]
    ) -> Iterator[Batch]:
        """Yield batches by the general path: select, copy to the device, augment, normalize."""
        samples = self._parts[part]
        if self._resident:
            for chosen, change in zip(index, changes, strict=False):
                inputs, targets = samples[chosen]
                yield self._preprocess(inputs, change), targets
            return
        with closing(self._copier.to_device(self._read_ahead(samples, index))) as on_device:
            for (inputs, targets), change in zip(on_device, changes, strict=False):
                yield self._preprocess(inputs, change), targets

    def _start_reader(self) -> ReaderThreads:
        return ReaderThreads(f"data: {self._config.name}", 1, self._deadline_s, runs_user_code=False)

    def _read_ahead(self, samples: TensorSamples, index: Iterable[Tensor]) -> Generator[Batch]:
        """Yield batches that a thread selects on the host. For samples in memory, it ends with the generator."""
        size, prefetch = group_size(samples), self._config.prefetch
        ahead = min(prefetch, math.ceil(prefetch * self._batch_size / size))
        with nullcontext(self._file_reader) if self._file_reader else closing(self._start_reader()) as thread:
            tasks = (
                thread.submit(partial(read_group, samples, group, self._device)) for group in group_indices(index, size)
            )
            with closing(read_ahead((PendingBatch([task], task.result) for task in tasks), thread, ahead)) as groups:
                for group in groups:
                    yield from group.batches
                    if group.error is not None:
                        raise group.error

    def _preprocess(self, inputs: Tensor, change: Tensor | None) -> Tensor:
        """Turn stored samples into model inputs."""
        if self._preprocessing is None:
            inputs = self._scale(self._augmented(inputs, change))
        elif change is None:
            inputs = self._preprocessing(inputs)
        elif self._preprocessing.steps.mixes_pixels:  # these steps need the whole image, as in evaluation
            inputs = self._augmented(self._preprocessing.normalize(inputs), change)
        else:
            inputs = self._preprocessing.normalize(self._augmented(inputs, change))
        return inputs.contiguous(memory_format=torch.channels_last) if self._channels_last else inputs

    def _augmented(self, images: Tensor, change: Tensor | None) -> Tensor:
        if change is None or self._augment is None:
            return images
        return crop_and_flip(images, self._augment.pad, change, self._augment.crop)

    def _scale(self, inputs: Tensor) -> Tensor:
        if not self._scaled:
            return inputs
        small = inputs.dtype == torch.uint8  # a subtraction would allocate another tensor to convert them
        return (inputs.to(self._mean.dtype).sub_(self._mean) if small else inputs - self._mean).div_(self._std)

    def _normalize_train(self) -> tuple[Tensor, Tensor] | None:
        """Normalize the training part for ``_select_normalized``; None if that cannot be done in advance."""
        if not self._resident or self._augment is not None:
            return None
        if self._preprocessing is not None:  # its rounding may depend on the size of the batch
            return None
        part = self._parts["train"]
        size = 4 * part.inputs.shape.numel()
        if self._scaled and size > _memory_budget(self._device, self._world_size, self._sharing):
            return None
        inputs = self._preprocess(part.inputs[:], None)
        del self._parts["train"]  # the stored form is no longer needed: free it on the device
        return inputs.permute(0, 2, 3, 1) if self._channels_last else inputs, part.targets[:]


def _cheap_batch_size(dataset: DataSet, max_values: int = _MAX_EVALUATION_VALUES) -> int:
    """Return how many samples are evaluated at once, even if training takes fewer. It speeds up small samples."""
    values = math.prod(dataset.input_shape if dataset.preprocessing is None else dataset.preprocessing.image_shape)
    if (
        dataset.input_type in {"int32", "int64"} or dataset.task == "sequence"
    ):  # each token becomes a vector, and may get logits
        values *= max(dataset.outputs, _TYPICAL_EMBEDDING)
    return min(EVALUATION_BATCH, max_values // max(values, dataset.outputs))


def _memory_budget(device: torch.device, world_size: int, sharing: int = 1) -> int:
    """Return the bytes of a device's memory that samples may take."""
    if device.type == "cuda":
        return torch.cuda.mem_get_info(device)[0] // 4 // sharing
    host = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min(host // 4 // world_size, 1 << 30)


def draw_crops_and_flips(
    samples: int, pad: int, flip: bool, generator: np.random.Generator, margins: tuple[int, int] = (0, 0)
) -> npt.NDArray[np.int64]:
    """Draw augmentation parameters, int64 (samples, 3): the crop's row and column, and 1 to flip.

    Row and column go from 0 to 2 * pad plus their margin, which is by how much the image is larger than the crop.
    """
    changes = np.zeros((samples, 3), np.int64)
    if pad or any(margins):
        changes[:, :2] = generator.integers(0, 2 * pad + np.array(margins), size=(samples, 2), endpoint=True)
    if flip:
        changes[:, 2] = generator.integers(0, 2, size=samples)
    return changes


def crop_and_flip(images: Tensor, pad: int, changes: Tensor, crop: int | None = None) -> Tensor:
    """Zero-pad each image, crop it at its own offset, and optionally flip it horizontally.

    Args:
        images: (N, C, H, W) of any dtype.
        pad: rows and columns of zeros added on each side.
        changes: (N, 3), from ``draw_crops_and_flips`` with the same ``pad``, on the device of ``images``.
        crop: the side of the results; None: they have the size of the images.

    Returns:
        Images of the same dtype.
    """
    count, channels, height, width = images.shape
    height, width = crop or height, crop or width
    padded = pad_with(images, (pad, pad, pad, pad))
    across = torch.arange(width, device=images.device)
    across = torch.where(changes[:, 2:] == 1, width - 1 - across, across)  # (N, W): mirrored after the crop
    down = torch.arange(height, device=images.device) + changes[:, :1]  # (N, H)
    columns = across + changes[:, 1:2]
    pixels = down[:, :, None] * padded.shape[3] + columns[:, None, :]  # (N, H, W): indices into a padded plane
    index = pixels.view(count, 1, -1).expand(count, channels, -1)
    return padded.flatten(2).gather(2, index).view(count, channels, height, width)
