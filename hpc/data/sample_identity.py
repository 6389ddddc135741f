"""Recognize a user's samples although a generator of the user's own augments or shuffles them.

Only a loader seeds such generators, and only those that it finds in a map-style dataset. So a run reads a few samples
twice, and keeps a checksum of each entry that is the same both times, such as the label, or the image's shape. Another
rank, a resumed job or an evaluation compares these, and then takes the fingerprint and the scaling of the first start.

Rejected: deciding once whether the data are random. Two readings can miss a rare augmentation, which a later job then
meets. So an entry counts as changed only if its stored value recurs in none of many readings.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, Final, Self

import torch

from structlearn.hpc.data.dataset import DataSet, Samples
from structlearn.hpc.data.split_facts import AUGMENTED_TEST_KEY
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.data.trees.stream import StreamSamples
from structlearn.hpc.data.trees.stream_search import find_held_out_again, stream_keys
from structlearn.hpc.data.trees.tree_hash import VARIES, WHOLE_SAMPLE, Checksums, hash_tree

MAX_READINGS: Final = 100
"""Readings of 16 samples after which data count as changed. A comparison of unchanged data ends far earlier."""
_OWN_GENERATOR_NOTE: Final = (
    "data: the training samples vary by a generator of their own, which the run does not seed. It resumes, but not "
    "exactly, and cannot see changes of the varying values. With a fixed seed, all workers draw the same. For an exact "
    "resume, seed that generator from Python's at each use, with random.getrandbits(32)"
)
_AUGMENTED_SCORES_NOTE: Final = (
    "data: validation or test samples are augmented at random, so the scores are of augmented samples; return data "
    "sets for valid and test without that augmentation"
)
_UNSEEDED_DRAWS_NOTE: Final = (
    "data: the samples of {!r} have other values than at the run's first start. Either they have changed, or they draw "
    "from torch in a way that was not seeded then. Their number and classes are the same, so the run takes them"
)
EQUAL_DRAWS_WARNING: Final = (
    "data: the data set's own generator has a fixed seed, so all ranks draw the same augmentations, and each resumed "
    "job draws them again; leave the seed out"
)


def with_checksums(dataset: DataSet) -> DataSet:
    """Return custom data with their checksums, and a fixed fingerprint without the entries that vary."""
    dataset = replace(dataset, fixed_fingerprint=dataset.fingerprint())  # another reading may meet a rare augmentation
    parts = (*dataset.parts().values(), *dataset.test_sets.values())
    if all(part.in_memory and getattr(part, "stream", None) is None for part in parts):
        return dataset
    readings = {name: list(islice(part.checksum_readings(), 2)) for name, part in _checked_parts(dataset).items()}
    checksums = {name: dict(sorted(each[0].items() & each[-1].items())) for name, each in readings.items()}
    varying = [name for name, each in readings.items() if each[0] != each[-1]]
    for name in varying:
        checksums[name][WHOLE_SAMPLE] = VARIES
    dataset = replace(dataset, checksums=checksums)
    if dataset.train.is_stream or not varying:  # the reader of a stream has a note of its own
        return dataset
    own_draws = {name: f"{hash_tree(readings[name]):016x}" for name in varying}
    if "train" in varying and dataset.train.is_repeatable():
        own_draws["train"] = ""
    notes = [_OWN_GENERATOR_NOTE] * bool(own_draws.get("train"))
    if varying != ["train"] and AUGMENTED_TEST_KEY not in dataset.details:
        notes.append(_AUGMENTED_SCORES_NOTE)
    return replace(
        dataset,
        notes=(*dataset.notes, *notes),
        fixed_fingerprint=f"{hash_tree(checksums):016x}",
        own_draws=own_draws,
    )


def _checked_parts(dataset: DataSet) -> dict[str, Samples]:
    """Return the parts that have checksums. Those of a stream cover what is held out from it."""
    own = {"train", *dataset.published}
    parts = [(name, part) for name, part in dataset.parts().items() if name in own or not dataset.train.is_stream]
    return dict([*parts, *dataset.test_sets.items()])


@dataclass(frozen=True)
class DataIdentity:
    """What the first start of a run has found of its custom data, in values that JSON can hold.

    Attributes:
        fingerprint: ``DataSet.fingerprint``.
        checksums: ``DataSet.checksums``.
        mean: ``DataSet.mean``, which may have been measured on augmented samples.
        std: ``DataSet.std``, likewise.
        targets: ``TargetScaler.to_dict``; empty if targets are not standardized.
        keys: for a stream, the hashes of some training samples and of those that are held out; else empty.
        has_seeded_draws: whether all draws from torch's generator were seeded for each sample. If not, the values of
            samples that draw from it may not recur.
    """

    fingerprint: str
    checksums: Mapping[str, Checksums]
    mean: Any
    std: Any
    targets: Mapping[str, Any]
    keys: Mapping[str, list[int]]
    has_seeded_draws: bool = False

    @classmethod
    def from_dataset(cls, dataset: DataSet) -> Self:
        """Return the identity of a result of :func:`with_checksums`."""
        targets = dataset.scaler.to_dict() if dataset.scaler else {}
        keys = stream_keys(dataset) if isinstance(dataset.train, StreamSamples) else {}
        mean, std = dataset.mean.tolist(), dataset.std.tolist()
        return cls(dataset.fingerprint(), dataset.checksums, mean, std, targets, keys, has_seeded_draws=True)

    def recognize(self, dataset: DataSet) -> DataSet:
        """Return a dataset with this fingerprint and scaling if it has the same samples, and else as it is."""
        found = dataset if dataset.fingerprint() == self.fingerprint else self._compare(dataset)
        if found is None:
            return dataset
        targets = {key: torch.tensor(values, dtype=torch.float64) for key, values in self.targets.items()}
        return replace(
            found,
            fixed_fingerprint=self.fingerprint,
            mean=torch.tensor(self.mean),
            std=torch.tensor(self.std),
            scaler=TargetScaler(**targets) if targets else None,
        )

    def _compare(self, dataset: DataSet) -> DataSet | None:
        """Return a dataset of another fingerprint if only random draws make the difference; else None."""
        parts = _checked_parts(dataset)
        if parts.keys() != self.checksums.keys() or dataset.train.is_stream != bool(self.keys):
            return None
        for name, part in parts.items():
            stored = self.checksums[name]
            if not has_changed(stored, part.checksum_readings()):
                continue
            if self.has_seeded_draws or not part.uses_torch_generator():
                return None
            if stored.get("selection") != next(part.checksum_readings()).get("selection"):
                return None
            dataset = replace(dataset, notes=(*dataset.notes, _UNSEEDED_DRAWS_NOTE.format(name)))
        return find_held_out_again(dataset, self.keys) if self.keys else dataset


def has_changed(stored: Checksums, readings: Iterable[Checksums]) -> bool:
    """Return whether a stored checksum recurs in no reading, or whether samples that have varied no longer do."""
    missing = {name for name, value in stored.items() if value != VARIES}
    wholes, has_varied = set[str | None](), stored.get(WHOLE_SAMPLE) == VARIES
    for reading in islice(readings, MAX_READINGS):
        missing = {name for name in missing if reading.get(name) not in {stored[name], VARIES}}
        wholes.add(reading.get(WHOLE_SAMPLE))
        if not missing and (len(wholes) > 1 or not has_varied):
            return False
    return True
