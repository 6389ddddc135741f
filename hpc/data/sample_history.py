"""64-bit keys that recognize a sample in another run, and the role that each sample had in training a model."""

from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc.data.custom.map_style import MapStyleSamples
from structlearn.hpc.data.custom.rng import seeded_global_rngs
from structlearn.hpc.data.dataset import DataSet, Samples, TensorSamples

Keys = npt.NDArray[np.uint64]
Roles = npt.NDArray[np.uint8]

MAX_HASHED_SAMPLES: Final = 20_000
MAX_HASHED_VALUES: Final = 1 << 26
"""Limits on a map-style dataset that is read once to hash its inputs. Larger ones are recognized by index."""
_BLOCK: Final = 1 << 17  # values that fit into a CPU's cache


class SampleRole(IntEnum):
    """What a model's training used a sample for."""

    UNUSED = 0
    TRAIN = 1
    VALID = 2
    TEST = 3


@dataclass(frozen=True, eq=False)
class SampleHistory:
    """The samples that a model's weights have seen.

    Attributes:
        keys: a key for each sample of the last run, in file order (0 if unused), followed by the keys of the other
            samples that earlier runs trained these weights on.
        roles: the :class:`SampleRole` of each.
        count: number of samples of the last run.
    """

    keys: Keys
    roles: Roles
    count: int

    @classmethod
    def from_dataset(cls, dataset: DataSet, earlier: "SampleHistory | None" = None) -> "SampleHistory":
        """Return the history of weights that start with the history ``earlier`` and are trained on a data set."""
        split = dataset.split
        assert split is not None
        keys, roles = np.zeros(split.samples, np.uint64), np.zeros(split.samples, np.uint8)
        for role, part, index in zip(list(SampleRole)[1:], dataset.parts().values(), split.indices, strict=True):
            keys[index], roles[index] = sample_keys(part), role
        if earlier is None:
            return cls(keys, roles, split.samples)
        roles[(roles != SampleRole.UNUSED) & (earlier.roles_of(keys) == SampleRole.TRAIN)] = SampleRole.TRAIN
        others = np.setdiff1d(earlier.keys[earlier.roles == SampleRole.TRAIN], keys[roles == SampleRole.TRAIN])
        trained = np.full(len(others), SampleRole.TRAIN, np.uint8)
        return cls(np.concatenate([keys, others]), np.concatenate([roles, trained]), split.samples)

    def roles_of(self, keys: Keys) -> Roles:
        """Return the role that each of these samples had.

        Equal inputs are matched in order: the k-th sample with a key is the k-th that had it. Otherwise, in a table of
        a few categories, every row would count as trained on.
        """
        used = np.flatnonzero(self.roles[: self.count])
        if len(keys) == self.count and np.array_equal(keys[used], self.keys[used]):
            roles = np.isin(keys, self.keys[self.count :]).astype(np.uint8) * np.uint8(SampleRole.TRAIN)
            roles[used] = self.roles[used]
            return roles
        known = np.flatnonzero(self.roles)
        known = known[np.argsort(self.keys[known], kind="stable")]
        order = np.argsort(keys, kind="stable")
        theirs, ours = self.keys[known], keys[order]
        first = np.searchsorted(theirs, ours)
        copies = np.searchsorted(theirs, ours, side="right") - first
        occurrence = np.arange(len(ours)) - np.searchsorted(ours, ours)
        found = copies > 0
        roles = np.zeros(len(keys), np.uint8)
        roles[order[found]] = self.roles[known[first[found] + occurrence[found] % copies[found]]]
        return roles

    def missing_from(self, keys: Keys) -> npt.NDArray[np.bool_]:
        """Return a mask of the last run's samples that were used and are not among `keys`."""
        return np.isin(self.keys[: self.count], keys, invert=True) & self.roles[: self.count].astype(np.bool_)

    def has_order_of(self, keys: Keys) -> bool:
        """Return whether there are as many keys as in the last run, and most known ones are at their old positions."""
        if len(keys) != self.count:
            return False
        known = np.isin(keys, self.keys[: self.count])
        return 2 * int((keys == self.keys[: self.count]).sum()) >= int(known.sum())

    @property
    def identifies_samples(self) -> bool:
        """Whether nearly all inputs are distinct, so that an equal input means the same sample."""
        used = self.keys[self.roles != SampleRole.UNUSED]
        return len(np.unique(used)) >= 0.9 * len(used)


def sample_keys(samples: Samples) -> Keys:
    """Return a key for each sample. It depends on the input alone: a relabelled sample is the same sample."""
    if not len(samples):
        return np.empty(0, np.uint64)
    if isinstance(samples, TensorSamples):
        return hash_rows(samples.inputs)
    if isinstance(samples, MapStyleSamples):
        return _dataset_keys(samples)
    from structlearn.hpc.data.image_dataset import ImageSamples

    assert isinstance(samples, ImageSamples)
    return samples.sample_keys()


def hash_rows(inputs: Tensor) -> Keys:
    """Return a multilinear hash of each sample's values, whatever their dtype and shape."""
    rows = inputs.reshape(len(inputs), -1)
    factors = _splitmix64(np.arange(rows.shape[1], dtype=np.uint64)) | np.uint64(1)
    keys = np.empty(len(rows), np.uint64)
    step = max(1, _BLOCK // rows.shape[1])
    for start in range(0, len(rows), step):
        words = (rows[start : start + step].float() + 0.0).numpy().view(np.uint32)  # -0.0 becomes 0.0
        words ^= words >> 16  # small integers differ only in their high bits
        keys[start : start + step] = np.einsum("ij,j->i", words, factors)
    return keys


def _dataset_keys(samples: MapStyleSamples) -> Keys:
    """Return the keys of samples of a map-style dataset: of their inputs, or if it is large, of their indices."""
    origin = samples.origin
    base: Any = origin.samples
    index = samples.indices
    while isinstance(base, torch.utils.data.Subset):
        base, index = base.dataset, np.asarray(base.indices)[index]
    with seeded_global_rngs(0):
        first = type(origin)(base, origin.name, origin.part, origin.seed).read_raw(0)[0]
        if len(base) > MAX_HASHED_SAMPLES or len(base) * first.numel() > MAX_HASHED_VALUES:
            return _splitmix64(index.astype(np.uint64) + hash_rows(first[None]))
        pieces = np.array_split(samples.indices, -(-len(samples) // 256))
        return np.concatenate([_hash_each([origin.read_raw(each)[0] for each in piece.tolist()]) for piece in pieces])


def _hash_each(inputs: list[Tensor]) -> Keys:
    """Return the keys of single inputs, which may differ in shape."""
    if all(each.shape == inputs[0].shape for each in inputs):
        return hash_rows(torch.stack(inputs))
    return np.concatenate([hash_rows(each[None]) for each in inputs])


def _splitmix64(values: Keys) -> Keys:
    """Apply SplitMix64 (Steele and others 2014). Keys are stored, so they must not depend on a library's generator."""
    values = (values + np.uint64(1)) * np.uint64(0x9E3779B97F4A7C15)
    values = (values ^ (values >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    values = (values ^ (values >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return values ^ (values >> np.uint64(31))
