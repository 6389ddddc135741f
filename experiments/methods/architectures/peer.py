"""Torch-Pruning at the ratio 0.5, without glue and with that of its examples, extended to all models of `zoo.py`."""

from typing import Any, Final

import torch_pruning as tp
from torch import nn
from zoo import Inputs, logits

RECIPES: Final = (
    ("no glue", "heads", "head sizes"), ("width and MLPs",), ("heads and MLPs", "head sizes and MLPs"), ("MLPs",),
)  # fmt: skip
"""A later group is tried only if no recipe before it gives a model that runs."""

SEPARATE: Final = (
    ("q_proj", "k_proj", "v_proj"), ("query", "key", "value"), ("q_lin", "k_lin", "v_lin"), ("q", "k", "v"),
    ("query_proj", "key_proj", "value_proj"),
)  # fmt: skip
FUSED: Final = (("qkv",), ("qkv_proj",), ("c_attn",), ("query_key_value",), ("Wqkv",))
GATED: Final = ("gate_up_proj", "Wi")
MLP_INPUTS: Final = (
    *GATED, "fc1", "intermediate.dense", "lin1", "c_fc", "gate_proj", "up_proj", "dense_h_to_4h", "wi", "linear1",
    "intermediate_dense", "mlp.0", "mlp.1", "dense1",
)  # fmt: skip
HEAD_COUNTS: Final = ("num_heads", "num_attention_heads", "n_heads", "n_head")
HEAD_SIZES: Final = ("head_dim", "attention_head_size", "head_size", "key_value_proj_dim")
TOTAL_SIZES: Final = ("all_head_size", "inner_dim", "attn_dim", "split_size", "embed_dim", "hidden_size", "n_embd")
HIDDEN_FROM_TRACE: Final = ("relative_attention_bias", "relative_position_bias", "q_norm", "k_norm", "logit_scale")
"""Parameters that Torch-Pruning would index with the channels of a whole layer."""


class PatchMergingPruner(tp.BasePruningFunc):
    """Swin's patch merging, as in examples/transformers/prune_hf_swin.py."""

    def prune_out_channels(self, layer: Any, idxs: list[int]) -> nn.Module:
        """Prune the outputs of the reduction."""
        tp.prune_linear_out_channels(layer.reduction, idxs)
        return layer

    def prune_in_channels(self, layer: Any, idxs: list[int]) -> nn.Module:
        """Prune a channel in each of the four patches."""
        repeated = [each + patch * self.get_in_channels(layer) for patch in range(4) for each in idxs]
        tp.prune_linear_in_channels(layer.reduction, repeated)
        tp.prune_layernorm_out_channels(layer.norm, repeated)
        return layer

    def get_out_channels(self, layer: Any) -> int:
        """Return the width after merging."""
        return layer.reduction.out_features

    def get_in_channels(self, layer: Any) -> int:
        """Return the width before merging."""
        return layer.reduction.in_features // 4


def prune(model: nn.Module, inputs: Inputs, recipe: str) -> None:
    """Prune in place. Every recipe names the output layer, as Torch-Pruning requires."""
    for module in model.modules():
        if hasattr(module, "config"):
            module.config.use_cache = False  # it cannot trace a concatenation with an empty cache
    classes = logits(model.eval(), inputs).shape[-1]
    inputs = {name: each[:1] for name, each in inputs.items()} if isinstance(inputs, dict) else inputs[:1]
    layers = [each for each in model.modules() if isinstance(each, nn.Linear | nn.Conv2d)]
    ignored = [each for each in layers if len(each.weight) == classes]
    if recipe == "no glue":
        _step(model, inputs, ignored_layers=ignored)
        return
    _replace_conv1d(model)
    tied = _untie(model)
    attention = _attention_projections(model)
    before = {module: projections[0].out_features for module, projections in attention.items()}
    whole_heads = not recipe.startswith("head sizes")
    linear = {name: each for name, each in model.named_modules() if isinstance(each, nn.Linear)}
    mlps = [each for name, each in linear.items() if name.endswith(MLP_INPUTS)]
    if recipe == "width and MLPs":
        ignored += [each for found in attention.values() for each in found]
    elif recipe.endswith("MLPs"):
        inner = mlps + [each for found in attention.values() for each in found if recipe != "MLPs"]
        ignored = [each for each in (*linear.values(), *layers) if each not in inner]
    merging = {type(each): PatchMergingPruner() for each in model.modules() if "PatchMerging" in type(each).__name__}
    groups = {each: 2 for name, each in linear.items() if name.endswith(GATED)}
    groups |= {each: each.num_heads for each in model.modules() if isinstance(each, nn.MultiheadAttention)}
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(not any(each in name for each in HIDDEN_FROM_TRACE))
    _step(
        model, inputs, ignored_layers=ignored + [each for each in model.parameters() if not each.requires_grad],
        num_heads=_head_counts(attention), prune_num_heads=whole_heads, prune_head_dims=not whole_heads,
        head_pruning_ratio=0.5 * whole_heads, customized_pruners=merging,
        out_channel_groups=groups,
        root_module_types=[nn.Conv1d, nn.Conv2d, nn.Linear, *merging, *([nn.LayerNorm] if merging else [])],
    )  # fmt: skip
    for module, projections in attention.items():
        _update_attention(module, projections, projections[0].out_features / before[module], whole_heads=whole_heads)
    _update_model(model, list(attention))
    for modules in tied:
        weight = min((each.weight for each in modules), key=lambda each: each.numel())  # T5 never calls one of them
        for each in modules:
            each.weight = weight
    model.requires_grad_()


