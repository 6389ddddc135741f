"""The record of which samples a model's weights were trained, validated and tested on."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

import numpy as np
import numpy.typing as npt

from structlearn.hpc.data.dataset import DataSet, Samples
from structlearn.hpc.data.sample_hashing import Keys

Roles = npt.NDArray[np.uint8]

MAX_RECORDED_WINDOWS: Final = 2_000_000
"""A run on more windows of text or tokens keeps no history, which would take up to a fifth of the size of its files."""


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
        probes: hashes of some inputs that were trained on, of those whose keys stand for their indices.
    """

    keys: Keys
    roles: Roles
    count: int
    probes: Keys = field(default_factory=lambda: np.empty(0, np.uint64))

    @classmethod
    def from_dataset(
        cls, dataset: DataSet, earlier: Iterable[SampleHistory] = (), probes: Keys | None = None
    ) -> SampleHistory:
        """Return the history of a model that is trained on a data set, after weights or teachers with `earlier`."""
        split = dataset.split
        assert split is not None
        keys, roles = np.zeros(split.samples, np.uint64), np.zeros(split.samples, np.uint8)
        for role, part, index in zip(list(SampleRole)[1:], dataset.parts().values(), split.indices, strict=True):
            rows = slice(index.start, index.stop) if isinstance(index, range) else index
            keys[rows] = sample_keys(part) if dataset.keys is None else dataset.keys[rows]
            roles[rows] = role
        probes = np.empty(0, np.uint64) if probes is None else probes
        for history in earlier:
            probes = np.union1d(probes, history.probes)
            own = roles[: split.samples]
            was_trained = history.roles_of(keys[: split.samples]) == SampleRole.TRAIN
            own[(own != SampleRole.UNUSED) & was_trained] = SampleRole.TRAIN
            others = np.setdiff1d(history.keys[history.roles == SampleRole.TRAIN], keys[roles == SampleRole.TRAIN])
            keys = np.concatenate([keys, others])
            roles = np.concatenate([roles, np.full(len(others), SampleRole.TRAIN, np.uint8)])
        return cls(keys, roles, split.samples, probes)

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
    return samples.sample_keys()
