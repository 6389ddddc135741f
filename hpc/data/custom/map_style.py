"""A user's map-style datasets, whose samples are read by index when a batch needs them."""

import zlib
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any, Final, Protocol, Self

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import constant_baseline
from structlearn.hpc.data.custom.arrays import (
    Array,
    check_parts_match,
    image_to_array,
    to_array,
    to_finite_float32,
    to_input_tensor,
    to_tensor,
)
from structlearn.hpc.data.custom.class_names import encode_classes, is_subset, stored_targets
from structlearn.hpc.data.custom.masks import MaskCounts, MaskEncoding, fit_mask_encoding, to_masks
from structlearn.hpc.data.custom.rng import ThreadLocalRng, seeded_global_rngs
from structlearn.hpc.data.custom.target_encoding import encode_targets, infer_task, regression_targets, sequence_targets
from structlearn.hpc.data.dataset import PartName, RawDataset, Task
from structlearn.hpc.data.input_conversion import describe_inputs
from structlearn.hpc.data.lazy_samples import BatchFormat, PendingBatch, RawBatch
from structlearn.hpc.data.multilabel_targets import multilabel_targets
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.data.sample_hashing import Keys, hash_rows, splitmix64
from structlearn.hpc.data.standardization import loss_targets
from structlearn.hpc.errors import RunError
from structlearn.hpc.user_code import user_error_location
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.seeding import per_sample_uniforms

SAMPLES_PER_TASK: Final = 8
"""Samples that a thread takes from a batch at once."""
FINGERPRINT_SAMPLES: Final = 16
"""Samples of each part that are compared between ranks, and with those of the run that is resumed."""
MAX_HASHED_SAMPLES: Final = 20_000
MAX_HASHED_VALUES: Final = 1 << 26
"""Limits on a dataset that is read once to hash its inputs. Samples of larger ones are recognized by index."""


class NotAPairError(RunError):
    """A sample is not an input and its target. Such a dataset is read as a tree."""


class MapStyleDataset(Protocol):
    """A map-style dataset in the sense of ``torch.utils.data``."""

    def __len__(self) -> int:
        """Return the number of samples."""
        ...

    def __getitem__(self, index: int, /) -> Any:
        """Return input and target of a sample."""
        ...


