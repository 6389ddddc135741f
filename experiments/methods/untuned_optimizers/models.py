"""The models of the tasks that `structlearn.models` does not have."""

from __future__ import annotations

from typing import cast

import torch
from torch import Tensor, nn

from experiments._shared.shared_data import CONTEXT, MINILM


class Transformer(nn.Module):
    """A pre-norm transformer of width 64 with learned positions: a GPT if it is causal, else a ViT."""

    def __init__(self, embed: nn.Module, positions: int, layers: int, outputs: int, *, causal: bool) -> None:
        super().__init__()
        self.embed, self.causal = embed, causal
        self.positions = nn.Parameter(0.02 * torch.randn(positions, 64))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(64, 4, 256, dropout=0, activation="gelu", batch_first=True, norm_first=True)
            for _ in range(layers)
        )
        self.norm, self.head = nn.LayerNorm(64), nn.Linear(64, outputs)

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the logits of each position (GPT) or of each image (ViT)."""
        hidden = self.embed(inputs)
        hidden = (hidden if self.causal else hidden.flatten(2).transpose(1, 2)) + self.positions
        mask = nn.Transformer.generate_square_subsequent_mask(hidden.shape[1]) if self.causal else None
        for block in self.blocks:
            hidden = block(hidden, mask, is_causal=self.causal)
        return cast("Tensor", self.head(self.norm(hidden if self.causal else hidden.mean(1))))


def gpt() -> nn.Module:
    """Return a GPT of two layers for 65 characters."""
    embed = nn.Embedding(65, 64)
    nn.init.normal_(embed.weight, std=0.02)
    return Transformer(embed, CONTEXT, 2, 65, causal=True)


def vit() -> nn.Module:
    """Return a ViT of three layers for Fashion-MNIST, in 16 patches."""
    return Transformer(nn.Conv2d(1, 64, 7, stride=7), 16, 3, 10, causal=False)


def batch_norm_cnn() -> nn.Module:
    """Return four convolutions with BatchNorm, for CIFAR-10."""
    layers: list[nn.Module] = []
    for before, after, stride in ((3, 16, 1), (16, 32, 2), (32, 64, 2), (64, 64, 2)):
        layers += [nn.Conv2d(before, after, 3, stride, padding=1, bias=False), nn.BatchNorm2d(after), nn.ReLU()]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10))


class MiniLM(nn.Module):
    """The pretrained MiniLM with a new output layer for 26 classes."""

    def __init__(self) -> None:
        from transformers import AutoModelForSequenceClassification

        super().__init__()
        self.bert = AutoModelForSequenceClassification.from_pretrained(MINILM, num_labels=26)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits of padded tokens."""
        return cast("Tensor", self.bert(input_ids=tokens, attention_mask=tokens != 0).logits)
