"""Splitting a dataset into training, validation and test samples.

A run with pretrained weights or a teacher must not be scored on samples that these were trained on. It recognizes them
by their hashes (``sample_history.py``). The earlier run's seed alone would not do: it gives the same split only for the
same samples in the same order, but files grow, are shuffled and are renamed.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np
import torch

from structlearn.hpc.config.data_files.split_sizes import split_sizes
from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.data.dataset import DataSet, RawDataset, Samples, Task
from structlearn.hpc.data.overlap_refusal import refuse_overlap
from structlearn.hpc.data.prior_training import PretrainedData, PriorTraining
from structlearn.hpc.data.sample_hashing import CHANCE_SHARE, Keys
from structlearn.hpc.data.sample_history import Roles, SampleHistory, SampleRole, sample_keys
from structlearn.hpc.data.split_facts import COPIES_KEY
from structlearn.hpc.data.stratified_sampling import Indices, Split, compact_range, hold_out, hold_out_groups
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.torch_utils.seeding import make_generator

FEW_VALIDATION_SAMPLES: Final = 100
"""Below this number, one sample changes the accuracy by more than a point."""

_Parts = tuple[Indices, Indices, Indices]


class Partition(NamedTuple):
    """Disjoint training, validation and test samples."""

    parts: tuple[Samples, ...]
    split: Split
    notes: tuple[str, ...]


def split_dataset(source: RawDataset, config: DataConfig, seed: int, prior: PriorTraining) -> Partition:
    """Split a dataset. Samples that the weights or a teacher were trained on are kept out of validation and test.

    Args:
        source: the samples in their published parts.
        config: the ``data`` section.
        seed: the master seed.
        prior: the model's prior training.

    Raises:
        ConfigError: the data have fewer samples than requested, or too few that nothing has trained on.
    """
    if source.train.is_large:
        return _large_split(source, config, seed, prior.pretrained)
    if config.facts.inputs == "tokens" and config.train_size is None and not prior.sources:
        return _published_split(source, config, seed)
    splitter = _Splitter(source, config)
    indices, split_seed, notes = splitter.by_seed(seed), seed, list[str]()
    if prior.sources:
        indices, split_seed, notes = _follow_sources(splitter, prior.sources, indices, seed)
    elif source.originals is not None and (source.valid is None or source.test is None):
        copies = len(source.originals) - len(np.unique(source.originals))
        rule = "keeps each with its original" if splitter.groups is None else "leaves out those of held-out groups"
        notes.append(f"data: {copies:,} samples are copies of others; the split {rule}")
    if splitter.groups is not None:
        notes.append(splitter.describe_groups(indices))
    data_seed = prior.data_seed(config, seed)
    split = Split(indices, splitter.samples, split_seed, data_seed, bool(prior.sources), splitter.test_seed)
    return Partition(tuple(map(splitter.select, indices)), split, tuple(notes))


def _published_split(source: RawDataset, config: DataConfig, seed: int) -> Partition:
    """Return three given parts as they are. An array of indices would take a sixth of the size of a text."""
    train, valid, test = source.train, source.valid, source.test
    assert valid is not None
    assert test is not None
    positions = range(len(train) + len(valid) + len(test))
    of_test = positions[len(train) + len(valid) :]
    if not config.validation:
        valid = valid.select(torch.arange(0, device="cpu"))
    indices = positions[: len(train)], positions[len(train) : len(train) + len(valid)], of_test
    return Partition((train, valid, test), Split(indices, len(positions), seed, seed, inherited=False), ())


def _large_split(source: RawDataset, config: DataConfig, seed: int, inherited: PretrainedData | None) -> Partition:
    """Return the given parts of a large corpus, and draw ``train_size`` without a list of all its samples."""
    (train, *held), split, _ = _published_split(source, config, seed)
    if inherited is not None:
        earlier = inherited.metadata["split"]
        seed = earlier.get("seed", seed) if earlier.get("samples") == split.samples else seed
        split = split._replace(seed=seed, inherited=True)
    if config.train_size is not None:
        count = split_sizes(config, len(train), *map(len, held))[0]
        index = draw_subset(train, count, config, source.task, make_generator(seed, "subset"))
        train, split = train.select(torch.from_numpy(index)), split._replace(indices=(index, *split.indices[1:]))
    return Partition((train, *held), split, ())


def draw_subset(part: Samples, count: int, config: DataConfig, task: Task, rng: np.random.Generator) -> Indices:
    """Draw indices that are stratified by class. For a text with carried state, draw one contiguous piece."""
    if part.is_large and not config.carries_state:
        return np.sort(rng.choice(len(part), count, replace=False))
    return _subset_indices(_strata_of(part, task), count, config, rng)


def _subset_indices(strata: Indices, count: int, config: DataConfig, rng: np.random.Generator) -> Indices:
    if config.carries_state:
        first = int(rng.integers(len(strata) - count + 1))
        return np.arange(first, first + count)
    return hold_out(strata, len(strata) - count, rng)[0]


def _strata_of(part: Samples, task: Task) -> Indices:
    """Return the class of each sample; zeros where there are none."""
    classes = part.strata
    if task != "classification" or classes is None:
        return np.zeros(len(part), np.int16)
    small: Indices = classes.astype(np.int16)  # a quarter of the memory, and sorted in linear time
    return small if np.array_equal(small, classes) else classes


class _Splitter:
    """Draw splits as indices into the concatenation of the published training, validation and test samples."""

    def __init__(self, source: RawDataset, config: DataConfig) -> None:
        self.config, self.labels = config, list(source.labels)
        self.test_seed: int | None = getattr(config, "test_seed", None)
        published = (source.train, source.valid, source.test)
        sizes = [None if part is None else len(part) for part in published]
        _, self.valid_size, self.test_size = split_sizes(config, len(source.train), *sizes[1:])
        ends = np.cumsum([size or 0 for size in sizes])
        self.samples = int(ends[-1])
        self.published: list[tuple[Samples, int]] = [
            (part, int(end) - len(part)) for part, end in zip(published, ends, strict=True) if part
        ]
        self.valid = None if source.valid is None or config.validation == 0 else np.arange(ends[0], ends[1])
        self.test = None if source.test is None else np.arange(ends[1], ends[2])
        self._strata = _strata_of(source.train, source.task)
        self._overlap, self._keys, self._originals = source.overlap, source.keys, source.originals
        self._draws_valid = self.valid is None and self.valid_size > 0
        drawn_parts = self._draws_valid + (self.test is None and self.test_size > 0)
        self.groups = source.groups if drawn_parts else None
        if self.groups is not None and (count := len(np.unique(self.groups))) <= drawn_parts:
            raise ConfigError(
                f"data: the samples are in {format_count(count, 'group')}, but training and each held-out split need "
                f"one of their own; give at least {drawn_parts + 1} groups, or your own validation and test splits"
            )

    @cached_property
    def keys(self) -> Keys:
        """The hashes of all samples."""
        return np.concatenate([sample_keys(part) for part, _ in self.published]) if self._keys is None else self._keys

    @property
    def pool(self) -> Indices:
        """The published training samples. They are not kept, so that the parts can take their memory."""
        return compact_range(len(self._strata))

    def select(self, index: Indices) -> Samples:
        """Return samples by indices that are all in one published part."""
        part, start = next(each for each in reversed(self.published) if each[1] <= (index[0] if len(index) else 0))
        if len(index) == len(part):
            return part
        return part.select(torch.from_numpy(index - start if start else index))  # lazy rows share the split's array

    def by_seed(self, seed: int) -> tuple[Indices, Indices, Indices]:
        """Hold out the test samples, then the validation samples, and draw ``train_size`` from the rest."""
        train, valid, test = self.pool, self.valid, self.test
        if test is None:
            test_seed = self._seed_of(SampleRole.TEST, seed)
            train, test = self._hold_out(train, self.test_size, test_seed, 0, later_parts=self._draws_valid)
            train = self._without_copies(train, test)
        if valid is None:
            train, valid = self._hold_out(train, self.valid_size, seed, 1)
            train = self._without_copies(train, valid)
        return self._training_subset(train, seed), valid, test

    def by_roles(self, roles: Roles, seed: int) -> tuple[Indices, Indices, Indices]:
        """Hold out the samples that were held out before, and fill up with samples that the weights have never seen.

        If there are too few of these, a part is smaller than requested. It gets other samples only if there are none.
        """
        wanted = {
            SampleRole.TEST: self.test_size * (self.test is None),
            SampleRole.VALID: self.valid_size * (self.valid is None),
        }
        roles, held = roles[self.pool], dict[SampleRole, Indices]()
        is_inexact = self._originals is not None or self.groups is not None  # both change the sizes of parts
        for role, count in wanted.items():
            before = np.flatnonzero(roles == role)
            keeps_all = count > 0 and is_inexact
            count_before = min(count, len(before))
            held[role] = before if keeps_all else self._hold_out(before, count_before, self._seed_of(role, seed), 2)[1]
        unseen = np.flatnonzero((roles == SampleRole.UNUSED) | (roles == SampleRole.TEST))
        unseen = np.setdiff1d(unseen, held[SampleRole.TEST])
        if self._originals is not None:
            taken = np.concatenate([np.flatnonzero(roles == SampleRole.TRAIN), *held.values()])
            unseen = unseen[np.isin(self._originals[unseen], self._originals[taken], invert=True)]
        lacking = {role: max(0, count - len(held[role])) for role, count in wanted.items()}
        if self.groups is not None:  # few samples do not mean too few groups
            lacking = {role: 0 if len(held[role]) else count for role, count in wanted.items()}
        spare = math.ceil(len(unseen) * max(0.5, sum(wanted.values()) / len(self.pool)))  # the others are trained on
        for role, count in lacking.items():
            share = count * spare // max(sum(lacking.values()), spare, 1)
            unseen, more = self._hold_out(unseen, share, self._seed_of(role, seed), 3)
            held[role] = np.union1d(held[role], more)
        train = np.setdiff1d(self.pool, np.concatenate(list(held.values())))
        for role, count in wanted.items():
            if count and not len(held[role]):
                train, held[role] = self._hold_out(train, count, self._seed_of(role, seed), 4)
        train = self._without_copies(train, np.concatenate(list(held.values())))
        valid = held[SampleRole.VALID] if self.valid is None else self.valid
        return self._training_subset(train, seed), valid, held[SampleRole.TEST] if self.test is None else self.test

    def _seed_of(self, role: SampleRole, seed: int) -> int:
        return self.test_seed if role == SampleRole.TEST and self.test_seed is not None else seed

    def spread_over_groups(self, roles: Roles) -> Roles:
        """Give each sample the first of the roles training, validation and test that any sample of its group had."""
        if self.groups is None:
            return roles
        own, spread = roles[: len(self.groups)], roles.copy()
        for role in (SampleRole.TEST, SampleRole.VALID, SampleRole.TRAIN):
            spread[: len(own)][np.isin(self.groups, self.groups[own == role])] = role
        return spread

    def describe_groups(self, parts: _Parts) -> str:
        """Return a note with the number of groups in each drawn part. Raises ConfigError if training has none."""
        assert self.groups is not None
        if not len(parts[0]):
            raise ConfigError(
                "data: the held-out groups and the copies of their samples leave nothing to train on; give samples "
                "that are equal the same group, or hold out less with data.validation and data.test"
            )
        counts = [
            f"{len(np.unique(self.groups[index])):,} for {name}"
            for name, index in zip(("training", "validation", "the test"), parts, strict=True)
            if len(index) and index[0] < len(self.groups)
        ]
        return f"data: the split keeps each group together: {', '.join(counts)}"

    def _without_copies(self, index: Indices, held: Indices) -> Indices:
        """Leave out the copies of held-out groups' samples. Joining such groups could make one of all."""
        if self.groups is None or self._originals is None:
            return index
        return index[np.isin(self._originals[index], self._originals[held], invert=True)]

    def _hold_out(
        self, index: Indices, count: int, seed: int, stream: int, later_parts: int = 0
    ) -> tuple[Indices, Indices]:
        """Return the kept and the held-out samples. Groups and copies stay together, and make `count` approximate.

        A group is kept for training, unless all samples are asked for, and one for each of the `later_parts`.
        """
        if not count or not len(index):
            return index, index[:0]
        generator = make_generator(seed, "split", stream)
        if self.groups is not None:
            spared = later_parts + (count < len(index))
            is_held = hold_out_groups(self._strata[index], self.groups[index], count, spared, generator)
            return index[~is_held], index[is_held]
        if self._originals is None:
            return hold_out(self._strata[index], count, generator, index)
        originals = np.unique(self._originals[index])
        count = max(1, count * len(originals) // len(index))
        is_held = np.isin(self._originals[index], hold_out(self._strata[originals], count, generator, originals)[1])
        return index[~is_held], index[is_held]

    def _training_subset(self, train: Indices, seed: int) -> Indices:
        if self._overlap:
            train = train[np.isin(train, self._overlap, invert=True)]
        if self.config.train_size is None:
            return train
        count = min(self.config.train_size, len(train))
        return train[_subset_indices(self._strata[train], count, self.config, make_generator(seed, "subset"))]


def _follow_sources(
    splitter: _Splitter, sources: Sequence[PretrainedData], drawn: _Parts, seed: int
) -> tuple[_Parts, int, list[str]]:
    """Return the split of the first source that knows these samples, without what the others have trained on.

    Also return the seed that it was drawn from, and notes. `drawn` is the split of a run without sources.
    """
    roles = {
        source: source.history.roles_of(splitter.keys) if source.history else np.zeros(splitter.samples, np.uint8)
        for source in sources
    }
    followed = next((source for source in sources if roles[source].any()), sources[0])
    (train, valid, test), seed, notes = _inherit_split(splitter, followed, roles.pop(followed), seed)
    for source, its_roles in roles.items():
        of_groups = splitter.spread_over_groups(its_roles)
        (valid, test), more = _without_trained((valid, test), of_groups, source, splitter.config, followed)
        notes += more
    if not all(map(np.array_equal, drawn, (train, valid, test), strict=True)):
        notes.insert(
            0,
            f"{followed.key}: the split follows that of {followed.source}, whatever the seed: {len(train):,} training, "
            f"{len(valid):,} validation and {len(test):,} test samples",
        )
    return (train, valid, test), seed, notes


def _inherit_split(
    splitter: _Splitter, inherited: PretrainedData, roles: Roles, seed: int
) -> tuple[_Parts, int, list[str]]:
    """Return the split of an earlier run that gave the samples these roles, the seed it was drawn from, and notes."""
    earlier, history = inherited.metadata["split"], inherited.history
    # As many samples as before are probably the same ones, even if their values are not: rescaled, or rounded.
    if roles.any() or earlier.get("samples") == splitter.samples:
        seed, splitter.test_seed = earlier.get("seed", seed), earlier.get("test_seed")
    if history is None:
        return splitter.by_seed(seed), seed, [unknown_history_warning(inherited)]
    keys = splitter.keys
    related = bool(roles.any()) or splitter.labels == inherited.metadata["labels"]
    edited = _edited_samples(history, keys, roles, splitter.pool) if related else splitter.pool[:0]
    roles[edited] = history.roles[edited]
    roles = splitter.spread_over_groups(roles)
    train, *held = splitter.by_roles(roles, seed) if roles[splitter.pool].any() else splitter.by_seed(seed)
    (valid, test), warnings = _without_trained(held, roles, inherited, splitter.config, inherited)
    unknown = int((roles[np.concatenate([valid, test])] == SampleRole.UNUSED).sum())
    if len(edited):
        warnings.append(
            f"{inherited.key}: {len(edited):,} samples have other values than in {inherited.source} and are matched by "
            f"position. If they were also reordered, the scores may be too good"
        )
    elif related and unknown and (history.roles[: history.count][history.missing_from(keys)] == SampleRole.TRAIN).any():
        warnings.append(
            f"{inherited.key}: {unknown:,} validation and test samples are taken to be new to {inherited.source}. If "
            f"they are edited, rounded or resized copies of its training samples, the scores are too good"
        )
    return (train, valid, test), seed, warnings


def unknown_history_warning(inherited: PretrainedData) -> str:
    """Return the warning for weights whose training samples cannot be compared with the held-out ones."""
    return (
        f"{inherited.key}: it is not known which samples {inherited.source} was trained on. If some of them are "
        f"among the validation or test samples of this split, the scores are too good"
    )


def _edited_samples(history: SampleHistory, keys: Keys, roles: Roles, pool: Indices) -> Indices:
    """Return the unknown samples at positions where an earlier sample is missing: cleaned rows or resized images."""
    if not history.has_order_of(keys):
        return pool[:0]
    return np.intersect1d(pool, np.flatnonzero((roles == SampleRole.UNUSED) & history.missing_from(keys)))


def without_trained_samples(dataset: RawDataset, config: DataConfig, prior: PriorTraining) -> RawDataset:
    """Leave out of the named test sets what the weights or a teacher have trained on. Raises ConfigError for all."""
    sets, notes = dict(dataset.test_sets), list[str]()
    for source in prior.sources:
        for name, part in sets.items():
            if source.history is not None:
                roles = source.history.roles_of(sample_keys(part))
                (kept,), more = _without_trained([np.arange(len(part))], roles, source, config, source, [name])
                sets[name] = part if len(kept) == len(part) else part.select(torch.from_numpy(kept))
                notes += more
    return replace(dataset, test_sets=sets, notes=(*dataset.notes, *notes))


def _without_trained(
    parts: Sequence[Indices],
    roles: Roles,
    source: PretrainedData,
    config: DataConfig,
    followed: PretrainedData,
    names: Sequence[str] = ("validation", "test"),
) -> tuple[list[Indices], list[str]]:
    """Return the validation and test samples without those that a source has trained on; and notes.

    Raises:
        ConfigError: that would leave none, or less than half of the split of another source that is `followed`. Or
            many would have to be cut out of a text whose state is carried.
    """
    identifies = source.history is not None and (source.history.identifies_samples or COPIES_KEY in source.metadata)
    removable = identifies and not config.carries_state
    cleaned, notes = [], []
    for name, index in zip(names, parts, strict=True):
        trained = roles[index] == SampleRole.TRAIN
        cleaned.append(index[~trained] if removable and not trained.all() else index)
        if not trained.any():
            continue
        fault = (
            f"{source.key}: {source.source} was trained on the inputs of {int(trained.sum()):,} of the {len(index):,} "
            f"{name} samples"
        )
        is_most = identifies and trained.mean() > 0.5
        if identifies and (trained.all() or (not removable and trained.mean() > CHANCE_SHARE)):
            advice = f"give other {name} samples" + f", or set data.{name}: 0" * hasattr(config, name)
            notes.append(refuse_overlap(config, fault, advice))
        elif is_most and source is not followed and config.overlap == "refuse":
            raise ConfigError(
                f"{fault} of {followed.source}; train both with the same seed and split. To score only the other "
                f"samples, set data.overlap: allow"
            )
        elif removable:
            notes.append(f"{fault}; they are left out")
        elif not identifies:  # otherwise these are a few phrases that any two texts share
            notes.append(f"{fault}; the {name} scores may be too good. Give other {name} samples")
    return cleaned, notes


def describe_split(dataset: DataSet) -> str:
    """Return the sizes of the splits, with advice if the validation is too small to rely on."""
    valid, test = len(dataset.valid), len(dataset.test)
    train = "a stream" if dataset.train.is_stream else f"{len(dataset.train):,}"
    tests = [f"{len(part):,} for {name}" for name, part in dataset.test_sets.items()] or [f"{test:,} for the test"]
    text = f"samples: {train} for training, {valid:,} for validation, {', '.join(tests)}"
    if 0 < valid < FEW_VALIDATION_SAMPLES and dataset.task in {"classification", "regression"}:
        text += (
            "\nwith so few validation samples, scores and the best epoch are noisy; "
            "add some, or hold out more with data.validation"
        )
    return text
