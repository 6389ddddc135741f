"""Scan a user's map-style datasets before the run, for the task and the classes."""

from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data.custom.arrays import (
    Array,
    check_parts_match,
    to_array,
    to_finite_float32,
    to_tensor,
)
from structlearn.hpc.data.custom.class_names import encode_classes, is_subset, stored_targets
from structlearn.hpc.data.custom.map_style import FINGERPRINT_SAMPLES, MapStyleSamples
from structlearn.hpc.data.custom.masks import MaskCounts, fit_mask_encoding
from structlearn.hpc.data.custom.target_encoding import encode_targets, infer_task
from structlearn.hpc.data.custom.user_dataset import MapStyleDataset, UserDataset
from structlearn.hpc.data.dataset import PartName, RawDataset
from structlearn.hpc.data.input_conversion import describe_inputs
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.data.reading.reader_threads import gpu_initializer
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.regularizers.label_smoothing import IGNORE_INDEX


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
        (encoded, labels), notes = encode_classes(parts, found, name, prior, config)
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

        with ThreadPoolExecutor(threads, initializer=gpu_initializer()) as pool:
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

    with ThreadPoolExecutor(threads, initializer=gpu_initializer()) as pool:
        read = list(pool.map(read_target, range(count)))
    return to_array([target for target, _ in read], what), max(largest for _, largest in read)