@dataclass(frozen=True, eq=False)
class UserDataset:
    """A user's map-style dataset, and what is known about its samples.

    Attributes:
        samples: the user's object.
        name: name of the function that returned it, for errors.
        part: the part of the data that it holds.
        seed: the master seed, which determines the random numbers that the object draws.
        task: the kind of task.
        outputs: number of model outputs.
        classes: int64 (N,) in a classification; else None.
        labelled: the fraction of each sample's tokens, labels or pixels that are not ignored, (N,); else None.
        scanned: the multi-label targets (N, K), or the classes in each mask, as read before the run; else None.
        mask_encoding: the encoding of a segmentation's masks; else None.
        unmatched: the classes before they were matched by name, which the fingerprint covers; None: `classes`.
        convert: converts inputs to the form that a trained model takes; None: no conversion.
    """

    samples: MapStyleDataset
    name: str
    part: PartName
    seed: int
    task: Task = "regression"
    outputs: int = 0
    classes: Tensor | None = None
    labelled: npt.NDArray[np.float64] | None = None
    scanned: Tensor | MaskCounts | None = None
    mask_encoding: MaskEncoding | None = None
    unmatched: Tensor | None = None
    convert: Callable[[Tensor], Tensor] | None = None

    def describe(self, number: int) -> str:
        """Return the name of a sample, for errors."""
        dataset: Any = self.samples
        index = number
        while is_subset(dataset) and len(dataset.indices) == len(dataset):
            dataset, index = dataset.dataset, int(dataset.indices[index])
        whole = f" (index {index} in the dataset of its Subset)" if index != number else ""
        return f"{self.name}: sample {number} of {self.part!r}{whole}"

    def read_raw(self, number: int, draw: int = 0) -> tuple[Tensor, Any]:
        """Return a sample's input as a tensor, and its target unchanged.

        Args:
            number: the sample's index.
            draw: seed of the random numbers that the dataset draws meanwhile.

        Raises:
            RunError: the dataset raises an error, or does not return an (input, target) pair.
        """
        what = self.describe(number)
        try:
            with ThreadLocalRng(draw):
                sample = self.samples[number]
        except Exception as error:
            raise RunError(
                f"{what} cannot be read: {type(error).__name__}: {error}{user_error_location(error)}"
            ) from error
        if not _is_pair(sample):
            raise NotAPairError(
                f"{what} is of type {type(sample).__name__}; return an input and its target: (input, target)"
            )
        found = to_input_tensor(_add_batch_axis(sample[0]), f"{what}: its inputs", single=True)[0]
        return found if self.convert is None else self.convert(found), sample[1]

    def read_mask(self, number: int, draw: int = 0) -> tuple[Tensor, Array]:
        """Return a sample's input, and its mask with the values that the dataset gives."""
        found, given = self.read_raw(number, draw)
        if hasattr(given, "getbands"):  # the palette indices of a PIL image are the classes
            given = np.asarray(given)
        what = f"{self.describe(number)}: the values of its mask"
        return found, to_masks(_add_batch_axis(given), found.dim() + 1, what)[0]

    def read_sample(self, number: int, draw: int) -> tuple[Tensor, Tensor]:
        """Return a sample, with its target in the form that the loss takes."""
        what = f"{self.describe(number)}: its targets" if self.classes is None else ""
        if self.mask_encoding is not None:
            found, mask = self.read_mask(number, draw)
            return found, self._check_classes(self.mask_encoding.encode(mask), what)
        found, given = self.read_raw(number, draw)
        if self.classes is not None:
            return found, self.classes[number]
        values = to_array(_add_batch_axis(given), what)
        if self.task == "regression":
            return found, regression_targets(values, what, single=True)[0].double()  # samples may differ in type
        if self.task == "multilabel":
            return found, multilabel_targets(values, what)[0]
        return found, self._check_classes(sequence_targets(values, what)[0], what)

    def _check_classes(self, target: Tensor, what: str) -> Tensor:
        if (largest := int(target.max())) >= self.outputs:
            raise RunError(f"{what} have {largest}, but before the run the largest was {self.outputs - 1}")
        return target


class MapStyleSamples:
    """A subset of a user's map-style dataset, as ``LazySamples``.

    Args:
        origin: the dataset.
        indices: the samples' indices in it.
    """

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
        self, index: npt.NDArray[np.int64], epoch: int | None, threads: Executor, to: BatchFormat
    ) -> PendingBatch:
        """Start reading a batch. The dataset's random numbers depend only on the seed, the epoch and the sample."""
        chosen, draws = self._indices_and_seeds(index, epoch)
        parts = [slice(start, start + SAMPLES_PER_TASK) for start in range(0, len(chosen), SAMPLES_PER_TASK)]
        tasks = [threads.submit(self._read_samples, chosen[part], draws[part]) for part in parts]

        def joined() -> RawBatch:  # also runs in the pool; it cannot deadlock, since it waits only for earlier tasks
            read = self._collate([sample for task in tasks for sample in task.result()], chosen)
            if to.device.type == "cuda":
                with torch.cuda.device(to.device):  # a new thread starts on device 0: keep off a device of another rank
                    return RawBatch(read.inputs.pin_memory(), read.targets.pin_memory())
            return read

        last = threads.submit(joined)
        return PendingBatch([*tasks, last], last.result)

    def finish_batch(self, read: RawBatch, to: BatchFormat, *, training: bool) -> tuple[Tensor, Tensor]:
        """Return the model inputs and targets."""
        inputs = read.inputs if read.inputs.dtype == torch.int64 else (read.inputs - to.mean).div_(to.std)
        return inputs, loss_targets(read.targets, to.scaler)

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


