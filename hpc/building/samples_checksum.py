"""A checksum of all of a run's samples, by which tables find a change of the data that no file's checksum shows.

Of a large Dataset, it covers only the classes or some targets, and the first input if the samples are plain pairs.
It covers no input of a Dataset with a random generator of its own.
The seed may draw a function's samples, so tables take these for changed only once two seeds have had the same ones.
Whatever the seed may choose among few outcomes must therefore stay out, or two seeds would agree by chance.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

import numpy as np
import torch

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import DataSet
from structlearn.hpc.data.dataset import Samples, TensorSamples
from structlearn.hpc.data.reading.lazy_rows import row_blocks
from structlearn.hpc.data.reading.own_generators import find_own_generators
from structlearn.hpc.data.sample_hashing import Keys, hash_rows
from structlearn.hpc.data.sample_history import SampleRole
from structlearn.hpc.data.stratified_sampling import Split
from structlearn.hpc.data.trees.tree_samples import TreeSamples, evenly_spaced_indices
from structlearn.hpc.images.content_hash import keys_checksum
from structlearn.hpc.methods.pretrained.data_inheritance import load_history
from structlearn.hpc.runtime.errors import RunError

_READ_TARGETS: Final = 256
"""So many samples are read for their targets if a Dataset is too large to be read at every start."""


def samples_checksum(config: Config, dataset: DataSet) -> str:
    """Return the attribute `samples_checksum`; nothing if the run has no hashes of all its samples."""
    if not isinstance(config.data, CustomData):
        return f"files:{dataset.source_content}" if dataset.source_content else ""
    # Of a stream, only the first samples are known, and the seed may shuffle its shards.
    if dataset.split is None or dataset.train.is_stream:
        return ""
    with suppress(RunError):  # a resumed run can do without a damaged file
        history = load_history(Path(config.run_dir))
        count = dataset.split.samples  # if it has changed, the resume is refused later
        if history and history.count == count and (history.roles[:count] != SampleRole.UNUSED).all():
            keys = _hash_targets(dataset, dataset.split)
            if not _has_keys_of_one_draw(dataset.train) and not any(map(_has_own_generator, dataset.parts().values())):
                keys += history.keys[:count]
            return f"inputs:{keys_checksum(keys)}"
    return ""


def _has_keys_of_one_draw(part: Samples) -> bool:
    """Return whether the keys come from the first sample alone, as the run's seed may have augmented it."""
    return isinstance(part, TreeSamples) and part.is_tree and part.index_keys() is not None


def _has_own_generator(part: Samples) -> bool:
    """Return whether a Dataset has a generator that nothing seeds while its inputs are hashed."""
    return isinstance(part, TreeSamples) and not part.in_memory and bool(find_own_generators(part.dataset))


def _hash_targets(dataset: DataSet, split: Split) -> Keys:
    """Return a hash of the target of each sample that is read, in the order before the split; otherwise 0."""
    count = split.samples
    keys = np.zeros(count, np.uint64)
    for part, positions in zip(dataset.parts().values(), split.indices, strict=True):
        index = np.asarray(positions, np.int64)
        if not len(part):
            continue
        if dataset.task == "classification" and part.strata is not None:
            keys[index] = part.strata.astype(np.uint64)
        elif isinstance(part, TensorSamples):
            keys[index] = np.concatenate(list(map(hash_rows, row_blocks(part.targets))))
        elif isinstance(part, TreeSamples):
            # These samples are the same for every seed, whichever part they are in.
            chosen = evenly_spaced_indices(count, count if part.index_keys() is None else _READ_TARGETS)
            if len(own := np.flatnonzero(np.isin(index, chosen))):
                keys[index[own]] = part.select(torch.from_numpy(own)).hash_targets()
    return keys
