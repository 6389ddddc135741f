"""Torch-Pruning's recipes."""

from typing import Any, Final

from torch import Tensor, nn

from experiments.methods.budget_pruning.attention_models import Attention

RANKINGS: Final = ("uniform", "global", "lamp", "taylor", "sparsity")
"""Group magnitude with one ratio for all layers, or ranked globally; LAMP; Taylor importance; and the recipe of its
paper, group magnitude after training with its group sparsity penalty."""
TIMINGS: Final = {"once": (0.4,), "early": (0.2,), "gradual": (0.08, 0.16, 0.24, 0.32, 0.4)}
"""The fractions of the steps after which it cuts."""


def torch_pruner(model: nn.Module, inputs: Tensor, ranking: str) -> Any:
    """Return a pruner whose steps each remove 0.5 % of the channels. As by its default, heads get narrower."""
    import torch_pruning as tp

    importance = {"lamp": tp.importance.LAMPImportance, "taylor": tp.importance.GroupTaylorImportance}
    attentions = [layer for layer in model.modules() if isinstance(layer, Attention)]
    return (tp.pruner.GroupNormPruner if ranking == "sparsity" else tp.pruner.BasePruner)(
        model,
        inputs,
        importance=importance.get(ranking, tp.importance.GroupMagnitudeImportance)(),
        global_pruning=ranking != "uniform",
        pruning_ratio=1.0,
        max_pruning_ratio=0.97,
        iterative_steps=200,
        ignored_layers=[[layer for layer in model.modules() if isinstance(layer, nn.Linear)][-1]],
        num_heads={part: layer.heads for layer in attentions for part in (layer.query, layer.key, layer.value)},
    )
