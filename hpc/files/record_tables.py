"""The record's groups that are not plain tables of fixed columns."""

from collections.abc import Mapping
from typing import Any, Final

import numpy as np
import torch

BY_LAYER: Final = {"kept": np.int64, "live": np.int64, "guarded": np.int64, "factors": np.float64}
"""Datasets with a row for each level and a column for each layer."""


class SparsityTable:
    """The group /sparsity: the number of weights that each layer keeps, at each sparsity level."""

    def __init__(self) -> None:
        self.weights: dict[str, int] = {}
        """Number of each layer's weights before any was pruned."""
        self._epochs: list[int] = []
        self._rows: dict[str, list[list[float]]] = {name: [] for name in BY_LAYER}

    def __len__(self) -> int:
        return len(self._epochs)

    @property
    def kept(self) -> int:
        """Number of weights that the last level has kept."""
        return int(sum(self._rows["kept"][-1]))

    def append(self, epoch: int, weights: Mapping[str, int], level: Mapping[str, Any]) -> None:
        """Add a level.

        Args:
            epoch: its first epoch, from 1.
            weights: number of each layer's weights before any was pruned.
            level: the fields of a :class:`structlearn.sparse.Level`.
        """
        self.weights = dict(weights)
        self._epochs.append(epoch)
        for name, rows in self._rows.items():
            rows.append([level[name][layer] for layer in weights])

    def arrays(self) -> "dict[str, np.ndarray[Any, Any]]":
        """Return every dataset of the group by its name."""
        return {
            "layers": np.array([layer.encode() for layer in self.weights]),
            "weights": np.array(list(self.weights.values()), np.int64),
            "epoch": np.array(self._epochs, np.int64),
            **{name: np.array(self._rows[name], kind) for name, kind in BY_LAYER.items()},
        }

    def state_dict(self) -> dict[str, Any]:
        """Return plain values, and the rows as tensors; empty if there are none."""
        if not len(self):
            return {}
        rows = {name: torch.from_numpy(array) for name, array in self.arrays().items() if name in BY_LAYER}
        return {"weights": dict(self.weights), "epoch": list(self._epochs), **rows}

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned."""
        self.weights, self._epochs = dict(state.get("weights", {})), list(state.get("epoch", []))
        self._rows = {name: state[name].tolist() if state else [] for name in BY_LAYER}
