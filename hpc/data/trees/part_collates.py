"""The collate function of each part. One that augments or mixes classified samples is for training only."""

import copy
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.config.user_code import load_user_object
from structlearn.hpc.data.custom.arrays import Array
from structlearn.hpc.data.custom.target_encoding import are_soft_labels
from structlearn.hpc.data.dataset import PartName
from structlearn.hpc.data.reading.own_generators import find_own_generators, seed_own_generators
from structlearn.hpc.data.reading.rng import ThreadLocalRng, python_rng_position
from structlearn.hpc.data.trees.batcher import Batcher, Collate, UserCollate, given_targets, is_tensor_pair
from structlearn.hpc.data.trees.stream import UserStream
from structlearn.hpc.data.trees.targets import Part
from structlearn.hpc.data.trees.tree_hash import hash_tree, split_sample
from structlearn.hpc.data.trees.tree_samples import evenly_spaced
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.tasks.batch_tree import Batch, describe_tree, iter_tensors, split_batch

AUGMENTS_KEY: Final = "collate_augments"
"""Key in a dataset's metadata: a collate function that is `auto` does not stand for that of training."""
SOFT_LABELS_KEY: Final = "soft_labels"
"""Key in a dataset's metadata: training batches have probabilities in place of classes."""
_TRIAL_SAMPLES: Final = 8
_REPEATS: Final = 8
"""Batches of one seed that show a generator of the function's own."""
_DRAWS: Final = 64
"""Batches of different seeds in which soft labels are looked for. A function may mix only one batch in ten."""
_MAX_RATIO: Final = 1.8
_MAX_SHIFT: Final = 1.25
"""An augmentation keeps the inputs' deviation within this ratio, and their mean within so many deviations. Scaling
pixels from [0, 1] to [-1, 1] exceeds both."""
_AVOIDED_NOTE: Final = (
    "data.collate: it {}, so validation and test samples are {} without it. If they need a part of it, name a function "
    "for them in data.valid_collate and data.test_collate"
)
_RANDOM_NOTE: Final = (
    "data.collate: it draws random numbers, and also makes the validation and test batches. If it augments, name a "
    "function without that in data.valid_collate; if that is intended, as for masked tokens, set this key to null"
)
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
    found = load_user_object(f"data.{key}", name)
    try:
        collate = found() if isinstance(found, type) else found
    except TypeError as error:
        raise ConfigError(
            f"data.{key}: {name} is a class that needs arguments ({error}); make an instance in your module, and name "
            f"that"
        ) from None
    if not callable(collate):
        raise ConfigError(f"data.{key}: {name} is a {type(collate).__name__}; name a function of a list")
    return UserCollate(key, name, collate)


def _named_key(config: CustomData) -> str | None:
    """Return the key of an evaluated part that names its function."""
    return next((key for key in ("valid_collate", "test_collate") if getattr(config, key) not in {None, "auto"}), None)