def read_map_style(
    config: CustomData, parts: Mapping[PartName, MapStyleDataset], name: str, seed: int, prior: PriorTraining
) -> RawDataset:
    """Wrap a user's map-style datasets as lazy samples.

    Except in a regression all samples are read once, to find the classes. A single-label or multi-label classification
    avoids this if the dataset has a ``targets`` attribute. Of a mask, only the number of pixels of each class is kept.

    Args:
        config: the ``data`` section.
        parts: the dataset of each part.
        name: name of the user's function, for errors.
        seed: the master seed.
        prior: the model's prior training.

    Raises:
        ConfigError: the targets suit no task, or the task is ambiguous.
        RunError: a sample cannot be read.
    """
    origins = {part: UserDataset(samples, name, part, seed) for part, samples in parts.items()}
    what = f"the targets of {config.name}"
    with seeded_global_rngs(0):
        first = [origins["train"].read_raw(number) for number in range(min(FINGERPRINT_SAMPLES, len(parts["train"])))]
        check_parts_match({part: origin.read_raw(0)[0][None] for part, origin in origins.items()}, name)
        details = describe_inputs(torch.cat([values.flatten() for values, _ in first]))
        if config.task == "segmentation":
            return _read_segmentation(origins, config.threads, prior, details)
        example, few = first[0][0], to_array([np.asarray(target) for _, target in first], f"{name}: the first targets")
        if config.task == "regression" or (config.task == "auto" and few.dtype.kind == "f"):
            for number in range(len(few)) if few.dtype.kind == "f" else ():
                to_finite_float32(
                    to_tensor(few[number : number + 1]),
                    f"{origins['train'].describe(number)}: its targets",
                    single=True,
                )
            found, largest = dict.fromkeys(origins, few), 0
        else:
            every = {part: _read_targets(origin, config.threads) for part, origin in origins.items()}
            found = {part: values for part, (values, _) in every.items()}
            largest = max(largest for _, largest in every.values())
    task = infer_task(config.task, found["train"], example.expand(len(found["train"]), *example.shape), what)
    if task == "classification":
        (encoded, labels), notes = encode_classes(parts, found, name, prior)
    else:
        tokens: dict[PartName, Tensor] = {"train": torch.tensor([largest])}
        (encoded, labels), notes = encode_targets(task, found, tokens, name, scoring=bool(prior.evaluated)), ()
    if task == "multilabel":
        labels = _label_names(parts["train"], len(labels)) or labels
    counted = task in {"sequence", "multilabel"}
    items = {
        part: MapStyleSamples(
            replace(
                origin,
                task=task,
                outputs=len(labels),
                classes=encoded[part] if task == "classification" else None,
                labelled=(encoded[part].numpy() != IGNORE_INDEX).mean(1) if counted else None,
                scanned=encoded[part] if task == "multilabel" else None,
                unmatched=_legacy_classes(found, part, encoded[part]) if task == "classification" else None,
            ),
            np.arange(len(origin.samples)),
        )
        for part, origin in origins.items()
    }
    return RawDataset(items["train"], items.get("valid"), items.get("test"), labels, task, notes, details)


