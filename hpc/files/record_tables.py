"""The record's groups that are not plain tables of fixed columns."""

from collections.abc import Mapping
from typing import Any, Final

import numpy as np
import torch

from structlearn.hpc.files.record_layout import Field, Group

GROUPS: Final = {
    "changes": Group(
        "One row per key that was changed on a resume.",
        {
            "epoch": Field(int, "The first epoch that was trained with the new value, wholly or in part."),
            "step": Field(int, "Steps before the change, counted with the new batch size and number of ranks."),
            "key": Field(str, "The dotted name, such as `data.batch_size`."),
            "before": Field(str, "The old value, as YAML; empty if the key did not exist."),
            "after": Field(str, "The new value, in the same way."),
        },
        "After a change of `exchange`, all ranks begin with the same state, as under `/resized`.",
    ),
    "structure": Group(
        "With structured pruning, one row per epoch. A set is a dependency group: units that are removed together.",
        {
            "widths": Field(int, "Units of each set after the epoch's cuts.", "epochs, sets"),
            "layers": Field(str, "Name of each set's first layer, in the model's order.", "sets"),
            "phase": Field(str, "`pruning`, or `fine_tuning`, in which nothing is cut."),
            "digest": Field(str, "16 hexadecimal digits: a hash of all cuts so far. The ranks compare it at each cut."),
            "floor": Field(int, "Sets that would have lost all units in this epoch, and kept one."),
            "strength": Field(float, "Only with `pruning.target`: the penalty at the epoch's end; 0 in fine-tuning."),
        },
        "Once fine-tuning has begun, the selected model is its best one. `ended_by` is `pruned` if fine-tuning has "
        "ended by itself. With `fine_tuning: false`, the best of all epochs is selected, with the units that it had.",
    ),
    "sparsity": Group(
        "In a sparse run, one row per level. Pruning at initialization has one level.",
        {
            "layers": Field(str, "The pruned layers. Alrao's heads share one mask, and count as one.", "layers"),
            "weights": Field(int, "Number of weights that each had at first.", "layers"),
            "epoch": Field(int, "The level's first epoch."),
            "kept": Field(int, "Weights that were kept.", "levels, layers"),
            "live": Field(int, "Kept weights on a path from input to output; others are removed.", "levels, layers"),
            "guarded": Field(int, "Weights that only the guard has kept.", "levels, layers"),
            "factors": Field(float, "Factor of the rescaling; 1 without it.", "levels, layers"),
        },
        "`/epochs/parameters` counts all entries of the remaining layers, including zeros.",
    ),
    "alrao": Group(
        "With Alrao, one row per `optimizer.posterior_every` steps, and at the end of each epoch.",
        {
            "step": Field(int, "Steps of rank 0; the mean of the others if rank 0 is only a parameter server."),
            "posterior": Field(
                float,
                "Weight of each head on rank 0, or in the consensus model at an epoch's end. A row sums to 1. A lost "
                "or dropped head has exactly 0.",
                "rows, heads",
            ),
            "heads_lost": Field(int, "Heads that are no longer used."),
            "units_lost": Field(int, "Units given up because they diverged, including lost and dropped heads."),
            "rates/LAYER": Field(
                float,
                "Learning rate that each unit, or each head, had on rank 0 at the start, before any cut. `LAYER` lacks "
                "the prefix `model.`, which Alrao adds. The heads are in the order of `posterior`.",
                "units",
            ),
            "kept_rates/LAYER": Field(
                float,
                "Rates of the units that are left after the last epoch, in their order then; 0 for a lost unit. "
                "`LAYER` is named as in `/structure/layers`. Records from before version 0.6.0 lack it.",
                "units",
            ),
        },
        "Unless `optimizer.clip_units` is null, all these rates are upper limits, also those of the heads. "
        "`/epochs/lr` is the schedule's factor on all rates. In a regression, `train_loss` is the mean squared "
        "error of the most probable head. With `data.standardize_targets: false` it is the negative log-likelihood of "
        "a mixture of normal distributions with variance 1.",
    ),
}
"""The datasets of the classes below, with the descriptions that the reference shows."""

BY_LAYER: Final = {"kept": np.int64, "live": np.int64, "guarded": np.int64, "factors": np.float64}
"""Datasets of /sparsity with a row for each level and a column for each layer."""


class IncrementalArray:
    """Converts a growing list to an array, converting old entries only once. Only the last entry may change."""

    def __init__(self, kind: type) -> None:
        self._dtype = np.int64 if kind is int else np.float64
        self._source: list[Any] | None = None
        self._array = np.empty(0, self._dtype)

    def truncate(self, length: int) -> None:
        """Forget the entries from `length` on, which the list has lost."""
        self._array = self._array[:length]

    def __call__(self, values: list[Any]) -> np.ndarray[Any, Any]:
        """Return the list as an array."""
        known = max(0, len(self._array) - 1) if values is self._source else 0
        new = np.array(values[known:], self._dtype)
        self._source, self._array = values, np.concatenate([self._array[:known], new]) if known else new
        return self._array