def with_part_collates(train: Part, config: CustomData) -> tuple[Batcher, tuple[str, ...], dict[str, bool]]:
    """Return the batcher of the training samples with the collate functions of all parts, notes, and metadata.

    Raises:
        ConfigError: training's function mixes the samples, and they cannot be stacked in its place.
    """
    batcher = train.batcher
    if config.valid_collate is None or isinstance(batcher.collate, str):
        return _with_evaluation(batcher, config, augments=False), (), {}
    samples = _trial_samples(train, min(config.batch_size, _TRIAL_SAMPLES))
    has_own_generator = len({hash_tree(_make_batch(batcher, samples, 0)) for _ in range(_REPEATS)}) > 1
    is_random = has_own_generator or _draws_from_global_generators(batcher, samples)
    draws = range(_DRAWS if is_random else 1)
    has_classes = config.task in {"auto", "classification"} and all(map(_has_class_number, samples))
    soft = None
    if has_classes or config.task == "classification":
        soft = _find_soft_labels(_make_batch(batcher, samples, draw) for draw in draws)
    mixes = soft is not None and (is_random or (has_classes and _depend_on_other_samples(soft, samples)))
    is_auto, is_named = "auto" in {config.valid_collate, config.test_collate}, _named_key(config) is not None
    augments = mixes or (is_random and (has_classes or is_named))
    if augments and not is_named and not _is_like_stacking(batcher, samples):
        if mixes:
            raise ConfigError(
                "data.collate: it makes soft labels, as MixUp does, which validation and test must not get. It also "
                "changes the form or the scale of the inputs, so name a function for that alone in data.valid_collate"
            )
        augments = False
    notes = (_OWN_GENERATOR_NOTE,) * (has_own_generator and not _is_repeatable(batcher, samples))
    if is_auto and augments:
        does = "makes soft labels, as MixUp does" if mixes else "augments at random"
        notes += (_AVOIDED_NOTE.format(does, "collated" if is_named else "stacked"),)
    elif is_auto and is_random:
        notes += (_RANDOM_NOTE,)
    batcher = _with_evaluation(batcher, config, augments=augments)
    batcher = replace(batcher, soft_classes=0 if soft is None else soft.shape[1])
    if mixes:  # classes, statistics and calibrations are taken from unmixed batches
        batcher = replace(batcher.for_part("valid"), training_collate=batcher.collate)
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
        samples = train.reader.call(lambda: train.read_samples(evenly_spaced(len(train), count)))
    return [samples[number % len(samples)] for number in range(count)]


def _copies(samples: list[Any]) -> list[Any]:
    """Return copies of samples, which a function may change in place."""
    try:
        return copy.deepcopy(samples)
    except TypeError, RuntimeError:  # an open file, or a tensor with a gradient function
        return samples


def _make_batch(batcher: Batcher, samples: list[Any], draw: int) -> Batch:
    return batcher.reader.call(lambda: batcher.make_batch(_copies(samples), draw, "a batch of 'train'"))


def _is_repeatable(batcher: Batcher, samples: list[Any]) -> bool:
    """Return whether a loader seeds all generators that the user's function owns."""
    generators = find_own_generators(batcher.collate) if batcher.seeds_own_generators else ()
    hashes = set()
    for _ in range(_REPEATS):
        seed_own_generators(generators, 0)
        hashes.add(hash_tree(_make_batch(batcher, samples, 0)))
    return bool(generators) and len(hashes) == 1


def _draws_from_global_generators(batcher: Batcher, samples: list[Any]) -> bool:
    """Return whether the user's function draws, even if only to decide that it leaves this batch as it is."""
    collate = batcher.collate
    assert not isinstance(collate, str)

    def draws() -> bool:
        private = ThreadLocalRng(0)
        before = python_rng_position(), torch.get_rng_state().tolist()
        with private:
            collate(_copies(samples))
        return bool(private.state_dict()) or before != (python_rng_position(), torch.get_rng_state().tolist())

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


def _depend_on_other_samples(soft: Array, samples: list[Any]) -> bool:
    """Return whether soft labels favor some of the wrong classes. One-hot and smoothed ones treat them alike."""
    classes = np.array([np.asarray(split_sample(sample)[1]).item() for sample in samples])
    if len(soft) != len(classes):
        return True
    return bool(np.ptp(soft[classes[:, None] != np.arange(soft.shape[1])]) > 1e-6)


def _is_like_stacking(batcher: Batcher, samples: list[Any]) -> bool:
    """Return whether one of a few batches has inputs of the form and the scale of the stacked samples."""
    try:
        stacked = split_batch(_make_batch(replace(batcher, collate="stack"), samples, 0))[0]
    except ConfigError:
        return False
    for draw in range(_REPEATS):
        inputs = split_batch(_make_batch(batcher, samples, draw))[0]
        has_form = describe_tree(inputs) == describe_tree(stacked)
        if has_form and all(map(_has_scale_of, iter_tensors(inputs), iter_tensors(stacked), strict=False)):
            return True
    return False


def _has_scale_of(values: Tensor, stacked: Tensor) -> bool:
    (std, mean), (own_std, own_mean) = (torch.std_mean(each.float(), correction=0) for each in (stacked, values))
    return bool(std / _MAX_RATIO <= own_std <= std * _MAX_RATIO and (own_mean - mean).abs() <= _MAX_SHIFT * std)
