"""The weights and configuration of `llama` as transformers' `LlamaForCausalLM`, and of `gpt` as `GPT2LMHeadModel`.

Sizes are read from the layers and not from the run's options, because pruning changes them.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from structlearn.models.base import Net
from structlearn.models.llama import NORM_EPS, ROTARY_BASE, Blocks
from structlearn.models.transformer import Transformer

_LLAMA_LAYERS: Final = {
    "attention.branch.norm": "input_layernorm",
    "attention.branch.heads.query": "self_attn.q_proj",
    "attention.branch.heads.key": "self_attn.k_proj",
    "attention.branch.heads.value": "self_attn.v_proj",
    "attention.branch.out": "self_attn.o_proj",
    "mlp.branch.norm": "post_attention_layernorm",
    "mlp.branch.hidden.gate": "mlp.gate_proj",
    "mlp.branch.hidden.up": "mlp.up_proj",
    "mlp.branch.out": "mlp.down_proj",
}
_GPT_LAYERS: Final = {
    "attention.branch.norm": "ln_1",
    "attention.branch.heads.qkv": "attn.c_attn",
    "attention.branch.out": "attn.c_proj",
    "mlp.branch.norm": "ln_2",
    "mlp.branch.hidden": "mlp.c_fc",
    "mlp.branch.out": "mlp.c_proj",
}
_ACTIVATIONS: Final[Mapping[type, str]] = {
    nn.GELU: "gelu",
    nn.Identity: "linear",
    nn.LeakyReLU: "leaky_relu",
    nn.ReLU: "relu",
    nn.ReLU6: "relu6",
    nn.Sigmoid: "sigmoid",
    nn.SiLU: "silu",
    nn.Tanh: "tanh",
}


class CausalLM(NamedTuple):
    """A model in the terms of transformers."""

    config: dict[str, Any]
    """The arguments of `AutoConfig.for_model`."""
    weights: dict[str, Tensor]
    notes: tuple[str, ...] = ()


def is_llama_or_gpt(model: nn.Module) -> bool:
    """Return whether a model has the parts of one of these, whatever has built it."""
    if not isinstance(model, Net) or len(model.features) < 2:
        return False
    return isinstance(model.features[0], nn.Embedding) and isinstance(model.features[1], Blocks | Transformer)


@torch.no_grad()
def convert_causal_lm(model: Any, length: int) -> CausalLM:
    """Convert a plain `llama` or `gpt` that has trained on sequences of `length` tokens. It is not changed.

    Raises:
        ValueError: the class of transformers cannot express it.
    """
    return _convert_llama(model, length) if isinstance(model.features[1], Blocks) else _convert_gpt(model)


def _convert_llama(model: Any, length: int) -> CausalLM:
    tokens, all_blocks, norm, *_ = model.features
    blocks = _equal_blocks(all_blocks)
    attention, hidden = blocks[0].attention.branch.heads, blocks[0].mlp.branch.hidden
    weights = _block_weights(blocks, _LLAMA_LAYERS, "model.layers")
    weights |= tokens.state_dict(prefix="model.embed_tokens.") | norm.state_dict(prefix="model.norm.")
    weights |= model.head.state_dict(prefix="lm_head.")
    is_tied = model.head.weight is tokens.weight
    if is_tied:
        del weights["lm_head.weight"]
    config = {
        "model_type": "llama",
        "architectures": ["LlamaForCausalLM"],
        "dtype": tokens.weight.dtype,
        "vocab_size": tokens.num_embeddings,
        "max_position_embeddings": length,
        "hidden_size": tokens.embedding_dim,
        "intermediate_size": hidden.gate.out_features,
        "num_hidden_layers": len(blocks),
        "num_attention_heads": attention.query.out_features // attention.head_dim,
        "num_key_value_heads": attention.key.out_features // attention.head_dim,
        "head_dim": attention.head_dim,
        "hidden_act": _activation_name(hidden.activation),
        "rms_norm_eps": NORM_EPS,
        "rope_theta": ROTARY_BASE,
        "tie_word_embeddings": is_tied,
    }
    return CausalLM(config, weights)


def _convert_gpt(model: Any) -> CausalLM:
    tokens, body, *_ = model.features
    blocks = _equal_blocks(body.blocks)
    attention, mlp = blocks[0].attention.branch, blocks[0].mlp.branch
    width = tokens.embedding_dim
    if attention.out.in_features != width:
        raise ValueError(
            f"its heads have {attention.out.in_features} channels in all, but GPT-2 needs as many as its width, {width}"
        )
    # GPT-2's Conv1D holds the transpose of a linear layer's matrix.
    weights = {name: tensor.t() for name, tensor in _block_weights(blocks, _GPT_LAYERS, "transformer.h").items()}
    weights |= {"transformer.wte.weight": tokens.weight, "transformer.wpe.weight": body.positions}
    dtype = torch.promote_types(tokens.weight.dtype, torch.float32)  # 16 bits would round the folded matrix
    weights |= _fold_output_bias(body.norm, model.head, dtype)
    notes = []
    if model.head.weight is tokens.weight:
        notes.append(
            "the output layer is no longer tied to the embedding: GPT-2 has no bias there, so that is folded in"
        )
    if dtype != tokens.weight.dtype:
        notes.append("the weights are in float32, so that folding the output layer's bias does not change the logits")
    config = {
        "model_type": "gpt2",
        "architectures": ["GPT2LMHeadModel"],
        "dtype": dtype,
        "vocab_size": tokens.num_embeddings,
        "n_positions": len(body.positions),
        "n_embd": width,
        "n_inner": mlp.hidden.out_features,
        "n_layer": len(blocks),
        "n_head": width // attention.heads.head_dim,
        "activation_function": _activation_name(mlp.activation),
        "layer_norm_epsilon": body.norm.eps,
        "attn_pdrop": 0.0,
        "embd_pdrop": 0.0,
        "resid_pdrop": 0.0,
        "tie_word_embeddings": False,
    }
    return CausalLM(config, {name: tensor.to(dtype) for name, tensor in weights.items()}, tuple(notes))


def _fold_output_bias(norm: nn.LayerNorm, head: nn.Linear, dtype: torch.dtype) -> dict[str, Tensor]:
    """Return GPT-2's last LayerNorm and its output layer, which has no bias, such that they compute `head(norm(x))`.

    That is `A z + c`, where the entries of the normalized `z` sum to zero. So a constant can be added to each row of
    `A` without effect. It is chosen such that the rows sum to `c`, and then `A (z + 1) = A z + c`.
    """
    weight = head.weight.to(dtype)
    matrix = weight * norm.weight.to(dtype)
    bias = weight @ norm.bias.to(dtype)
    if head.bias is not None:
        bias += head.bias
    matrix += (bias - matrix.sum(1)).unsqueeze(1) / head.in_features
    return {
        "transformer.ln_f.weight": torch.ones_like(norm.weight),
        "transformer.ln_f.bias": torch.ones_like(norm.bias),
        "lm_head.weight": matrix,
    }


def _equal_blocks(blocks: Iterable[nn.Module]) -> list[Any]:
    """Return the blocks that pruning has left. Raises ValueError unless they are whole, and have the same sizes."""
    kept = [block for block in blocks if any(weight.numel() for weight in block.parameters())]
    shapes = {tuple(weight.shape for weight in block.parameters()) for block in kept}
    if len(shapes) != 1 or not all(weight.numel() for weight in kept[0].parameters()):
        raise ValueError("its blocks differ in size or lack a part, which `budget` avoids with `pruning.uniform: true`")
    return kept


def _block_weights(blocks: Sequence[nn.Module], layers: Mapping[str, str], prefix: str) -> dict[str, Tensor]:
    weights = {}
    for index, block in enumerate(blocks):
        for name, tensor in block.state_dict().items():
            layer, _, kind = name.rpartition(".")
            if layer not in layers:
                raise ValueError(f"its blocks have the further tensor {name}")
            weights[f"{prefix}.{index}.{layers[layer]}.{kind}"] = tensor
    return weights


def _activation_name(layer: nn.Module) -> str:
    if type(layer) not in _ACTIVATIONS:
        known = ", ".join(kind.__name__ for kind in _ACTIVATIONS)
        raise ValueError(f"its activation {type(layer).__name__} is none of {known}")
    return _ACTIVATIONS[type(layer)]