class AlraoTable:
    """The group /alrao: the posterior over the heads of an Alrao model, and the learning rates of its units."""

    def __init__(self) -> None:
        self.rates: dict[str, torch.Tensor] = {}
        """The rates of each layer's units, as they were drawn."""
        self.kept_rates: dict[str, torch.Tensor] = {}
        """Those of the units that are left after the last epoch, by the layers' names in /structure."""
        self._steps: list[tuple[int, int, int]] = []
        self._posterior: list[list[float]] = []
        self._step_array, self._posterior_array = IncrementalArray(int), IncrementalArray(float)

    def __len__(self) -> int:
        return len(self._steps)

    def append(self, step: int, posterior: list[float], heads_lost: int, units_lost: int) -> None:
        """Add a row: the probability of each head after step ``step``, and the numbers of lost heads and units."""
        self._steps.append((step, heads_lost, units_lost))
        self._posterior.append(posterior)

    def arrays(self) -> dict[str, np.ndarray[Any, Any]]:
        """Return every dataset of the group by its name."""
        step, heads, units = self._step_array(self._steps).reshape(-1, 3).T
        found = {"posterior": self._posterior_array(self._posterior), "step": step}
        found |= {"heads_lost": heads, "units_lost": units}
        for name, by_layer in (("rates", self.rates), ("kept_rates", self.kept_rates)):
            found |= {f"{name}/{layer}": rates.double().numpy() for layer, rates in by_layer.items()}
        return found

    def state_dict(self) -> dict[str, Any]:
        """Return rows and rates; empty if there are none."""
        if not self._steps:
            return {}
        rows = torch.from_numpy(self._step_array(self._steps)), torch.from_numpy(self._posterior_array(self._posterior))
        return {"steps": rows[0], "posterior": rows[1], "rates": dict(self.rates), "kept_rates": dict(self.kept_rates)}

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned."""
        self._steps = [(step, heads, units) for step, heads, units in state["steps"].tolist()] if state else []
        self._posterior = state["posterior"].tolist() if state else []
        self.rates = dict(state["rates"]) if state else {}
        self.kept_rates = dict(state.get("kept_rates", {}))


class StructureTable:
    """The group /structure: the number of units in each dependency group of a pruned model, after each epoch."""

    def __init__(self) -> None:
        self.layers: tuple[str, ...] = ()
        """Names of the dependency groups; each is named after its first layer."""
        self._widths: list[list[int]] = []
        self._phases: list[str] = []
        self._digests: list[str] = []
        self._floors: list[int] = []
        self._strengths: list[float] = []
        self._width_array = IncrementalArray(int)

    def __len__(self) -> int:
        return len(self._widths)

    @property
    def phase(self) -> str:
        """Phase of the last epoch; empty if there is none."""
        return self._phases[-1] if self._phases else ""

    def append(
        self, widths: Mapping[str, int], phase: str, digest: str, floor: int, strength: float | None = None
    ) -> None:
        """Add an epoch.

        Args:
            widths: number of units in each dependency group.
            phase: the epoch's phase.
            digest: checksum of all pruning steps so far.
            floor: number of groups that would have lost all their units, but kept one.
            strength: that of a steered penalty at the end of the epoch; None if the run has none.
        """
        if tuple(widths) != self.layers:  # a resumed run has found further groups, which nothing has cut so far
            by_name = [{**widths, **dict(zip(self.layers, row, strict=True))} for row in self._widths]
            self._widths = [[row[name] for name in widths] for row in by_name]
        self.layers = tuple(widths)
        self._widths.append(list(widths.values()))
        self._phases.append(phase)
        self._digests.append(digest)
        self._floors.append(floor)
        if strength is not None:
            self._strengths.append(strength)

    def arrays(self) -> dict[str, np.ndarray[Any, Any]]:
        """Return every dataset of the group by its name."""
        return {
            "widths": self._width_array(self._widths),
            "layers": np.array([layer.encode() for layer in self.layers]),
            "phase": np.array([phase.encode() for phase in self._phases]),
            "digest": np.array([digest.encode() for digest in self._digests]),
            "floor": np.array(self._floors, np.int64),
            **({"strength": np.array(self._strengths)} if self._strengths else {}),
        }

    def state_dict(self) -> dict[str, Any]:
        """Return plain lists, and the widths as a tensor; empty if there are none."""
        if not len(self):
            return {}
        return {
            "layers": list(self.layers),
            "widths": torch.from_numpy(self._width_array(self._widths)),
            "phase": list(self._phases),
            "digest": list(self._digests),
            "floor": list(self._floors),
            **({"strength": list(self._strengths)} if self._strengths else {}),
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned."""
        self.layers = tuple(state["layers"]) if state else ()
        self._widths = state["widths"].tolist() if state else []
        self._phases, self._digests, self._floors = (
            list(state[key]) if state else [] for key in ("phase", "digest", "floor")
        )
        self._strengths = list(state.get("strength", ()))


class ChangesTable:
    """The group /changes: configuration keys that were changed when the run was resumed."""

    def __init__(self) -> None:
        self._rows: list[tuple[int, int, str, str, str]] = []

    def __len__(self) -> int:
        return len(self._rows)

    def append(self, epoch: int, step: int, key: str, before: str, after: str) -> None:
        """Add a row: from epoch ``epoch`` on (from 1), after ``step`` steps, a key has another value."""
        self._rows.append((epoch, step, key, before, after))

    def arrays(self) -> dict[str, np.ndarray[Any, Any]]:
        """Return every dataset of the group by its name."""
        epoch, step, *texts = zip(*self._rows, strict=True)
        columns = {"epoch": np.array(epoch, np.int64), "step": np.array(step, np.int64)}
        named = zip(("key", "before", "after"), texts, strict=True)
        return columns | {name: np.array([text.encode() for text in column]) for name, column in named}

    def state_dict(self) -> dict[str, Any]:
        """Return the rows as plain lists; empty if there are none."""
        return {"rows": [list(row) for row in self._rows]} if len(self) else {}

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned."""
        self._rows = [(epoch, step, key, before, after) for epoch, step, key, before, after in state.get("rows", [])]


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

    def arrays(self) -> dict[str, np.ndarray[Any, Any]]:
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
