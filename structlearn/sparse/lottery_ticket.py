"""Lottery tickets (Frankle and Carbin 2019): train, prune the smallest weights, rewind the rest, and repeat."""

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from structlearn.arguments import method_defaults as defaults
from structlearn.inspection.fx_graph import last_layer
from structlearn.interfaces.process_group import Collectives
from structlearn.sparse.mask_selection import MaskChoice, Scope, count_kept, demote_pruned, select_masks
from structlearn.sparse.prunable_layers import PRUNABLE_TYPES
from structlearn.sparse.sparsifier import Sparsifier
from structlearn.sparse.weight_scores import Batches, Criterion, magnitude_scores
from structlearn.structure import Cut, Structure
from structlearn.torch_utils.model_traits import model_traits


class Ticket(Sparsifier):
    """Iterative magnitude pruning. Level 0 is the dense model; each later level starts from the same weights.

    Weight counts are fractions of the layers' original sizes, so they do not depend on which units were removed.

    Args:
        structure: The model's structure.
        rates: For each round, the fraction of the remaining weights to prune.
        scope: "layer": each layer loses that fraction, and the output layer half of it. "global": one threshold for
            all.
        rewind: Later levels start from the weights after this many steps of level 0.
        **options: Those of :class:`Sparsifier`.

    Attributes:
        rewind: As given until the weights of that step are saved, then 0.
        counts: Whether this object counts steps. If False, the caller must call :meth:`keep` after `rewind` steps.
    """

    def __init__(
        self,
        structure: Structure,
        rates: Sequence[float],
        *,
        scope: Scope = defaults.TICKET_SCOPE,
        rewind: int = 0,
        **options: Any,
    ) -> None:
        super().__init__(structure, **options)
        self._rates, self.scope, self.planned = tuple(rates), scope, len(rates) + 1
        self.rewind, self.counts, self._steps = rewind, True, 0
        self._output = model_traits(self.model).head or last_layer(self.model, PRUNABLE_TYPES)
        self._rewind_values: dict[str, Tensor] = {}
        """Parameters and buffers that each level starts from, on the CPU."""
        self._squares: dict[str, float] = {}

    def _choose(self, batches: Batches, criterion: Criterion, processes: Collectives) -> MaskChoice:
        kept = self.masks.kept
        if not self.levels:
            return MaskChoice(kept, dict.fromkeys(kept, 0))
        if self.rewind:
            raise ValueError(
                f"rewind is {self.rewind} steps, but the first level has made {self._steps}; train it for longer, or "
                f"give fewer"
            )
        left, keep = count_kept(kept), dict(map(self._next_level_count, kept))
        found = demote_pruned(magnitude_scores(self.model, self.masks.layers), kept)
        if self.scope == "global":
            return select_masks(found, min(round(sum(keep.values())), sum(left.values())), self._connectivity())
        return select_masks(
            found, {name: min(round(count), left[name]) for name, count in keep.items()}, self._connectivity()
        )

    def _next_level_count(self, name: str) -> tuple[str, float]:
        """Return a layer's name with the number of its weights in the next level."""
        count, part = float(self.masks.sizes[name]), 0.5 if self.scope == "layer" and name == self._output else 1.0
        for rate in self._rates[: len(self.levels)]:
            count *= 1 - part * rate
        return name, count

    def _reset_weights(self) -> dict[str, float]:
        tensors = self.structure.tensors()
        if not self.levels:
            saved = self.model.state_dict().keys()
            self._rewind_values = {
                name: each.detach().to("cpu", copy=True) for name, each in tensors.items() if name in saved
            }
            self._squares = super()._reset_weights()
        for name, value in self._rewind_values.items():
            tensors[name].copy_(value)
        return self._squares

    def keep(self) -> None:
        """Save the current parameters as the rewind point. Running statistics still rewind to their initial values."""
        self._rewind_values |= {
            name: each.detach().to("cpu", copy=True) for name, each in self.model.named_parameters()
        }
        self._squares, self.rewind = super()._reset_weights(), 0

    def after_step(self, optimizer: Optimizer) -> None:
        """Enforce the masks, and save the weights at step `rewind`."""
        super().after_step(optimizer)
        if self.rewind and self.counts:
            self._steps += 1
            if self._steps == self.rewind:
                self.keep()

    def after_shift(self, shifts: Mapping[str, Tensor]) -> None:
        """Add the bias shifts from removed units to the saved rewind weights."""
        for name, shift in shifts.items():
            self._rewind_values[name] += shift.cpu()

    def after_cut(self, cut: Cut) -> None:
        """Prune the masks and the saved rewind weights as the model was pruned."""
        super().after_cut(cut)
        self._rewind_values = {name: cut.carry(name, value) for name, value in self._rewind_values.items()}

    def state_dict(self) -> dict[str, Any]:
        """Return the masks, the levels, and the weights that levels start from."""
        state = {
            "values": dict(self._rewind_values),
            "squares": dict(self._squares),
            "rewind": self.rewind,
            "steps": self._steps,
        }
        return super().state_dict() | state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        super().load_state_dict(state)
        self._rewind_values = {name: value.to("cpu", copy=True) for name, value in state["values"].items()}
        self._squares, self.rewind, self._steps = dict(state["squares"]), state["rewind"], state["steps"]
