"""Dataset types: samples in memory or read lazily, before and after the split, with their metadata."""

import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Final, Literal, NamedTuple, NewType, Self

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.data import constant_baseline
from structlearn.hpc.data.conversions import Conversions
from structlearn.hpc.data.image_preprocessing import ImagePreprocessing
from structlearn.hpc.data.lazy_samples import Samples as Samples  # noqa: PLC0414 - imported from here
from structlearn.hpc.data.reading.lazy_rows import LazyRows, Rows, map_rows, row_blocks, select_rows
from structlearn.hpc.data.sample_hashing import Keys, hash_rows
from structlearn.hpc.data.standardization import TargetScaler, loss_targets
from structlearn.hpc.data.stratified_sampling import Indices, Split
from structlearn.methods.facts import Task as Task  # noqa: PLC0414 - imported from here
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, split_batch

SET_PREFIX: Final = "test/"
SetPart = NewType("SetPart", str)
"""The part that holds one of several named test sets: `SET_PREFIX` and its name."""
PartName = Literal["train", "valid", "test"] | SetPart

MAX_SURVEYED_TARGETS: Final = 1 << 24
"""A part of a large corpus with more targets is represented by an eighth of this number."""

UNKNOWN_FINGERPRINT: Final = "unknown"
"""The fingerprint of samples that cannot be compared. It matches every other."""


def split_of(part: PartName) -> PartName:
    """Return the split that a part is read like: `test` for a named test set, and else the part itself."""
    return "test" if part.startswith(SET_PREFIX) else part


def only_named_sets[T](parts: Mapping[PartName, T]) -> dict[PartName, T]:
    """Return the parts that are named test sets."""
    return {name: part for name, part in parts.items() if name.startswith(SET_PREFIX)}


@dataclass(frozen=True, eq=False)
class TensorSamples(Samples):
    """Samples in two tensors. Lazy rows may stand in for either one.

    Attributes:
        inputs: (N, ...), such as images uint8 (N, C, H, W), rows float32 (N, F) or text int64 (N, T).
        targets: classes int64 (N,); for regression float (N, D) or with more axes; for text int64 (N, T), the next
            character at each position; multi-label float32 (N, K); masks int64 (N, H, W) or with other axes.
        is_fully_labelled: whether it is known without reading them that no target is ignored.
        is_large: as for `Samples`.
    """

    inputs: Rows
    targets: Rows
    is_fully_labelled: bool = False
    is_large: bool = False

    def __post_init__(self) -> None:
        assert len(self.inputs) == len(self.targets), "inputs and targets are of different lengths"

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index: Tensor) -> tuple[Tensor, Tensor]:
        return self.inputs.index_select(0, index), self.targets.index_select(0, index)

    def select(self, index: Tensor) -> Self:
        """Return the samples with these indices."""
        return replace(self, inputs=select_rows(self.inputs, index), targets=select_rows(self.targets, index))

    def representatives(self) -> TensorSamples:
        """Return all samples, or evenly spaced ones if they are many and of a large corpus."""
        if not self.is_large or self.target_count() <= MAX_SURVEYED_TARGETS:
            return self
        spacing = 8 * self.target_count() // MAX_SURVEYED_TARGETS
        return self.select(torch.arange(0, len(self), spacing, device="cpu"))

    def to(self, device: torch.device) -> TensorSamples:
        """Return the same samples on a device. Tensors that are already there are not copied."""
        return TensorSamples(self.inputs.to(device), self.targets.to(device))

    @property
    def nbytes(self) -> int:
        """Memory of the samples, in bytes."""
        return self.inputs.nbytes + self.targets.nbytes

    @property
    def is_lazy(self) -> bool:
        """Whether inputs or targets stay in a file."""
        return isinstance(self.inputs, LazyRows) or isinstance(self.targets, LazyRows)

    def with_loss_targets(self, scaler: TargetScaler | None = None, dtype: torch.dtype | None = torch.float32) -> Self:
        """Return the samples with the targets that the loss takes."""
        return replace(self, targets=map_rows(lambda rows: loss_targets(rows, scaler, dtype), self.targets))

    @property
    def in_memory(self) -> bool:
        """True even for lazy rows, so that a split does not depend on where its samples are."""
        return True

    @property
    def strata(self) -> Indices | None:
        """The targets, if each sample has one."""
        return self.targets[:].numpy() if self.targets.ndim == 1 else None

    def known_targets(self) -> Tensor | None:
        """Return all targets, unless they are lazy."""
        return self.targets if isinstance(self.targets, Tensor) else None

    def class_counts(self) -> Indices:
        """Return the number of targets of each class."""
        counts = np.zeros(0, np.int64)
        for block in map(Tensor.numpy, row_blocks(self.targets)):
            more = np.bincount(block[block >= 0], minlength=len(counts))
            more[: len(counts)] += counts
            counts = more
        return counts

    def target_count(self) -> int:
        """Return the number of values in all targets."""
        return self.targets.shape.numel()

    def labelled_fraction(self) -> float:
        """Return the fraction of the targets that are not ignored."""
        return 1 - self._ignored_targets / max(1, self.target_count())

    @cached_property
    def _ignored_targets(self) -> int:
        if self.targets.dtype.is_floating_point or not self.targets.dtype.is_signed or self.is_fully_labelled:
            return 0
        return sum(int((block == IGNORE_INDEX).sum()) for block in row_blocks(self.targets))

    def read_examples(self, count: int) -> tuple[Rows, Rows]:
        """Return all samples."""
        return self.inputs, self.targets

    def sample_keys(self) -> Keys:
        """Return a hash of each input."""
        keys, start = np.empty(len(self), np.uint64), 0
        for block in row_blocks(self.inputs):
            keys[start : start + len(block)] = hash_rows(block)
            start += len(block)
        return keys

    def fingerprint(self) -> str:
        """Return a checksum of all values."""
        return f"{self.update_checksum(0):08x}"

    def update_checksum(self, digest: int) -> int:
        """Continue the CRC-32 of a dataset with all values."""
        for values in (self.inputs, self.targets):
            digest = zlib.crc32(str((values.dtype, tuple(values.shape))).encode(), digest)
            if isinstance(values, LazyRows) and values.checksum is not None:
                digest = zlib.crc32(str(values.checksum).encode(), digest)
                continue
            for block in row_blocks(values):
                digest = zlib.crc32(block.contiguous().numpy().data, digest)
        return digest


