"""Give all ranks, resumed jobs and evaluations the custom data that rank 0 has found at the run's first start."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path

import numpy as np

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.data.dataset import UNKNOWN_FINGERPRINT, DataSet
from structlearn.hpc.data.sample_history import SampleHistory, sample_keys
from structlearn.hpc.data.sample_identity import EQUAL_DRAWS_WARNING, DataIdentity
from structlearn.hpc.files.checkpoints.run_checkpoints import read_begun_state
from structlearn.hpc.methods.pretrained.data_inheritance import load_history, load_identity
from structlearn.hpc.runtime.errors import RunError


def recognize_run_data(dataset: DataSet, run_dir: Path, read_fingerprint: Callable[[], str | None]) -> DataSet:
    """Return data with the fingerprint and the scaling of a begun run if they are its samples, and else as they are.

    Args:
        dataset: the data.
        run_dir: the run's folder.
        read_fingerprint: returns the run's fingerprint. It is called only if the run has stored no identity.
    """
    if dataset.checksums:
        with suppress(RunError):  # without the file, the fingerprints are compared as they are
            if (identity := load_identity(run_dir)) is not None:
                return identity.recognize(dataset)
            if read_fingerprint() != dataset.fingerprint():
                return _recognize_by_history(dataset, load_history(run_dir))
    return dataset


def _recognize_by_history(dataset: DataSet, history: SampleHistory | None) -> DataSet:
    """Return random data without a fingerprint, if their number and the parts that do not vary are the history's."""
    varying = {*dataset.own_draws, *(name for name, part in dataset.parts().items() if part.uses_torch_generator())}
    if not varying or dataset.split is None or history is None or history.count != dataset.split.samples:
        return dataset
    for (name, part), index in zip(dataset.parts().items(), dataset.split.indices, strict=True):
        is_own = name in dataset.published and name not in varying
        if is_own and not np.array_equal(sample_keys(part), history.keys[index]):
            return dataset
    note = "data: the run has no checksums of its varying samples, so these can be compared only by their number"
    return replace(dataset, fixed_fingerprint=UNKNOWN_FINGERPRINT, notes=(*dataset.notes, note))


def agree_on_data(
    dataset: DataSet, config: Config, comm: Communicator, warn: Callable[[str], None], *, resumes: bool
) -> DataSet:
    """Return the data as the run's first start has them, or rank 0 in a new run. Collective."""
    if not dataset.checksums:
        return dataset
    draws = comm.all_gather(dataset.own_draws.get("train"), "compare the augmentations")
    if comm.size > 1 and draws[0] and len(set(draws)) == 1:
        warn(EQUAL_DRAWS_WARNING)
    if resumes:
        return recognize_run_data(
            dataset, Path(config.run_dir), lambda: (read_begun_state(config) or {}).get("samples")
        )
    own = None if comm.rank else asdict(DataIdentity.from_dataset(dataset))
    first = comm.all_gather(own, "hear the data of rank 0")[0]
    return DataIdentity(**first).recognize(dataset) if comm.rank else dataset