def _read_segmentation(
    origins: Mapping[PartName, UserDataset], threads: int, prior: PriorTraining, details: Mapping[str, Any]
) -> RawDataset:
    """Count the classes in all masks, one mask at a time, and return the lazy samples of a segmentation."""

    def count_classes(origin: UserDataset) -> MaskCounts:
        def count(number: int) -> MaskCounts:
            return MaskCounts.of_mask(origin.read_mask(number)[1], number)

        with ThreadPoolExecutor(threads) as pool:
            return MaskCounts.join(list(pool.map(count, range(len(origin.samples)))))

    counts = {part: count_classes(origin) for part, origin in origins.items()}
    encoding = fit_mask_encoding(counts, origins["train"].name, prior.evaluated)
    items = {}
    for part, origin in origins.items():
        scanned = counts[part]._replace(values=encoding.encode(counts[part].values).numpy())
        known = replace(
            origin, task="segmentation", outputs=encoding.classes, labelled=scanned.labelled_fractions(),
            scanned=scanned, mask_encoding=encoding,
        )  # fmt: skip
        items[part] = MapStyleSamples(known, np.arange(len(origin.samples)))
    return RawDataset(
        items["train"], items.get("valid"), items.get("test"), encoding.labels, "segmentation", encoding.notes,
        {**details, **encoding.to_metadata()},
    )  # fmt: skip


def _label_names(dataset: Any, count: int) -> tuple[str, ...]:
    """Return a dataset's ``classes`` attribute if it has a distinct name for each of `count` labels; else nothing."""
    while is_subset(dataset):
        dataset = dataset.dataset
    classes = getattr(dataset, "classes", None)
    names = tuple(map(str, classes)) if isinstance(classes, Iterable) else ()
    return names if len(names) == len(set(names)) == count else ()


def _legacy_classes(targets: Mapping[PartName, Array], part: PartName, classes: Tensor) -> Tensor | None:
    """Return the classes of a part as earlier versions numbered them, so that their runs recognize their samples."""
    if (
        targets["train"].dtype.kind == "U"
        or (classes == IGNORE_INDEX).any()
        or (targets["train"] == IGNORE_INDEX).any()
    ):
        return None
    return torch.from_numpy(np.searchsorted(np.unique(targets["train"]), targets[part].reshape(-1)).astype(np.int64))


def _read_targets(origin: UserDataset, threads: int) -> tuple[Array, int]:
    """Return the targets of all samples, and the largest token among the inputs."""
    what = f"{origin.name}: the targets of {origin.part!r}"
    count = len(origin.samples)
    known = stored_targets(origin.samples)
    if known is not None and len(known) == count:
        values, ends = to_array(known, what), [(number, *origin.read_raw(number)) for number in (0, count - 1)]
        sequences = values.ndim > 1 and ends[0][1].dtype == torch.int64  # the largest token may be an input
        if not sequences and all(np.array_equal(values[number], np.asarray(target)) for number, _, target in ends):
            return values, 0

    def read_target(number: int) -> tuple[Any, int]:
        found, target = origin.read_raw(number)
        return np.asarray(target), int(found.max()) if found.dtype == torch.int64 else 0

    with ThreadPoolExecutor(threads) as pool:
        read = list(pool.map(read_target, range(count)))
    return to_array([target for target, _ in read], what), max(largest for _, largest in read)


def _is_pair(sample: Any) -> bool:
    """Return whether a sample is an array of inputs and a target, which may be text."""
    if not isinstance(sample, tuple | list) or len(sample) != 2:
        return False
    for value, kinds in zip(sample, ("biuf", "biufU"), strict=True):
        try:
            if isinstance(value, Mapping) or (
                isinstance(value, tuple | list | str | None) and np.asarray(value).dtype.kind not in kinds
            ):
                return False
        except ValueError:  # entries of several shapes
            return False
    return True


def _hash_each(inputs: list[Tensor]) -> Keys:
    """Return the keys of single inputs, which may differ in shape."""
    if all(each.shape == inputs[0].shape for each in inputs):
        return hash_rows(torch.stack(inputs))
    return np.concatenate([hash_rows(each[None]) for each in inputs])


def _add_batch_axis(value: Any) -> Any:
    """Add a leading batch axis to a value. A PIL image becomes (1, channels, height, width)."""
    if hasattr(value, "getbands"):
        return image_to_array(value)[None]
    return value[None] if isinstance(value, Tensor | np.ndarray) else [value]
