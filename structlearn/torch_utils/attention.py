"""`nn.MultiheadAttention` with fewer heads than its width asks for, and attention without fused kernels."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel


class PrunedMultiheadAttention(nn.MultiheadAttention):
    """The same layer, whose heads together need not be as wide as its input and its output.

    torch's forward pass insists on that, and reads the weights of `out_proj` instead of calling it. A layer gets this
    class by a cut, or when a method extends `out_proj`, and loses it when it fits torch's again.
    """

    def forward(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        key_padding_mask: Tensor | None = None,
        need_weights: bool = True,
        attn_mask: Tensor | None = None,
        average_attn_weights: bool = True,
        is_causal: bool = False,
    ) -> tuple[Tensor, Tensor | None]:
        """Return the output and the attention weights, as :class:`torch.nn.MultiheadAttention` does."""
        if is_causal and attn_mask is None:
            raise RuntimeError("is_causal is only a hint that attn_mask is causal; give attn_mask, too")
        batch_axis, is_batched = int(not self.batch_first), query.dim() == 3
        inputs = [each.movedim(batch_axis, 0) if is_batched else each[None] for each in (query, key, value)]
        queries, keys, values = self._heads(inputs)
        mask = self._mask(attn_mask, key_padding_mask, queries, keys.shape[2] - inputs[1].shape[1])
        dropout, weights = self.dropout * self.training, None
        if need_weights:
            scores = queries * self.head_dim**-0.5 @ keys.transpose(2, 3)
            weights = functional.dropout((scores if mask is None else scores + mask).softmax(-1), dropout)
            mixed = weights @ values
            weights = weights.mean(1) if average_attn_weights else weights
            weights = weights if is_batched else weights[0]
        else:
            mixed = functional.scaled_dot_product_attention(queries, keys, values, mask, dropout)
        output = self.out_proj(mixed.transpose(1, 2).flatten(2))
        return output.movedim(0, batch_axis) if is_batched else output[0], weights

    def _heads(self, inputs: list[Tensor]) -> list[Tensor]:
        """Return the queries, keys and values, each [batch, heads, positions, channels]."""
        fused = self.in_proj_weight
        weights = (self.q_proj_weight, self.k_proj_weight, self.v_proj_weight) if fused is None else fused.chunk(3)
        biases = [None] * 3 if self.in_proj_bias is None else self.in_proj_bias.chunk(3)
        projected = [functional.linear(*each) for each in zip(inputs, weights, biases, strict=True)]
        for number, extra in ((1, self.bias_k), (2, self.bias_v)):
            if extra is not None:
                projected[number] = torch.cat([projected[number], extra.expand(inputs[0].shape[0], -1, -1)], 1)
            if self.add_zero_attn:
                projected[number] = functional.pad(projected[number], (0, 0, 0, 1))
        return [each.unflatten(-1, (-1, self.head_dim)).transpose(1, 2) for each in projected]

    @staticmethod
    def _mask(attention: Tensor | None, padding: Tensor | None, queries: Tensor, extra_keys: int) -> Tensor | None:
        """Return what is added to the scores."""
        masks = []  # `len(queries)` would fix the batch size of an export
        if attention is not None:
            masks.append(attention.unflatten(0, (queries.shape[0], -1)) if attention.dim() == 3 else attention)
        if padding is not None:
            masks.append(padding.reshape(queries.shape[0], 1, 1, -1))
        if not masks:
            return None
        terms = [
            (each if each.is_floating_point() else torch.where(each, -torch.inf, 0.0)).to(queries) for each in masks
        ]
        return functional.pad(sum(terms[1:], terms[0]), (0, extra_keys))


def use_prunable_attention(model: nn.Module) -> None:
    """Give all of torch's attention layers in a model the forward pass that does not tie the heads to the width."""
    for module in model.modules():
        if type(module) is nn.MultiheadAttention:
            module.__class__ = PrunedMultiheadAttention


def resize_attention(model: nn.Module) -> None:
    """Set the sizes and the class of a model's attention layers by their weights."""
    layers = [
        each
        for each in model.modules()
        if type(each) is nn.MultiheadAttention or isinstance(each, PrunedMultiheadAttention)
    ]
    for layer in (each for each in layers if isinstance(each, nn.MultiheadAttention) and "forward" not in vars(each)):
        fused = layer.in_proj_weight
        weights = (layer.q_proj_weight, layer.k_proj_weight, layer.v_proj_weight) if fused is None else [fused] * 3
        layer.embed_dim, layer.kdim, layer.vdim = (each.shape[1] for each in weights)
        outputs, inner = layer.out_proj.weight.shape
        layer.num_heads = inner // layer.head_dim
        is_extended = any(layer.out_proj.children()) or type(layer.out_proj).forward is not nn.Linear.forward
        fits = inner == outputs == layer.embed_dim and not is_extended
        if type(layer) in (nn.MultiheadAttention, PrunedMultiheadAttention):
            layer.__class__ = nn.MultiheadAttention if fits else PrunedMultiheadAttention
    if any(isinstance(each, PrunedMultiheadAttention) for each in layers):
        for module in model.modules():  # the fused kernel of a whole encoder layer has the same limit
            if isinstance(module, nn.TransformerEncoderLayer):
                module.activation_relu_or_gelu = 0
            elif isinstance(module, nn.TransformerEncoder):
                module.use_nested_tensor = False


@contextmanager
def plain_attention_kernels() -> Iterator[None]:
    """Compute attention by matrix products, whose axes can be followed."""
    with without_attention_fast_path(), sdpa_kernel(SDPBackend.MATH):
        yield


@contextmanager
def without_attention_fast_path() -> Iterator[None]:
    """Keep torch's attention and encoder layers from running as one operator, as they do in inference."""
    before = torch.backends.mha.get_fastpath_enabled()
    torch.backends.mha.set_fastpath_enabled(False)
    try:
        yield
    finally:
        torch.backends.mha.set_fastpath_enabled(before)
