"""The baselines of study.yaml: a uniformly narrower model, and Torch-Pruning."""

import copy
from typing import Any

import imagenette
import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import structlearn
from structlearn.structure import Plan, Structure
from structlearn.torch_utils.flop_count import count_flops


def narrow(input_shape: tuple[int, ...], weights: str, flops: float) -> nn.Module:
    """Return the widest uniformly narrower form of a run's model within the budget, with its largest channels."""
    uncut, example = structlearn.load(weights).train().requires_grad_(), torch.zeros(2, *input_shape)
    structure = Structure(uncut, example)
    incoming, outgoing = structure.norms("out"), structure.norms("in")

    def at_width(width: float) -> nn.Module:
        narrower = structure.of(copy.deepcopy(uncut))
        counts = {name: round(width * size) for name, size in structure.widths.items()}
        largest = {name: (incoming[name] * outgoing[name]).topk(count).indices for name, count in counts.items()}
        narrower.apply(Plan({name: tuple(sorted(each.tolist())) for name, each in largest.items()}))
        return narrower.model

    low, high, limit = 0.02, 1.0, flops * count_flops(uncut, example)
    for _ in range(9):
        middle = (low + high) / 2
        low, high = (middle, high) if count_flops(at_width(middle), example) <= limit else (low, middle)
    return at_width(low)


class TorchPruning(structlearn.CustomPruner):
    """Let Torch-Pruning cut a copy of the model after each of the first `cuts` epochs, and remove the same channels."""

    def __init__(self, root: str, flops: float, cuts: int) -> None:
        self._root, self._flops, self._cuts = root, flops, cuts

    def setup(self) -> None:
        """Create a pruner whose steps each remove 0.5 % of the channels, by Taylor importance."""
        import torch_pruning as tp

        self._images, self._classes = imagenette.load(self._root)["train"]
        self._copy = copy.deepcopy(self.model).cpu()
        self._uncut_flops = count_flops(self._copy, self._images[:1])
        with torch.enable_grad():
            self._pruner = tp.pruner.BasePruner(
                self._copy,
                self._images[:2],
                importance=tp.importance.GroupTaylorImportance(),
                global_pruning=True,
                pruning_ratio=1.0,
                max_pruning_ratio=0.97,
                iterative_steps=200,
                ignored_layers=[self._copy.head],
            )

    def plan(self, epoch: int) -> dict[str, list[int]] | None:
        """Return the channels that the copy has left once it meets this epoch's share of the budget."""
        if epoch > self._cuts:
            return None
        self._compute_gradients()
        names = {self._copy.get_submodule(name): name for name in self.widths}
        kept = {name: np.arange(width) for name, width in self.widths.items()}
        while count_flops(self._copy, self._images[:1]) > self._uncut_flops * self._flops ** (epoch / self._cuts):
            for group in self._pruner.step(interactive=True):
                for dependency, channels in group:
                    name = names.get(dependency.target.module)
                    if name and self._pruner.DG.is_out_channel_pruning_fn(dependency.handler):
                        kept[name] = np.delete(kept[name], channels)
                group.prune()
        return {name: channels.tolist() for name, channels in kept.items()}

    def _compute_gradients(self) -> None:
        """Give the copy the model's weights, and their gradients on eight batches."""
        self._copy.load_state_dict(self.model.state_dict())
        self._copy.train().zero_grad()
        with torch.enable_grad():
            for batch in torch.randperm(len(self._classes)).split(32)[:8]:
                cross_entropy(self._copy(self._images[batch]), self._classes[batch]).backward()

    def state_dict(self) -> dict[str, Any]:
        """Return the cuts of the copy."""
        return {"history": self._pruner.pruning_history(), "step": self._pruner.current_step}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Repeat the cuts of the copy."""
        self._pruner.load_pruning_history(state["history"])
        self._pruner.current_step = state["step"]
