"""The collate function of each part. One that draws or mixes is evaluated with only if the user says so."""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, Final

import numpy as np
from torch import Tensor

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.config.user_code import load_user_callable
from structlearn.hpc.data.custom.arrays import Array
from structlearn.hpc.data.custom.target_encoding import are_soft_labels
from structlearn.hpc.data.dataset import PartName
from structlearn.hpc.data.reading.own_generators import find_own_generators, seed_own_generators
from structlearn.hpc.data.trees.batcher import Batcher, Collate, UserCollate, given_targets, is_tensor_pair
from structlearn.hpc.data.trees.collate_draws import UndeclaredCollate, call_and_watch, copy_samples, undeclared_error
from structlearn.hpc.data.trees.stream import UserStream
from structlearn.hpc.data.trees.targets import Part
from structlearn.hpc.data.trees.tree_hash import hash_tree, split_sample
from structlearn.hpc.data.trees.tree_samples import evenly_spaced_indices
from structlearn.tasks.batch_tree import Batch

AUGMENTS_KEY: Final = "collate_augments"
"""Key in a dataset's metadata: a collate function that is `auto` does not stand for that of training.
False: it does, as long as it draws no random numbers. Without the key it does in any case."""
SOFT_LABELS_KEY: Final = "soft_labels"
"""Key in a dataset's metadata: training batches have probabilities in place of classes."""
_TRIAL_SAMPLES: Final = 8
_REPEATS: Final = 8
"""Batches of one seed that show a generator of the function's own."""
_DRAWS: Final = 64
"""Batches of different seeds in which soft labels are looked for. A function may mix only one batch in ten."""
_OWN_GENERATOR_NOTE: Final = (
    "data.collate: it draws from a generator of its own, so a resume is not exact. If that has a fixed seed, all ranks "
    "and workers draw the same numbers. Let it use a global generator, which the run seeds for each batch"
)


def load_collate(config: CustomData, part: PartName = "train", *, augments: bool = False) -> Collate:
    """Return the function that makes a part's batches, or the name of a built-in one.

    Args:
        config: the ``data`` section.
        part: the part.
        augments: whether `auto` avoids ``collate``, and stands for the other evaluated part's function, or `stack`.
    """
    key = "collate"
    if part != "train" and config.valid_collate is not None:
        key = "valid_collate"
    if part == "test" and config.test_collate is not None:
        key = "test_collate"
    if getattr(config, key) == "auto":
        if augments and _named_key(config) is None:
            return "stack"
        key = (augments and _named_key(config)) or "collate"
    name = getattr(config, key)
    if name is None or ":" not in name:
        return "pad" if name == "pad" else "stack"
    return load_user_collate(key, name)


def load_user_collate(key: str, name: str) -> UserCollate:
    """Return the function that a key of the section ``data`` names. Raises ConfigError."""
    return UserCollate(key, name, load_user_callable(f"data.{key}", name, "a list"))


def _named_key(config: CustomData) -> str | None:
    """Return the key of an evaluated part that names its function."""
    return next((key for key in ("valid_collate", "test_collate") if getattr(config, key) not in {None, "auto"}), None)


