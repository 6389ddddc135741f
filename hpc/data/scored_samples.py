"""Checksums of the samples that a score is computed on, by which tables find rows that cannot be compared.

The samples of a table are the same if they have the same row numbers in a file with the same content. Other samples are
compared by their inputs before `normalize` and `augment`, and not by their targets. So an image file is the same at any
size and crop, while a transform in the user's own data makes other samples. Of a large Dataset, only the indices and
its first sample count, and of a large corpus only evenly spaced windows.
"""

import hashlib
from collections.abc import Mapping
from typing import Any

import numpy as np

from structlearn.hpc.config.data_files.locate import locate_data_files
from structlearn.hpc.config.sections.data import DataConfig, Tabular
from structlearn.hpc.data.channels_first import MOVED_KEY
from structlearn.hpc.data.dataset import Samples
from structlearn.hpc.data.sample_history import SampleHistory, sample_keys
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.images.content_hash import keys_checksum


def scored_samples_checksum(
    name: str,
    samples: Samples,
    positions: Indices,
    config: DataConfig,
    details: Mapping[str, Any],
    history: SampleHistory | None = None,
) -> str:
    """Return `KIND:CHECKSUM` for some samples. The kind says what was hashed, so only equal kinds can be compared.

    Unlike a fingerprint, it depends neither on the order of the samples nor on the other splits.

    Args:
        name: `valid` or `test`.
        samples: the samples that are scored.
        positions: their indices in the data.
        config: the section ``data`` that names them.
        details: the metadata of the model's data.
        history: the run's own, if any. Its keys spare a second pass over samples that the user's code reads.
    """
    if isinstance(config, Tabular):
        return f"rows:{_rows_checksum(name, positions, config)}"
    some = samples.representatives()
    keys = sample_keys(some) if history is None else history.keys[positions]
    kind = "trees" if samples.is_tree else "inputs" if some is samples else "some inputs"
    if MOVED_KEY in details:  # the default depends on the model
        kind = f"moved {kind}"
    return f"{kind}:{keys_checksum(np.sort(keys))}"


def _rows_checksum(name: str, positions: Indices, config: Tabular) -> str:
    """Hash a table's file and row numbers. Its inputs would depend on the training rows and on the columns in use."""
    files = locate_data_files(config)
    if name in files:  # the positions then begin after the rows of the other files
        positions = positions - positions.min()
    with (files.get(name) or files.get("all") or files["train"]).open("rb") as file:
        digest = hashlib.file_digest(file, "sha256")
    digest.update(np.sort(positions).astype("<i8").tobytes())
    return digest.hexdigest()[:16]
