"""A user's map-style dataset in a worker, which calls the user's function itself and makes whole batches.

The rank sends what it has found out about the samples, so a worker reads only a few of them before its first batch. It
compares those with the rank's, because the function may depend on something that only the rank's process has.
"""

from collections.abc import Callable, Mapping
from dataclasses import fields, replace
from functools import cache, partial
from itertools import islice
from typing import Any

import torch

from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data.conversions import Conversions
from structlearn.hpc.data.custom.target_encoding import TargetEncoding
from structlearn.hpc.data.custom_data import call_data_function, tree_dataset
from structlearn.hpc.data.dataset import PartName, RawDataset
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.sample_identity import has_changed
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.batcher import Batcher, Collate, UserCollate
from structlearn.hpc.data.trees.collate_draws import UndeclaredCollate
from structlearn.hpc.data.trees.pair_samples import PairSamples
from structlearn.hpc.data.trees.part_collates import load_user_collate
from structlearn.hpc.data.trees.tree_samples import FINGERPRINT_SAMPLES, TreeSamples, evenly_spaced_indices
from structlearn.hpc.data.workers.pool import WorkerJob, check_importable
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.tasks.batch_tree import Batch

_parts: dict[PartName, Any] = {}
"""In a worker, the result of the user's function. A worker serves one loader, and so one function."""


def check_code_is_importable(config: CustomData) -> None:
    """Raise ConfigError if there are to be workers, and they cannot import the user's code."""
    if config.workers:
        for key, name in {"data": config.name, **config.collate_functions}.items():
            check_importable(key, name)


def with_worker_jobs(source: RawDataset, config: CustomData, seed: int) -> RawDataset:
    """Return custom data whose parts know how workers read them. Raises ConfigError if there is nothing for those."""
    if not config.workers:
        return source
    if not isinstance(source.train, TreeSamples):
        raise ConfigError(
            f"data.workers: got {config.workers}, but {config.name} returns arrays, so a batch runs none of your code; "
            f"leave it out"
        )
    parts = {
        name: replace(part, make_job=partial(_make_job, config, seed))
        for name, part in source.given_parts().items()
        if isinstance(part, TreeSamples) and part.stream is None  # a stream for evaluation is in memory by now
    }
    return source.with_parts(parts)


def _make_job(config: CustomData, seed: int, samples: TreeSamples) -> WorkerJob:
    batcher = samples.batcher
    first, again = islice(_whole(type(samples), samples.dataset, samples.part, batcher).checksum_readings(), 2)
    setup = {
        "function": {"name": config.name, "options": config.options},
        "seed": seed,
        "part": samples.part,
        "is_pair": isinstance(samples, PairSamples),
        "classes": samples.classes,
        "conversions": batcher.conversions._asdict(),
        "batcher": {
            name: getattr(batcher, name) for name in ("name", "seed", "is_pair", "moves_channels", "soft_classes")
        },
        "collates": {name: _describe_collate(getattr(batcher, name)) for name in ("collate", "training_collate")},
        "encoding": {field.name: getattr(batcher.encoding, field.name) for field in fields(TargetEncoding)},
        "checksums": dict(first.items() & again.items()),
        "rank_threads": torch.get_num_threads(),
    }
    return WorkerJob(_set_up, setup)


def _whole(kind: type[TreeSamples], dataset: Any, part: PartName, batcher: Batcher) -> TreeSamples:
    """Return all samples of a dataset, with its own generators seeded. An index is then one of the dataset."""
    samples = kind.of(dataset, part, batcher)
    batcher.reader.call(partial(_use_once, samples))
    return samples.with_seeded_generators()


def _use_once(samples: TreeSamples) -> None:
    """Read and collate a few samples, since the user's code may build its generators only when it needs them."""
    first, *_ = samples.read_samples(evenly_spaced_indices(len(samples), FINGERPRINT_SAMPLES))
    for training in (False, True):
        if callable(samples.batcher.choose_collate(training=training)):
            samples.batcher.make_batch([first] * 2, 0, f"a batch of {samples.part!r}", training=training)


def _describe_collate(collate: Collate | None) -> tuple[str, str, bool] | str | None:
    if isinstance(collate, UserCollate):
        return collate.key, collate.name, isinstance(collate, UndeclaredCollate)
    assert not callable(collate)
    return collate


@cache
def _load_collate(description: tuple[str, str, bool] | str | None) -> Any:
    if not isinstance(description, tuple):
        return description
    key, name, is_undeclared = description
    collate = load_user_collate(key, name)
    return UndeclaredCollate(key, name, collate.function) if is_undeclared else collate


class _WorkerReader(ReaderThreads):
    """Runs the user's code in the worker's main thread."""

    def __init__(self, report_progress: Callable[[], None]) -> None:
        super().__init__("data", 0, float("inf"))
        self._report_progress = report_progress

    def report_progress(self) -> None:
        self._report_progress()

    def call[T](self, task: Callable[[], T]) -> T:
        return task()


def _set_up(
    report_progress: Callable[[], None],
    *,
    function: Mapping[str, Any],
    seed: int,
    part: PartName,
    is_pair: bool,
    classes: Indices | None,
    conversions: Mapping[str, bool],
    batcher: Mapping[str, Any],
    collates: Mapping[str, Any],
    encoding: Mapping[str, Any],
    checksums: Mapping[str, str],
    rank_threads: int,
) -> Callable[[Indices, int | None], Batch]:
    """Return the function that reads a batch of a part, in a worker. The arguments are from :func:`_make_job`."""
    torch.set_num_threads(rank_threads)  # what the function computes must be rounded as in the rank
    if not _parts:
        _parts.update(call_data_function(CustomSection(**function), seed))
    reader = _WorkerReader(report_progress)
    loaded = {name: _load_collate(description) for name, description in collates.items()}
    own_batcher = Batcher(
        reader=reader, encoding=TargetEncoding(**encoding), conversions=Conversions(**conversions), **batcher, **loaded
    )
    report_progress()
    differs = RunError(
        f"data.workers: {function['name']} gives a worker other samples of {part!r} than the rank. A worker imports "
        f"the module anew, and sees nothing that your script has changed in it; let the samples depend only on the "
        f"function's options, and not on the order of a set or an unseeded generator, or leave data.workers out"
    )
    if part not in _parts:
        raise differs
    dataset = tree_dataset(_parts[part], own_batcher.name, part, own_batcher.conversions.float_type)
    samples = _whole(PairSamples if is_pair else TreeSamples, dataset, part, own_batcher)
    # One thread is quickest. But a sum over a large image is rounded differently in several threads.
    torch.set_num_threads(1)
    if not checksums.items() <= next(samples.checksum_readings()).items():
        torch.set_num_threads(rank_threads)
        if has_changed(checksums, samples.checksum_readings()):
            raise differs
    samples = replace(samples, classes=classes)
    return samples.read_batch
