"""What a run inherits about the data of its weights and teachers: found at its start, and stored for resumes."""

import json
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch

from structlearn.hpc import data
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import DataConfig, InMemoryImages
from structlearn.hpc.config.sections.data_common import MeanStd
from structlearn.hpc.data.dataset import DataSet, fingerprints_match
from structlearn.hpc.data.loading.batch_loader import BatchLoader, order_name
from structlearn.hpc.data.prior_training import PretrainedData, PriorTraining
from structlearn.hpc.data.sample_history import SampleHistory
from structlearn.hpc.data.sample_identity import DataIdentity
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.locks.atomic_write import open_atomically
from structlearn.hpc.methods.pretrained.load_weights import PretrainedWeights
from structlearn.hpc.run_folder import INHERITED_FILE, SAMPLES_FILE
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.migrations.data_description import upgrade_description

_TEACHER_PREFIX: Final = "teacher_{}_"
_CONTINUES: Final = "model.weights: the order of {} continues, after {} (data.continue_order)"
_UNKNOWN_END: Final = (
    "model.weights: {} does not say where its training ended, so its batches may come again; give its run's folder"
)
_OTHER_ORDER: Final = (
    "model.weights: {} had another seed, other data or other splits, so this run begins its own order. Any "
    "samples that the weights have seen may come again"
)


def inherit_data_settings(pretrained: PretrainedWeights | None, config: DataConfig) -> PretrainedData | None:
    """Return the data settings that come with trained weights; None if the weights are from another library.

    Args:
        pretrained: the weights that a run starts from.
        config: the section ``data`` of that run.
    """
    if pretrained is None or pretrained.about is None:
        return None
    history = sample_history(Path(pretrained.source), pretrained.about, pretrained.config, config)
    count = {} if history is None else {"samples": history.count}
    about = {**pretrained.about, "split": {**pretrained.about["split"], **count}}
    return PretrainedData(pretrained.source, about, history, pretrained.output_scaler)


def sample_history(source: Path, about: Mapping[str, Any], old: Config | None, new: DataConfig) -> SampleHistory | None:
    """Return the samples that trained weights have seen; None if they cannot be determined.

    Without a list of samples, as in an exported file, the split is drawn again from the weights' data or from the new
    data. Its checksum shows whether that reproduced it.

    Args:
        source: the run's folder, or the exported file.
        about: metadata of the weights' training data.
        old: the configuration of their run, if there is a folder.
        new: the data that the weights are now used on.
    """
    if old is not None and path_exists(source / SAMPLES_FILE):
        return load_history(source)
    split = about["split"]
    if "checksum" not in split:
        return None
    stored = {**split["settings"], "test_seed": split.get("test_seed")}
    settings = {key: value for key, value in stored.items() if hasattr(new, key)}
    candidates = [] if old is None else [old.data]
    if new.name == about["name"]:
        candidates.append(replace(new, **settings))
    prior = data.PriorTraining(resumed=True, classes=about["labels"], outputs=len(about["labels"]), recorded=about)
    for candidate in candidates:
        unwhitened = replace(candidate, zca=False) if isinstance(candidate, InMemoryImages) else candidate  # faster
        try:
            dataset = data.load_dataset(unwhitened, split["seed"], prior, check_files=False)
        except ConfigError, RunError:  # the files have been moved or changed
            continue
        if fingerprints_match(split["checksum"], dataset.fingerprint()):
            return None if dataset.train.is_large else SampleHistory.from_dataset(dataset)
    return None


def continue_order(
    loader: BatchLoader,
    config: Config,
    dataset: DataSet,
    fingerprint: str,
    pretrained: PretrainedWeights | None,
    partition: str = "",
) -> tuple[BatchLoader, str]:
    """Return a loader that begins where the training of ``model.weights`` has ended, and a note for a new run.

    Args:
        loader: one that begins at the start of the order.
        config: the run.
        dataset: its samples.
        fingerprint: their checksum, before ``evaluation.samples`` limits them.
        pretrained: the weights that it starts from; None if it has none, or resumes.
        partition: the checksum of the ranks' shares; empty if they have none.
    """
    if not config.data.continue_order:
        return loader, ""
    position = None if dataset.train.is_stream else dataset.order.get(order_name(config.seed, fingerprint, partition))
    if position is not None:
        loader = loader.starting_at(position, whole_epoch=config.length_key == "epochs")
    if pretrained is None or not pretrained.about:  # a resumed stream has its position in the checkpoint
        return loader, ""
    if position is not None:
        passes, samples = loader.position_after(0)
        return loader, _CONTINUES.format(pretrained.source, f"{samples:,} samples of pass {passes + 1}")
    if pretrained.about["split"].get("checksum") == fingerprint:
        if pretrained.stream:
            loader.load_state_dict(pretrained.stream, 0)
            place = f"{pretrained.stream['position']:,} samples of the stream"
            return loader, _CONTINUES.format(pretrained.source, place)
        if dataset.train.is_stream or "order" not in pretrained.about:
            return loader, _UNKNOWN_END.format(pretrained.source)
    is_seen_often = dataset.task != "sequence"
    return loader, "" if is_seen_often else _OTHER_ORDER.format(pretrained.source)


