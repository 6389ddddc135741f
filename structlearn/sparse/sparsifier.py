"""`Sparsifier`: the base class of unstructured pruning, with masks, rescaling, and the removal of dead units."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable
from dataclasses import asdict, dataclass
from math import sqrt
from typing import Any, Final

import torch
from torch import Tensor, nn, optim
from torch.optim import Optimizer

from structlearn.inspection.fx_graph import last_layer
from structlearn.inspection.is_pretrained import looks_pretrained
from structlearn.interfaces.process_group import Collectives
from structlearn.interfaces.step_hook import StepHook
from structlearn.pruning.cut_decision import Decision
from structlearn.sparse.connectivity import Connectivity, decide_unit_removal
from structlearn.sparse.mask_selection import MaskChoice, Scope, count_kept
from structlearn.sparse.masks import Masks
from structlearn.sparse.prunable_layers import MASK_ATTRIBUTE, PRUNABLE_TYPES, prunable_layers
from structlearn.sparse.weight_scores import Batches, Criterion
from structlearn.structure import Cut, Example, Structure
from structlearn.torch_utils.combined_optimizer import CombinedOptimizer
from structlearn.torch_utils.example_inputs import place_example
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.optimizer_traits import optimizer_traits

NOTABLE_LOST_OUTPUTS: Final = 0.1
"""The fraction of constant outputs that gets a warning: one class of ten."""


def keeps_zeros(optimizer: optim.Optimizer) -> bool:
    """Return whether a zero weight stays zero as long as its gradients are, with any momentum and weight decay."""
    return optimizer_traits(optimizer).is_elementwise


def reset_optimizer_state(optimizer: optim.Optimizer) -> None:
    """Reset an optimizer's state. Known optimizers are reset in place, since messages refer to their tensors."""
    if isinstance(optimizer, CombinedOptimizer):
        for part in optimizer.parts:
            reset_optimizer_state(part)
        optimizer_traits(optimizer).after_reset()
        return
    if not keeps_zeros(optimizer):
        optimizer.state.clear()
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            state = optimizer.state.get(parameter, {})
            if group.get("dampening"):  # SGD does not dampen its first gradient
                state.clear()
            for name, value in state.items():
                if isinstance(value, Tensor):
                    value.fill_(group["initial_accumulator_value"] if name == "sum" else 0)
    optimizer_traits(optimizer).inspect_weights()


@dataclass(frozen=True)
class Level:
    """The result of one pruning round, by layer name."""

    kept: dict[str, int]
    """Number of weights that were kept."""
    live: dict[str, int]
    """Number of those that lie between live units."""
    guarded: dict[str, int]
    """Number of those kept only by the guard against layer collapse."""
    factors: dict[str, float]
    """Factor by which the kept weights were rescaled."""
    note: str = ""
    """Why dead units were not removed; empty if they were, or if that is not wanted."""

    @property
    def emptied(self) -> list[str]:
        """Names of the layers in which only the guard has kept weights."""
        return [name for name, count in self.guarded.items() if count and count == self.kept[name]]

    def guard_warning(self) -> str:
        """Return a warning about the layers that triggered the guard, or "" if none did.

        It names the emptied layers if there are any, since the guard's path also adds a weight to healthy layers.
        """
        names = self.emptied or [name for name, count in self.guarded.items() if count]
        shown = names if len(names) <= 4 else [*names[:2], f"{len(names) - 3} more", names[-1]]  # the head is last
        listed = ", ".join(shown)
        cause = "pruning left no other weight there, and such a layer" if self.emptied else "such a layer"
        text = f"no path was left through every layer, so one is kept in {listed}; {cause} learns little"
        return f"{text}: keep more weights" if names else ""


