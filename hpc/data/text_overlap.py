"""Refuse a validation or test text that is also in the training text, at any offset.

The training tokens are hashed in consecutive blocks. A held-out passage of two blocks is hashed at every offset, so
that one of its hashes is that of a training block, wherever the training text has the passage.
"""

from dataclasses import replace
from typing import Final

import numpy as np
import torch

from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.data.dataset import RawDataset, TensorSamples
from structlearn.hpc.data.overlap_refusal import refuse_overlap
from structlearn.hpc.data.reading.lazy_rows import BLOCK_VALUES
from structlearn.hpc.data.sample_hashing import Keys, hash_rows
from structlearn.hpc.data.trees.tree_samples import evenly_spaced_indices

_BLOCK: Final = 64
"""So many tokens or characters are rarely equal by chance."""
_PASSAGES: Final = 32
_MAX_OCCURRENCES: Final = 3
"""A passage that training has more often is a pattern of the text, not a copy."""
_MAX_SHARE: Final = 0.25
"""A smaller share of a held-out text may be quotations and templates, which new texts have as well."""
_END_TOKENS: Final = 1 << 25
"""Tokens that are searched at each end of a longer text, since held-out ones are usually cut from there."""
_LARGE_END_TOKENS: Final = 1 << 17
"""The same for a large corpus, which a start does not read."""


def check_text_overlap(source: RawDataset, config: DataConfig) -> RawDataset:
    """Raise ConfigError if training has much of a held-out text. Add a note on any overlap that remains."""
    assert isinstance(source.train, TensorSamples)
    limit = _LARGE_END_TOKENS if source.train.is_large else _END_TOKENS
    trained = np.concatenate([_hash_blocks(source.train, rows) for rows in _ends(source.train, limit)])
    trained.sort()
    notes = []
    for name, part in {"validation": source.valid if config.validation else None, "test": source.test}.items():
        if not isinstance(part, TensorSamples):
            continue
        share = max(_share_found(part, rows, trained) for rows in _ends(part, limit))
        fault = f"data: the parts overlap: the training text has {share:.0%} of some passages of the {name} text"
        if share > _MAX_SHARE:
            notes.append(refuse_overlap(config, fault, f"remove the {name} text from the training files"))
        elif share:
            notes.append(fault)
    return replace(source, notes=(*source.notes, *notes))


def _ends(part: TensorSamples, tokens: int) -> list[range]:
    """Return the windows with so many tokens at each end of a text; all windows if it has no others."""
    rows, count = range(len(part)), max(1, tokens // part.inputs.shape[1])
    return [rows] if len(rows) <= 2 * count else [rows[:count], rows[-count:]]


def _hash_blocks(part: TensorSamples, rows: range) -> Keys:
    """Return a hash of each whole block of tokens in consecutive windows."""
    step = _BLOCK * max(1, BLOCK_VALUES // (_BLOCK * part.inputs.shape[1]))
    keys = [np.empty(0, np.uint64)]
    for start in rows[::step]:
        tokens = part.inputs[start : min(start + step, rows.stop)].flatten()
        if len(tokens) >= _BLOCK:
            keys.append(hash_rows(tokens.unfold(0, _BLOCK, _BLOCK)))
    return np.concatenate(keys)


def _share_found(part: TensorSamples, rows: range, trained: Keys) -> float:
    """Return the fraction of some evenly spaced passages that training has, given the sorted hashes of its blocks."""
    size = 2 * _BLOCK - 1
    windows = -(-size // part.inputs.shape[1])
    if len(rows) < windows:
        return 0.0
    starts = rows.start + evenly_spaced_indices(len(rows) - windows + 1, _PASSAGES)
    passages = torch.stack([part.inputs[start : start + windows].flatten()[:size] for start in starts.tolist()])
    keys = hash_rows(passages.unfold(1, _BLOCK, 1).flatten(0, 1)).reshape(len(passages), -1)
    occurrences = (np.searchsorted(trained, keys, side="right") - np.searchsorted(trained, keys)).sum(1)
    return float(((occurrences > 0) & (occurrences <= _MAX_OCCURRENCES)).mean())
