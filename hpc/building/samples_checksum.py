"""A checksum of all of a run's samples, by which tables find a change of the data that no file's checksum shows."""

from contextlib import suppress
from pathlib import Path

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import DataSet
from structlearn.hpc.images.content_hash import keys_checksum
from structlearn.hpc.methods.pretrained.data_inheritance import load_history
from structlearn.hpc.runtime.errors import RunError


def samples_checksum(config: Config, dataset: DataSet) -> str:
    """Return the attribute `samples_checksum` from the hashes that the run has anyway; nothing without them."""
    if not isinstance(config.data, CustomData):
        return f"files:{dataset.content}" if dataset.content else ""
    with suppress(RunError):  # a resumed run can do without a damaged file
        if history := load_history(Path(config.run_dir)):
            return f"inputs:{keys_checksum(history.keys[: history.count])}"
    return ""
