"""The samples and tokens in a training batch. Counting them does not wait for the device."""

from collections.abc import Mapping
from typing import Final

import torch
from torch import Tensor

from structlearn.methods.method import Task as TaskKind
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, iter_tensors, split_batch

_ID_DTYPES: Final = (torch.int32, torch.int64)


class BatchCounter:
    """Counts what the batches of a run hold.

    Args:
        kind: the kind of task.
        batch_size: the items from which a batch is collated.
        collate: the key `data.collate`.
    """

    def __init__(self, kind: TaskKind, batch_size: int, collate: str | None) -> None:
        self._is_sequence, self._batch_size, self._collate = kind == "sequence", batch_size, collate

    def count_samples(self, batch: Batch) -> int:
        """Return the number of samples. The user's collate function may have joined, packed or dropped items."""
        if self._collate in {None, "pad"}:
            return self._batch_size
        # One of the two may have a row for each node of a graph, or for each position of a text.
        first_tensors = [next(iter_tensors(part), None) for part in split_batch(batch)]
        rows = [len(tensor) for tensor in first_tensors if tensor is not None and tensor.dim()]
        return min(rows, default=self._batch_size)

    def count_tokens(self, batch: Batch) -> Tensor | int:
        """Return the number of tokens in the inputs, without the padding that is known; 0 if they are no sequences."""
        inputs, targets = split_batch(batch)
        tokens = self._find_tokens(inputs)
        if tokens is None:
            return 0
        positions = tokens.shape[:2] if tokens.is_floating_point() else tokens.shape
        mask = inputs.get("attention_mask") if isinstance(inputs, Mapping) else None
        if isinstance(mask, Tensor) and mask.shape == positions:
            return mask.count_nonzero()
        if self._collate != "pad":
            return positions.numel()
        # It has filled up each row with zeros, and that of the targets with -100.
        is_real = (tokens != 0).reshape(*positions, -1).any(-1)
        if isinstance(targets, Tensor) and targets.shape == positions:
            is_real |= targets != IGNORE_INDEX
        return is_real.flip(-1).cumsum(-1).count_nonzero()

    def count_positions(self, inputs: Batch) -> int:
        """Return the positions of one sample of a model's inputs, with their padding; 0 if they are no sequences."""
        tokens = self._find_tokens(inputs)
        return tokens.shape[1] if tokens is not None and tokens.dim() > 1 else 0

    def _find_tokens(self, inputs: Batch) -> Tensor | None:
        if isinstance(inputs, Mapping) and isinstance(ids := inputs.get("input_ids"), Tensor):
            return ids
        for tensor in iter_tensors(inputs):
            if tensor.dim() > 1:  # not the lengths
                are_ids = tensor.dtype in _ID_DTYPES and tensor.dim() == 2
                return tensor if self._is_sequence or are_ids else None
        return None
