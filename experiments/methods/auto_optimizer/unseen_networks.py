"""The models of the tasks in `unseen_tasks.py`."""

from collections import OrderedDict
from typing import cast

from start_networks import MINILM_WIDTH, TextClassifier, truncated_minilm, truncated_resnet
from torch import Tensor, nn
from unseen_splits import WORDS


def minilm_with_lora() -> nn.Module:
    """Return two frozen layers of MiniLM with peft's adapters of rank 8 on all linear layers, and a linear head."""
    from peft import LoraConfig, get_peft_model

    config = LoraConfig(r=8, lora_alpha=16, target_modules=["query", "key", "value", "dense"])
    return TextClassifier(get_peft_model(truncated_minilm(layers=2), config), nn.Linear(MINILM_WIDTH, 26))


def resnet_with_classifier() -> nn.Module:
    """Return three blocks of ResNet-18 under a new linear layer."""
    head = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(128, 10))
    return nn.Sequential(OrderedDict(encoder=truncated_resnet(blocks=3), head=head))


class WordLstm(nn.Module):
    """An embedding and one LSTM layer that predict the next word, all with torch's initialization."""

    def __init__(self, width: int = 64) -> None:
        super().__init__()
        self.embedding = nn.Embedding(WORDS, width)
        self.hidden, self.head = nn.LSTM(width, width, batch_first=True), nn.Linear(width, WORDS)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits of each next word."""
        return cast("Tensor", self.head(self.hidden(self.embedding(tokens))[0]))