def _step(model: nn.Module, inputs: Inputs, **options: Any) -> None:
    options = {"out_channel_groups": {}, "in_channel_groups": {}, "num_heads": {}} | options
    importance = tp.importance.GroupMagnitudeImportance()
    tp.pruner.BasePruner(model, inputs, importance, pruning_ratio=0.5, forward_fn=logits, **options).step()


def _replace_conv1d(model: nn.Module) -> None:
    """Replace GPT-2's transposed linear layers, which Torch-Pruning does not know."""
    for name, module in list(model.named_modules()):
        if type(module).__name__ == "Conv1D":
            linear = nn.Linear(*module.weight.shape)
            linear.load_state_dict({"weight": module.weight.T, "bias": module.bias})
            model.set_submodule(name, linear)


def _untie(model: nn.Module) -> list[list[nn.Module]]:
    """Give every layer its own weight; return the groups of layers that had shared one."""
    by_weight = {}
    for module in model.modules():
        if isinstance(module, nn.Linear | nn.Embedding):
            by_weight.setdefault(module.weight, []).append(module)
    for modules in by_weight.values():
        for module in modules[1:]:
            module.weight = nn.Parameter(module.weight.detach().clone())
    return list(by_weight.values())


def _attention_projections(model: nn.Module) -> dict[nn.Module, list[nn.Linear]]:
    return {
        module: [getattr(module, name) for name in names]
        for module in model.modules()
        for names in (*SEPARATE, *FUSED)
        if all(isinstance(getattr(module, name, None), nn.Linear) for name in names)
    }


def _head_counts(attention: dict[nn.Module, list[nn.Linear]]) -> dict[nn.Module, int]:
    found = {}
    for module, projections in attention.items():
        size = next((getattr(module, name) for name in HEAD_SIZES if hasattr(module, name)), None)
        count = next((getattr(module, name) for name in HEAD_COUNTS if hasattr(module, name)), None)
        for each in projections:
            found[each] = count or each.out_features // size // (3 if len(projections) == 1 else 1)
    return found


def _update_attention(module: Any, projections: list[nn.Linear], kept: float, *, whole_heads: bool) -> None:
    for name in (*TOTAL_SIZES, *((*HEAD_COUNTS, "num_key_value_heads") if whole_heads else HEAD_SIZES)):
        if hasattr(module, name):
            setattr(module, name, int(getattr(module, name) * kept))
    if hasattr(module, "num_key_value_groups") and len(projections) > 1:
        module.num_key_value_groups = projections[0].out_features // projections[1].out_features


def _update_model(model: Any, attention: list[Any]) -> None:
    if hasattr(model, "conv_proj"):  # torchvision's ViT
        model.hidden_dim = model.conv_proj.out_channels
    family = getattr(getattr(model, "config", None), "model_type", None)
    if family == "bloom":
        model.transformer.num_heads = attention[0].num_heads
    if family == "phi3":
        model.config.num_attention_heads = attention[0].num_key_value_heads
