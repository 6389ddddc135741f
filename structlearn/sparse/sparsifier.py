"""The base of all methods that prune single weights: masks, rescaling, and the removal of dead units."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import asdict, dataclass
from math import sqrt
from typing import TYPE_CHECKING, Any

import torch

from structlearn.acting import Acting
from structlearn.learnt import has_learnt
from structlearn.pruning.decision import Decision
from structlearn.sparse.layers import MASK, layers_of
from structlearn.sparse.masks import Masks
from structlearn.sparse.optimizers import keeps_zeros
from structlearn.sparse.removal import removal
from structlearn.sparse.selection import Choice, counted
from structlearn.sparse.wiring import Wiring
from structlearn.structure.example import arguments_of, moved

if TYPE_CHECKING:
    from collections.abc import Iterable

    from torch import nn
    from torch.optim import Optimizer

    from structlearn.processes import Processes
    from structlearn.sparse.scores import Batches, Criterion
    from structlearn.structure import Cut, Example, Structure


@dataclass(frozen=True)
class Level:
    """The result of one pruning, by the names of layers."""

    kept: dict[str, int]
    """Number of weights that were kept."""
    live: dict[str, int]
    """Number of those that lie between live units."""
    guarded: dict[str, int]
    """Number of those that only the guard has kept."""
    factors: dict[str, float]
    """Factor by which the kept weights were rescaled."""
    note: str = ""
    """Why dead units were not removed; empty if they were, or if that is not wanted."""

    @property
    def emptied(self) -> list[str]:
        """Names of the layers in which only the guard has kept weights."""
        return [name for name, count in self.guarded.items() if count and count == self.kept[name]]

    def guard_warning(self) -> str:
        """Return a sentence on the layers that made the guard act; empty if it has not.

        These are the emptied ones, if there are any: the guard's path adds a weight to healthy layers, too.
        """
        names = self.emptied or [name for name, count in self.guarded.items() if count]
        shown = names if len(names) <= 4 else [*names[:2], f"{len(names) - 3} more", names[-1]]  # the head is last
        listed = ", ".join(shown)
        cause = "pruning left no other weight there, and such a layer" if self.emptied else "such a layer"
        text = f"no path was left through every layer, so one is kept in {listed}; {cause} learns little"
        return f"{text}: keep more weights" if names else ""


class Sparsifier(Acting, ABC):
    """Prunes single weights of a network, and holds them at zero around the steps of its optimiser.

    A pruning is :meth:`choose`, :meth:`apply`, and the cut that this returns. Rank 0 decides each of them, for ranks on
    different devices round differently.

    Args:
        structure: The network's units.
        layers: Names of the layers to prune; None: all linear layers and convolutions.
        rescale: Multiply each layer's kept weights so that the sum of their squares is that of all weights before:
            rho = s_w / sqrt(fan_in mean(w^2 m)) (Hayou 2020), with the s_w that the layer has. None: unless the
            network seems to have been trained.
        remove_units: Remove the units that are left without connections.

    Attributes:
        masks: The weights that are kept.
        levels: The prunings so far.
    """

    planned = 1
    """Number of levels."""

    def __init__(
        self,
        structure: Structure,
        *,
        layers: Iterable[str] | None = None,
        rescale: bool | None = None,
        remove_units: bool = True,
    ) -> None:
        self.structure, self.model = structure, structure.model
        self.masks = Masks(layers_of(self.model, layers))
        self.levels: list[Level] = []
        self._trusting = False
        self._rescale, self._remove_units = not has_learnt(self.model) if rescale is None else rescale, remove_units

    # --- one pruning -----------------------------------------------------------------------------------

    def choose(self, batches: Batches, criterion: Criterion, processes: Processes) -> Choice:
        """Return the weights to keep, judged by the present network. Collective.

        Args:
            batches: This process's samples, for scores that need a loss.
            criterion: That loss.
            processes: All that train the network. Before the first level they get rank 0's weights.

        Raises:
            ValueError: the weights cannot be scored.
        """
        if not self.levels:
            processes.align(self.model)
        return agreed(self._choose(batches, criterion, processes), processes)

    @abstractmethod
    def _choose(self, batches: Batches, criterion: Criterion, processes: Processes) -> Choice:
        """Return this process's choice."""

    @torch.no_grad()
    def apply(self, choice: Choice, example: Example, processes: Processes) -> Decision:
        """Mask and rescale the weights, and return the cut of dead units, which the caller makes. Collective.

        Args:
            choice: The result of :meth:`choose`.
            example: A batch for the network; answers to it must stay as they are without the dead units.
            processes: All that train the network.
        """
        layers, before = self.masks.layers, self._start()
        self.masks.put(choice.masks)
        self.masks.on_weights()
        left = {name: layer.squares() for name, layer in layers.items()} if self._rescale else {}
        factors = processes.agree({name: sqrt(before[name] / left[name]) if left.get(name) else 1.0 for name in layers})
        for name, layer in layers.items():
            layer.weight.mul_(factors[name])
        decision, note, wiring = Decision(), "", self._wiring()
        if self._remove_units:
            arguments = moved(arguments_of(self.model, example), next(self.model.parameters()).device)
            decision, note = removal(self.structure, wiring, choice.masks, arguments)
        told, note = processes.agree([decision.as_dict(), note])
        self.levels.append(Level(counted(choice.masks), wiring.live(choice.masks), choice.guarded, factors, note))
        return Decision.from_dict(told)

    def _start(self) -> dict[str, float]:
        """Give the network the weights that a level starts from; return each layer's sum of squares before pruning."""
        return {name: layer.squares() for name, layer in self.masks.layers.items()}

    def _wiring(self) -> Wiring:
        return Wiring(self.structure, self.masks.layers)

    # --- around the steps ------------------------------------------------------------------------------

    def begin(self, beside: Iterable[Acting], processes: Processes) -> None:
        """Get ready for steps on the network's present device, before each of which :meth:`regularise` is called.

        Our own methods leave a zero as it is. With an optimiser that does so, too, masks on the gradients are enough,
        which halves their cost.

        Args:
            beside: What else acts around the steps.
            processes: All that train the network.

        Raises:
            ValueError: rank 0 has other masks.
        """
        self.masks.attach()
        self._trusting = all(type(each).__module__.startswith("structlearn.") for each in beside)
        if processes.agree(digest := self.masks.digest()) != digest:
            raise ValueError(
                "this process has pruned other weights than rank 0; call prepare after init_process_group, or with the "
                "same weights, batches and seed in all processes"
            )

    def regularise(self) -> None:
        """Set the gradients of pruned weights to zero."""
        self.masks.on_gradients()

    def after_step(self, optimizer: Optimizer) -> None:
        """Set pruned weights to zero, unless nothing can have moved them."""
        if not (self._trusting and keeps_zeros(optimizer)):
            self.masks.on_weights()

    def follow(self, cut: Cut) -> None:
        """Cut the masks as the network was cut."""
        self.masks.follow(cut)

    def answer(self, model: nn.Module) -> None:
        """Take the masks from a copy of the network; its pruned weights are zeros."""
        for module in model.modules():
            vars(module).pop(MASK, None)

    def state_dict(self) -> dict[str, Any]:
        """Return the masks and the levels."""
        return {"masks": dict(self.masks.whole), "levels": [asdict(level) for level in self.levels]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`; the network has the shape that it had then."""
        self.masks.load(state["masks"])
        self.levels = [Level(**level) for level in state["levels"]]


def agreed(choice: Choice, processes: Processes) -> Choice:
    """Return rank 0's choice. Collective."""
    return Choice({name: processes.first(each) for name, each in choice.masks.items()}, processes.agree(choice.guarded))
