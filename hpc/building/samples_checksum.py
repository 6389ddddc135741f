"""A checksum of all of a run's samples, by which tables find a change of the data that no file's checksum shows."""

from contextlib import suppress
from pathlib import Path

import numpy as np

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import DataSet
from structlearn.hpc.data.sample_hashing import Keys
from structlearn.hpc.data.sample_history import SampleHistory
from structlearn.hpc.images.content_hash import keys_checksum
from structlearn.hpc.methods.pretrained.data_inheritance import load_history
from structlearn.hpc.runtime.errors import RunError


def samples_checksum(config: Config, dataset: DataSet) -> str:
    """Return the attribute `samples_checksum` from the hashes that the run has anyway; nothing without them."""
    if not isinstance(config.data, CustomData):
        return f"files:{dataset.content}" if dataset.content else ""
    with suppress(RunError):  # a resumed run can do without a damaged file
        if history := load_history(Path(config.run_dir)):
            return f"inputs:{keys_checksum(history.keys[: history.count] + _known_classes(dataset, history))}"
    return ""


def _known_classes(dataset: DataSet, history: SampleHistory) -> Keys:
    """Return the class of each sample that the run uses, in the order before the split; otherwise 0."""
    classes = np.zeros(history.count, np.uint64)
    if dataset.task == "classification" and dataset.split is not None:
        for part, index in zip(dataset.parts().values(), dataset.split.indices, strict=True):
            if part.strata is not None:
                classes[np.asarray(index, np.int64)] = part.strata.astype(np.uint64)
    return classes