class EncodedParts(NamedTuple):
    """The parts after an encoding that was fitted to the training samples."""

    parts: Sequence[TensorSamples]
    """Training, validation and test samples."""
    details: Mapping[str, Any]
    """What is needed to prepare inputs for the trained model."""
    notes: tuple[str, ...]
    """Notes for the user on what was found."""


@dataclass(frozen=True, eq=False)
class RawDataset:
    """Samples as a reader found them, in their published parts, before any split.

    Attributes:
        train: the published training samples; all samples if there is no ``test``.
        valid: published validation samples; None: to be held out from ``train``.
        test: published test samples; None: to be held out from ``train``.
        labels: names of the outputs: classes, regression targets or characters.
        task: the kind of task.
        notes: notes for the user on what was found and skipped.
        details: further metadata that is needed to prepare inputs for the trained model.
        finish: encodes the training, validation and test samples as model inputs after the split; None: they need no
            encoding.
        overlap: indices of the samples of ``train`` that must not be trained on, since ``valid`` or ``test`` has them.
        chosen: what the reader has found for keys of the section ``data`` that may be null.
        keys: the hashes of the samples of ``train``, ``valid`` and ``test``, if the user's code was run to find them.
        originals: for each sample of ``train``, the index of its first copy; None if no sample is a copy.
        groups: for each sample of ``train``, the number of its group, which a split keeps together; None: no groups.
        test_sets: the named test sets, which take the place of ``test``.
    """

    train: Samples
    valid: Samples | None
    test: Samples | None
    labels: tuple[str, ...]
    task: Task = "classification"
    notes: tuple[str, ...] = ()
    details: Mapping[str, Any] = field(default_factory=dict)
    finish: Callable[[Sequence[TensorSamples]], EncodedParts] | None = None
    overlap: Sequence[int] = ()
    chosen: Mapping[str, Any] = field(default_factory=dict)
    keys: Keys | None = None
    originals: Indices | None = None
    groups: Indices | None = None
    test_sets: Mapping[PartName, Samples] = field(default_factory=dict)

    def given_parts(self) -> dict[PartName, Samples]:
        """Return the published parts, and the named test sets."""
        parts: dict[PartName, Samples | None] = {"train": self.train, "valid": self.valid, "test": self.test}
        return {**{name: part for name, part in parts.items() if part is not None}, **self.test_sets}

    def with_parts(self, changed: Mapping[PartName, Samples]) -> Self:
        """Return the dataset with other samples in some of its `given_parts`."""
        parts = {**self.given_parts(), **changed}
        valid, test = parts.get("valid"), parts.get("test")
        return replace(self, train=parts["train"], valid=valid, test=test, test_sets=only_named_sets(parts))


