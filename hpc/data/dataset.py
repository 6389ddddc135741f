"""Data sets: samples in memory, or read when they are needed, and what a network needs to know about them."""

import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from structlearn.hpc.data import constant
from structlearn.hpc.data.items import Items
from structlearn.hpc.data.scaling import Scaler
from structlearn.hpc.data.splits import Split

Task = Literal["classification", "regression", "sequence"]
PartName = Literal["train", "valid", "test"]
InputType = Literal["float32", "int64"]


@dataclass(frozen=True, eq=False)
class Part:
    """Samples in memory.

    Attributes:
        inputs: (N, ...), such as images uint8 (N, C, H, W), rows float32 (N, F), text int64 (N, T).
        targets: classes int64 (N,), regression float (N, D) or with more axes, text int64 (N, T): the character after
            each.
    """

    inputs: Tensor
    targets: Tensor

    def __post_init__(self) -> None:
        assert len(self.inputs) == len(self.targets), "inputs and targets are of different lengths"

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index: Tensor) -> tuple[Tensor, Tensor]:
        return self.inputs.index_select(0, index), self.targets.index_select(0, index)

    def at(self, index: Tensor) -> "Part":
        """Return the samples with these indices as a part."""
        return Part(*self[index])

    def to(self, device: torch.device) -> "Part":
        """Return the same samples on a device. Tensors that are already there are not copied."""
        return Part(self.inputs.to(device), self.targets.to(device))

    @property
    def nbytes(self) -> int:
        """Memory of the samples, in bytes."""
        return self.inputs.nbytes + self.targets.nbytes


Samples = Part | Items
"""Samples in memory, or read when they are needed."""


class Finished(NamedTuple):
    """Samples after what the training samples tell about their inputs."""

    parts: Sequence[Part]
    """Training, validation and test samples."""
    details: Mapping[str, Any]
    """What a user of the trained network has to know to prepare inputs."""
    notes: tuple[str, ...]
    """Sentences on what was found, for the user."""


@dataclass(frozen=True, eq=False)
class Source:
    """Samples that a reader has found, as they are published, before any split.

    Attributes:
        train: the published training samples; all samples where there is no ``test``.
        valid: published validation samples; None: to be held out from ``train``.
        test: published test samples; None: to be held out from ``train``.
        labels: names of the outputs: of the classes, the regression's targets, or the characters.
        task: what is learned.
        notes: sentences on what was found and left out, for the user.
        details: what else a user of the trained network has to know to prepare inputs.
        finish: makes the network's inputs of the training, validation and test samples, once they are split; None: they
            are its inputs.
    """

    train: Samples
    valid: Samples | None
    test: Samples | None
    labels: tuple[str, ...]
    task: Task = "classification"
    notes: tuple[str, ...] = ()
    details: Mapping[str, Any] = field(default_factory=dict)
    finish: Callable[[Sequence[Part]], Finished] | None = None


@dataclass(frozen=True, eq=False)
class DataSet:
    """A data set that has been split, with what a network needs to know about it.

    Attributes:
        name: its name in the configuration.
        task: what is learned; it decides the loss.
        train: samples to train on.
        valid: samples held out from training; empty where the run has no validation.
        test: samples for the final test.
        input_shape: shape of one sample, such as (C, H, W), (F,) or (T,).
        outputs: number of outputs that a network needs: classes, regression targets, or characters.
        mean: mean of the training inputs, float32: (C, 1, 1), (F,), or a 0 for text; 0 where ``normalize`` is none. It
            is subtracted from inputs before they are divided by ``std``.
        std: standard deviation of the training inputs, float32, of the same shape; 1 for text, where an input is
            constant, or where ``normalize`` is none.
        labels: names of the outputs.
        input_type: type of the inputs that a network gets; int64 stands for tokens, which are not scaled.
        notes: sentences on what was found and left out, for the user.
        details: what else a user of the trained network has to know to prepare inputs.
        scaler: standardises the targets of a regression in batches; here they are in their own units. None: they stay
            as they are.
        content: checksum of the files of samples whose own fingerprint covers their names only; else empty.
        split: where the parts come from; None if they were not split from a source.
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
    input_type: InputType = "float32"
    notes: tuple[str, ...] = ()
    details: Mapping[str, Any] = field(default_factory=dict)
    scaler: Scaler | None = None
    content: str = ""
    split: Split | None = None

    def parts(self) -> dict[PartName, Samples]:
        """Return the samples of each part."""
        return {"train": self.train, "valid": self.valid, "test": self.test}

    @property
    def answers(self) -> int:
        """Number of answers in the mean loss of all training samples: one for each sample, in a text each character."""
        if self.task == "sequence" and isinstance(self.train, Part):
            return self.train.targets.numel()
        return len(self.train) * (self.input_shape[0] if self.task == "sequence" else 1)

    def about(self) -> dict[str, Any]:
        """Return what a user of the trained network has to know, as plain values, without the samples."""
        return {
            "name": self.name,
            "task": self.task,
            "input_shape": list(self.input_shape),
            "input_type": self.input_type,
            "outputs": self.outputs,
            "mean": self.mean.tolist(),
            "std": self.std.tolist(),
            "labels": list(self.labels),
            "constant": self.constant(),
            **self.details,
            **({"split": self.split.about()} if self.split else {}),
            **({"targets": self.scaler.about()} if self.scaler else {}),
        }

    def constant(self) -> dict[str, dict[str, Any]]:
        """Return what the best constant answer scores on the validation and on the test samples.

        Parts without samples are left out, and those whose targets are only known once they are read.
        """
        found = {}
        for name, part in (("valid", self.valid), ("test", self.test)):
            if not len(part):
                continue
            if self.task != "regression":
                classes = part.targets.numpy() if isinstance(part, Part) else part.strata
                if classes is not None:
                    found[name] = constant.of_classes(classes)
            elif isinstance(part, Part) and isinstance(self.train, Part):
                found[name] = constant.of_numbers(part.targets, self.train.targets)
        return found

    def fingerprint(self) -> str:
        """Return a checksum that changes with any sample, with their order, and with the split."""
        digest = 0
        for part in self.parts().values():
            if not isinstance(part, Part):
                digest = zlib.crc32(part.fingerprint().encode(), digest)
                continue
            for values in (part.inputs, part.targets):
                digest = zlib.crc32(str((values.dtype, tuple(values.shape))).encode(), digest)
                digest = zlib.crc32(values.contiguous().view(-1).view(torch.uint8).numpy().data, digest)
        return f"{digest:08x}-{self.content}" if self.content else f"{digest:08x}"


def same_samples(first: str, second: str) -> bool:
    """Return whether two fingerprints agree. Those of earlier versions lack the content of image files."""
    return all(ours == theirs for ours, theirs in zip(first.split("-"), second.split("-"), strict=False))