class Sparsifier(StepHook, ABC):
    """Prunes individual weights of a model, and keeps them at zero across optimizer steps.

    One pruning round (a *level*) is :meth:`choose`, then :meth:`apply`, then the cut that this returns. Rank 0 makes
    each decision, because ranks on different devices round differently.

    Args:
        structure: The model's structure.
        layers: Names of the layers to prune; by default all linear layers and convolutions.
        attention: Whether the projections of queries, keys and values in `nn.MultiheadAttention` count among these.
        rescale: Scale each layer's kept weights so that their sum of squares equals that of all weights before:
            rho = s_w / sqrt(fan_in mean(w^2 m)) (Hayou 2020), with the layer's actual s_w. By default this is done
            unless the model appears to be pretrained.
        remove_units: Remove the units that are left without connections.

    Attributes:
        masks: The weights that are kept.
        levels: The pruning rounds so far.
    """

    planned = 1
    """Number of levels."""
    scope: Scope | None = None
    """Whether one threshold holds for all layers, or each has its own; None if the masks are given."""

    def __init__(
        self,
        structure: Structure,
        *,
        layers: Iterable[str] | None = None,
        attention: bool = False,
        rescale: bool | None = None,
        remove_units: bool = True,
    ) -> None:
        self.structure, self.model = structure, structure.model
        self.masks = Masks(prunable_layers(self.model, layers, attention=attention))
        self.levels: list[Level] = []
        self._zeros_are_kept = False
        self.rescales = not looks_pretrained(self.model) if rescale is None else rescale
        self._remove_units = remove_units

    # --- one pruning -----------------------------------------------------------------------------------

    def choose(self, batches: Batches, criterion: Criterion, processes: Collectives) -> MaskChoice:
        """Return the masks for the current weights. Collective.

        Args:
            batches: This process's samples, for scores that need a loss.
            criterion: That loss.
            processes: The processes that train the model. Before the first level they receive rank 0's weights.

        Raises:
            ValueError: the weights cannot be scored.
        """
        if not self.levels:
            processes.broadcast_parameters(self.model)
        return broadcast_choice(self._choose(batches, criterion, processes), processes)

    @abstractmethod
    def _choose(self, batches: Batches, criterion: Criterion, processes: Collectives) -> MaskChoice:
        """Return this process's choice."""

    @torch.no_grad()
    def apply(self, choice: MaskChoice, example: Example, processes: Collectives) -> Decision:
        """Mask and rescale the weights, and return the cut of dead units for the caller to apply. Collective.

        Args:
            choice: The result of :meth:`choose`.
            example: A batch for the model. Removing the dead units must not change its output.
            processes: The processes that train the model.
        """
        layers, before = self.masks.layers, self._reset_weights()
        self.masks.put(choice.masks)
        self.masks.on_weights()
        left = {name: layer.squares() for name, layer in layers.items()} if self.rescales else {}
        factors = processes.broadcast_value(
            {name: sqrt(before[name] / left[name]) if left.get(name) else 1.0 for name in layers}
        )
        for name, layer in layers.items():
            layer.weight.mul_(factors[name])
        decision, note, wiring = Decision(), "", self._connectivity()
        if self._remove_units:
            arguments = place_example(self.model, example)
            decision, note = decide_unit_removal(self.structure, wiring, choice.masks, arguments)
        shared, note = processes.broadcast_value([decision.as_dict(), note])
        self.levels.append(Level(count_kept(choice.masks), wiring.live(choice.masks), choice.guarded, factors, note))
        return Decision.from_dict(shared)

    def lost_outputs_warning(self) -> str:
        """Return a warning if one threshold for all layers has left many of the model's outputs without any weight."""
        name = model_traits(self.model).head or last_layer(self.model, PRUNABLE_TYPES) or ""
        layer = self.masks.layers.get(name)
        if self.scope != "global" or layer is None or not isinstance(layer.module, nn.Linear):
            return ""
        has_weights = self.masks.whole[name].flatten(1).any(1)
        lost = int((~has_weights).sum())
        if lost < NOTABLE_LOST_OUTPUTS * len(has_weights):
            return ""
        return (
            f"pruning left {lost:,} of the {len(has_weights):,} outputs of {name} without a weight, so they are "
            f"constant: keep more weights"
        )

    def _reset_weights(self) -> dict[str, float]:
        """Load the weights that a level starts from, and return each layer's sum of squares before pruning."""
        return {name: layer.squares() for name, layer in self.masks.layers.items()}

    def _connectivity(self) -> Connectivity:
        return Connectivity(self.structure, self.masks.layers)

    # --- around the steps ------------------------------------------------------------------------------

    def begin(self, beside: Iterable[StepHook], processes: Collectives) -> None:
        """Prepare for steps on the model's current device. :meth:`before_step` must be called before each step.

        This package's methods never move a zero weight. If the optimizer does not either, masking the gradients is
        enough, which halves the cost.

        Args:
            beside: The other step hooks.
            processes: The processes that train the model.

        Raises:
            ValueError: the masks differ from those of rank 0.
        """
        self.masks.attach()
        self._zeros_are_kept = all(type(each).__module__.startswith("structlearn.") for each in beside)
        if processes.broadcast_value(digest := self.masks.digest()) != digest:
            raise ValueError(
                "this process has pruned other weights than rank 0; call prepare after init_process_group, or with the "
                "same weights, batches and seed in all processes"
            )

    def before_step(self) -> None:
        """Set the gradients of pruned weights to zero."""
        self.masks.on_gradients()

    def after_step(self, optimizer: Optimizer) -> None:
        """Set pruned weights to zero, unless nothing can have moved them."""
        if not (self._zeros_are_kept and keeps_zeros(optimizer)):
            self.masks.on_weights()

    def after_load(self, names: Collection[str], *, is_whole: bool) -> None:
        """Set the pruned weights among the loaded ones to zero."""
        self.masks.on_weights()

    def after_cut(self, cut: Cut) -> None:
        """Cut the masks as the model was cut."""
        self.masks.follow(cut)

    def finalize(self, model: nn.Module) -> None:
        """Remove the masks from a copy of the model for export; its pruned weights stay zero."""
        for module in model.modules():
            vars(module).pop(MASK_ATTRIBUTE, None)

    def state_dict(self) -> dict[str, Any]:
        """Return the masks and the levels."""
        return {"masks": dict(self.masks.whole), "levels": [asdict(level) for level in self.levels]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`; the model has the shape that it had then."""
        self.masks.load(state["masks"])
        self.levels = [Level(**level) for level in state["levels"]]


def broadcast_choice(choice: MaskChoice, processes: Collectives) -> MaskChoice:
    """Return rank 0's choice. Collective."""
    return MaskChoice(
        {name: processes.broadcast(each) for name, each in choice.masks.items()},
        processes.broadcast_value(choice.guarded),
    )