def save_inheritance(
    run_dir: Path,
    history: SampleHistory | None,
    prior: PriorTraining,
    dataset: DataSet,
    stated: MeanStd | None,
) -> None:
    """Write which samples a new run uses, its model's stated normalization, and what it has inherited."""
    arrays = _history_to_arrays(history) | ({} if stated is None else asdict(stated))
    if dataset.fixed_fingerprint:
        arrays["identity"] = _json_array(asdict(DataIdentity.from_dataset(dataset)))
    _write_npz(run_dir / SAMPLES_FILE, arrays)
    if not prior.sources:
        (run_dir / INHERITED_FILE).unlink(missing_ok=True)  # of a start that failed before its first checkpoint
        return
    arrays = {} if prior.pretrained is None else _source_to_arrays(prior.pretrained, "")
    for number, teacher in enumerate(prior.teachers):
        arrays |= _source_to_arrays(teacher, _TEACHER_PREFIX.format(number))
    _write_npz(run_dir / INHERITED_FILE, arrays)


def load_history(run_dir: Path) -> SampleHistory | None:
    """Return the samples that a run has listed, if any. Raises RunError if the file is missing or damaged."""
    with _open_npz(run_dir / SAMPLES_FILE) as arrays:
        return _history_from_arrays(arrays)


def load_stated_normalization(run_dir: Path) -> MeanStd | None:
    """Return the numbers that a run took from its model, if any. Raises RunError if the file is missing or damaged."""
    with _open_npz(run_dir / SAMPLES_FILE) as arrays:
        if "mean" not in arrays:
            return None
        return MeanStd(mean=tuple(arrays["mean"].tolist()), std=tuple(arrays["std"].tolist()))


def load_identity(run_dir: Path) -> DataIdentity | None:
    """Return what a run has stored of its custom data, if any. Raises RunError if the file is missing or damaged."""
    with _open_npz(run_dir / SAMPLES_FILE) as arrays:
        return DataIdentity(**json.loads(arrays["identity"].tobytes())) if "identity" in arrays else None


def load_inheritance(run_dir: Path) -> PriorTraining:
    """Return what a run inherited from its weights and teachers. Raises RunError if the file is damaged."""
    if not path_exists(path := run_dir / INHERITED_FILE):
        return PriorTraining()
    with _open_npz(path) as arrays:
        teachers = list[PretrainedData]()
        while teacher := _source_from_arrays(arrays, _TEACHER_PREFIX.format(len(teachers))):
            teachers.append(teacher)
        return PriorTraining(_source_from_arrays(arrays, ""), teachers=tuple(teachers))


def _source_to_arrays(source: PretrainedData, prefix: str) -> dict[str, Any]:
    scaler = source.scaler.to_dict() if source.scaler else {}
    facts = {"source": source.source, "about": source.metadata, "scaler": scaler, "key": source.key}
    arrays = {"facts": _json_array(facts)} | _history_to_arrays(source.history)
    return {prefix + name: values for name, values in arrays.items()}


def _source_from_arrays(arrays: Mapping[str, Any], prefix: str) -> PretrainedData | None:
    if f"{prefix}facts" not in arrays:
        return None
    facts = json.loads(arrays[f"{prefix}facts"].tobytes())
    statistics = {key: torch.tensor(values, dtype=torch.float64) for key, values in facts["scaler"].items()}
    return PretrainedData(
        facts["source"],
        upgrade_description(facts["about"]),
        _history_from_arrays(arrays, prefix),
        TargetScaler(**statistics) if statistics else None,
        facts.get("key", PretrainedData.key),
    )


def _json_array(value: Any) -> Any:
    return np.frombuffer(json.dumps(value).encode(), np.uint8)


def _history_to_arrays(history: SampleHistory | None) -> dict[str, Any]:
    return {} if history is None else vars(history)


def _history_from_arrays(arrays: Mapping[str, Any], prefix: str = "") -> SampleHistory | None:
    if f"{prefix}keys" not in arrays:
        return None
    probes = arrays.get(f"{prefix}probes", np.empty(0, np.uint64))
    return SampleHistory(arrays[f"{prefix}keys"], arrays[f"{prefix}roles"], int(arrays[f"{prefix}count"]), probes)


def _write_npz(path: Path, arrays: Mapping[str, Any]) -> None:
    """Write what `numpy.savez` would, without its copy of up to 16 MB of each array."""
    with open_atomically(path) as file, zipfile.ZipFile(file, "w") as archive:
        for name, values in arrays.items():
            array = np.asarray(values, order="C")
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                np.lib.format.write_array_header_1_0(member, np.lib.format.header_data_from_array_1_0(array))
                member.write(array.data)


@contextmanager
def _open_npz(path: Path) -> Iterator[Mapping[str, Any]]:
    try:
        with path.open("rb") as file, np.load(file, allow_pickle=False) as arrays:
            yield arrays
    except (OSError, EOFError, ValueError, KeyError, zipfile.BadZipFile) as error:
        raise RunError(f"{path} is damaged ({error}); restore it from a copy of the run") from None