def with_part_collates(
    train: Part, config: CustomData, recorded: Mapping[str, Any] | None
) -> tuple[Batcher, tuple[str, ...], dict[str, bool]]:
    """Return the batcher of the training samples with the collate functions of all parts, notes, and metadata.

    Args:
        train: the training samples.
        config: the ``data`` section.
        recorded: the metadata of a run that has already chosen what `auto` stands for.

    Raises:
        ConfigError: training's function draws or mixes, and no key says how evaluated samples are collated.
    """
    batcher, collate = train.batcher, train.batcher.collate
    if config.valid_collate is None or not isinstance(collate, UserCollate):
        return _with_evaluation(batcher, config, augments=False), (), {}
    samples = _trial_samples(train, min(config.batch_size, _TRIAL_SAMPLES))
    has_own_generator = len({hash_tree(_make_batch(batcher, samples, 0)) for _ in range(_REPEATS)}) > 1
    is_random = has_own_generator or _draws(batcher, collate, samples)
    has_classes = all(map(_has_class_number, samples))
    soft = None
    if has_classes or config.task == "classification":
        soft = _find_soft_labels(_make_batch(batcher, samples, draw) for draw in range(_DRAWS if is_random else 1))
    mixes = soft is not None and (is_random or _mixes_labels(batcher, samples, soft))
    if config.task not in {"auto", "classification"}:
        soft = None

    is_undeclared = _named_key(config) is None
    if is_undeclared and recorded is not None and recorded.get(AUGMENTS_KEY) is not False:
        augments, is_undeclared = AUGMENTS_KEY in recorded, False
    else:
        augments = mixes or is_random
    if is_undeclared and augments:
        raise undeclared_error(collate.name, "mixes the samples of a batch" if mixes else "draws random numbers")

    notes = (_OWN_GENERATOR_NOTE,) * (has_own_generator and not _is_repeatable(batcher, samples))
    batcher = _with_evaluation(batcher, config, augments=augments)
    batcher = replace(batcher, soft_classes=0 if soft is None else soft.shape[1])
    if is_undeclared:
        watched = UndeclaredCollate(collate.key, collate.name, collate.function)
        return replace(batcher, evaluation_collates={"valid": watched, "test": watched}), notes, {AUGMENTS_KEY: False}
    if augments and soft is not None:  # classes, statistics and calibrations are taken from unmixed batches
        batcher = replace(batcher.for_part("valid"), training_collate=collate)
    return batcher, notes, {AUGMENTS_KEY: True} if augments else {}


def _with_evaluation(batcher: Batcher, config: CustomData, *, augments: bool) -> Batcher:
    if _named_key(config) is None and not augments:
        return batcher  # a class is not built again
    parts: tuple[PartName, ...] = ("valid", "test")
    return replace(batcher, evaluation_collates={part: load_collate(config, part, augments=augments) for part in parts})


def _trial_samples(train: Part, count: int) -> list[Any]:
    """Return `count` training samples, of several classes even if the data are sorted by class."""
    if isinstance(train, UserStream):
        samples = train.first_samples(count)
    else:
        samples = train.reader.call(lambda: train.read_samples(evenly_spaced_indices(len(train), count)))
    return [samples[number % len(samples)] for number in range(count)]


def _make_batch(batcher: Batcher, samples: list[Any], draw: int) -> Batch:
    return batcher.reader.call(lambda: batcher.make_batch(copy_samples(samples), draw, "a batch of 'train'"))


def _is_repeatable(batcher: Batcher, samples: list[Any]) -> bool:
    """Return whether a loader seeds all generators that the user's function owns."""
    generators = find_own_generators(batcher.collate) if batcher.seeds_own_generators else ()
    hashes = set()
    for _ in range(_REPEATS):
        seed_own_generators(generators, 0)
        hashes.add(hash_tree(_make_batch(batcher, samples, 0)))
    return bool(generators) and len(hashes) == 1


def _draws(batcher: Batcher, collate: UserCollate, samples: list[Any]) -> bool:
    """Return whether the user's function draws, even if only to decide that it leaves this batch as it is."""

    def draws() -> bool:
        with batcher.reader.seeded(0):
            return call_and_watch(collate, copy_samples(samples), find_own_generators(collate))[1]

    return batcher.reader.call(draws)


def _has_class_number(sample: Any) -> bool:
    target = split_sample(sample)[1]
    if isinstance(target, Tensor):
        return target.numel() == 1 and not target.is_floating_point()
    if isinstance(target, np.ndarray):
        return target.size == 1 and target.dtype.kind in "iu"
    return isinstance(target, int | np.integer)


def _find_soft_labels(batches: Iterable[Batch]) -> Array | None:
    """Return the targets of the first batch that has soft labels."""
    for batch in batches:
        targets = given_targets(batch)
        # One-hot rows in a dict are for the model's own loss, which may be a multi-label one.
        if targets is not None and are_soft_labels(targets, one_hot=is_tensor_pair(batch)):
            return targets
    return None


def _mixes_labels(batcher: Batcher, samples: list[Any], soft: Array) -> bool:
    """Return whether a batch has soft labels that none of its samples gets in a batch of its own copies."""
    batches = (_make_batch(batcher, [copy_samples([sample])[0] for _ in samples], 0) for sample in samples)
    unmixed = [targets for targets in map(given_targets, batches) if targets is not None]
    if len(unmixed) < len(samples) or any(targets.shape != soft.shape for targets in unmixed):
        return False
    rows = np.concatenate(unmixed)
    return not all(np.isclose(rows, row, atol=1e-6).all(1).any() for row in soft)
