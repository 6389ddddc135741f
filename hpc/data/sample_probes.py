"""Find trained samples among held-out ones where their keys do not show it.

The keys of a large Dataset stand for its indices. They fail once samples are removed or reordered, and match no hash of
a smaller one. So a history also has the hashes of some inputs, its *probes*. They show that samples are shared, but not
which, so the run stops. Rejected: hashing all inputs, which takes a pass over the data at every start.
"""

from typing import Final

import numpy as np
import torch

from structlearn.hpc.data.chance_matches import exceeds_chance
from structlearn.hpc.data.dataset import Samples
from structlearn.hpc.data.sample_hashing import CHANCE_SHARE, Keys
from structlearn.hpc.data.sample_history import SampleHistory, SampleRole, sample_keys
from structlearn.hpc.data.split_overlap import PROBED_BYTES, PROBED_SAMPLES
from structlearn.hpc.data.trees.tree_hash import count_bytes
from structlearn.hpc.data.trees.tree_samples import TreeSamples

_MIN_PROBES: Final = 64
_MIN_MATCHES: Final = 3
"""Unrelated data may share an input or two, such as a blank image."""


def probe_inputs(samples: Samples) -> Keys:
    """Return the hashes of some inputs if the samples are known by their indices; else none."""
    if not isinstance(samples, TreeSamples) or not len(samples) or samples.index_keys() is None:
        return np.empty(0, np.uint64)
    return _select_probes(samples).hash_inputs()


def _select_probes(samples: TreeSamples) -> TreeSamples:
    """Return random samples, and those at both ends, where two versions of a Dataset of any size meet."""
    size = count_bytes(samples.reader.call(lambda: samples.read_samples(np.zeros(1, np.int64))))
    count = min(PROBED_SAMPLES, max(_MIN_PROBES, PROBED_BYTES // size))
    if count >= len(samples):
        return samples
    ends = np.arange(-(count // 4), count // 4) % len(samples)
    drawn = np.random.default_rng(0).choice(len(samples), count // 2, replace=False)
    return samples.select(torch.from_numpy(np.union1d(ends, drawn)))


def has_trained_inputs(
    history: SampleHistory, samples: Samples, *, compare_keys: bool = False, tolerated: float = CHANCE_SHARE
) -> bool:
    """Return whether more than a few of some samples have inputs that were trained on.

    Args:
        history: that of the model.
        samples: those that would be scored.
        compare_keys: also judge what the keys show. Without it, the caller has done so.
        tolerated: the share of the samples that counts as a few.
    """
    if not len(samples):
        return False
    if isinstance(samples, TreeSamples) and samples.index_keys() is not None:
        if compare_keys and (history.roles_of(sample_keys(samples)) == SampleRole.TRAIN).mean() > tolerated:
            return True
        samples = _select_probes(samples)
        hashes = samples.hash_inputs()
    elif compare_keys or len(history.probes):
        hashes = sample_keys(samples)
    else:
        return False
    trained = history.keys[history.roles == SampleRole.TRAIN]
    for known in (trained, history.probes):
        found = np.isin(hashes, known)
        if len(np.unique(hashes[found])) < _MIN_MATCHES:
            continue
        share = float(found.mean())
        is_many = share * len(trained) / len(known) > tolerated
        if is_many and exceeds_chance(share, len(np.unique(known)), samples, hashes):
            return True
    return False