@dataclass(frozen=True, eq=False)
class DataSet:
    """A dataset after the split, with the metadata that a model needs.

    Attributes:
        name: its name in the configuration.
        task: the kind of task, which determines the loss.
        train: training samples.
        valid: validation samples; empty if the run has no validation.
        test: samples for the final test.
        input_shape: shape of one sample, such as (C, H, W), (F,) or (T,).
        outputs: number of model outputs: classes, regression targets or characters.
        mean: mean of the training inputs, float32: (C, 1, 1), (F,), or a scalar 0 for text; 0 if ``normalize`` is
            none. Inputs are normalized as ``(x - mean) / std``.
        std: standard deviation of the training inputs, float32, of the same shape; 1 for text, for a constant input,
            and if ``normalize`` is none.
        labels: names of the outputs.
        input_type: dtype of the model's inputs; int64 means tokens, which are not normalized.
        notes: notes for the user on what was found and skipped.
        details: further metadata that is needed to prepare inputs for the trained model.
        scaler: standardizes regression targets in batches (here they are in their original units); None: they are not
            standardized.
        content: checksum of the files' content, for samples whose fingerprint covers only their names; else empty.
        source_content: the same of all files before the split, so that it does not depend on the seed.
        split: the origin of each part; None if the parts were not split from a ``RawDataset``.
        example_batch: if batches are trees that reach the task as they are, one of two training samples, on the host.
        preprocessing: turns images into inputs of `input_shape`, if that takes more than `mean` and `std`.
        chosen: ``RawDataset.chosen``.
        published: those of "valid" and "test" that the data have, so that they were not held out.
        order: where earlier trainings of the model's weights have ended in each order of samples (``order_name``).
        checksums: for each part that the user's code reads, those of the entries that do not vary; see
            ``sample_identity.py``.
        own_draws: for each part that varies by a generator of its own, a hash of what that has drawn. That of
            the training samples is empty if the loader seeds their generator.
        fixed_fingerprint: the fingerprint of custom data, which is taken only once; else empty.
        keys: ``RawDataset.keys``, which spare the history a second pass.
        test_sets: the named test sets. They are no part of the `split`, and `test` is then empty.
        reshaped: those of "valid" and "test" whose samples have another shape than the training samples.
    """

    name: str
    task: Task
    train: Samples
    valid: Samples
    test: Samples
    input_shape: tuple[int, ...]
    outputs: int
    mean: Tensor
    std: Tensor
    labels: tuple[str, ...]
    input_type: str = "float32"
    notes: tuple[str, ...] = ()
    details: Mapping[str, Any] = field(default_factory=dict)
    scaler: TargetScaler | None = None
    content: str = ""
    split: Split | None = None
    source_content: str = field(default="", kw_only=True)
    example_batch: Batch | None = None
    preprocessing: ImagePreprocessing | None = None
    chosen: Mapping[str, Any] = field(default_factory=dict)
    published: tuple[str, ...] = ()
    order: Mapping[str, Sequence[int]] = field(default_factory=dict)
    checksums: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    own_draws: Mapping[str, str] = field(default_factory=dict)
    fixed_fingerprint: str = ""
    keys: Keys | None = None
    test_sets: Mapping[PartName, Samples] = field(default_factory=dict)
    reshaped: tuple[PartName, ...] = ()

    @property
    def example(self) -> Batch:
        """What a model is traced and tried with: `example_batch`, or else zeros for the inputs of two samples."""
        if self.example_batch is not None:
            return self.example_batch
        return torch.zeros(2, *self.input_shape, dtype=getattr(torch, self.input_type))

    @property
    def conversions(self) -> Conversions:
        """What happens to the samples after their collation."""
        return Conversions.from_metadata(self.details)

    @property
    def scales_inputs(self) -> bool:
        """Whether `mean` and `std` are applied, which makes floats of the inputs."""
        if not self.input_type.startswith("float"):
            return False
        return self.conversions.inputs or bool(self.mean.any() or (self.std != 1).any())

    def parts(self) -> dict[PartName, Samples]:
        """Return the samples of each part."""
        return {"train": self.train, "valid": self.valid, "test": self.test}

    def unlike_parts(self) -> dict[PartName, Samples]:
        """Return the held-out samples that a model need not take just because it takes the training samples."""
        return {**{name: self.parts()[name] for name in self.reshaped}, **self.test_sets}

    def with_scaling(self, mean: Tensor, std: Tensor) -> Self:
        """Return the dataset with another mean and standard deviation. A whitening is not fitted again."""
        preprocessing = self.preprocessing and replace(self.preprocessing, mean=mean, std=std)
        return replace(self, mean=mean, std=std, preprocessing=preprocessing)

    @property
    def target_count(self) -> int:
        """Number of terms in the mean training loss: one for each sample, token, label or pixel."""
        if self.task not in {"sequence", "multilabel", "segmentation"}:
            return len(self.train)
        if self.example_batch is not None:
            return len(self.train) * int(split_batch(self.example_batch)[1][0].numel())
        return self.train.target_count() or len(self.train) * self.input_shape[0]

    def metadata(self) -> dict[str, Any]:
        """Return what is needed to use the trained model, as JSON-compatible values, without the samples."""
        return {
            "name": self.name,
            "task": self.task,
            "input_shape": list(self.input_shape),
            "input_type": self.input_type,
            "outputs": self.outputs,
            "mean": self.mean.tolist(),
            "std": self.std.tolist(),
            "labels": list(self.labels),
            "constant": self.baseline_scores(),
            **self.details,
            **(self.preprocessing.metadata() if self.preprocessing else {}),
            **({"split": self.split.to_dict()} if self.split else {}),
            **({"order": dict(self.order)} if self.order else {}),
            **({"targets": self.scaler.to_dict()} if self.scaler else {}),
        }

    def baseline_scores(self) -> dict[str, dict[str, Any]]:
        """Return the validation and test scores of the best constant prediction.

        Empty parts are omitted, as are parts whose targets are unknown until they are read.
        """
        found = {}
        for name, part in (("valid", self.valid), ("test", self.test)):
            if not len(part):
                continue
            targets = part.known_targets()
            if self.task == "regression":
                trained = self.train.known_targets()
                if targets is not None and trained is not None and targets.shape[1:] == trained.shape[1:]:
                    found[name] = constant_baseline.mean_predictor_scores(targets, trained)
            elif self.task == "multilabel":
                if targets is not None:
                    found[name] = constant_baseline.label_frequency_scores(targets)
            elif self.task != "custom" and (counts := part.representatives().class_counts()) is not None:
                found[name] = constant_baseline.class_count_scores(counts)
        return found

    def fingerprint(self) -> str:
        """Return a checksum that changes with any sample, with their order, and with the split."""
        if self.fixed_fingerprint:
            return self.fixed_fingerprint
        digest = 0
        for part in (*self.parts().values(), *self.test_sets.values()):
            digest = part.update_checksum(digest)
        return f"{digest:08x}-{self.content}" if self.content else f"{digest:08x}"


def fingerprints_match(first: str, second: str) -> bool:
    """Return whether two fingerprints agree as far as both go: one may be unknown, or lack the content of files."""
    if UNKNOWN_FINGERPRINT in {first, second}:
        return True
    return all(ours == theirs for ours, theirs in zip(first.split("-"), second.split("-"), strict=False))
