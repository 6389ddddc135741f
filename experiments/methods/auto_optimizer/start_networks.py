"""The models of the tasks in `start_tasks.py`. New layers on top of trained ones are in the module `head`."""

import math
from collections import OrderedDict
from pathlib import Path
from typing import Any, Final, cast

import torch
from networks import Gpt, convolution, mean_encoding, pretrained_resnet
from splits import shakespeare
from start_splits import ITEMS, USERS, trec_vocabulary
from torch import Tensor, nn
from torch.nn import functional

from experiments._shared.shared_data import MINILM

MINILM_WIDTH: Final = 384
TREC_CLASSES: Final = 50


def truncated_minilm(layers: int) -> Any:
    """Return the embeddings and the first layers of the pretrained MiniLM, without dropout, which is slow on a CPU."""
    from transformers import AutoModel

    no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    bert = AutoModel.from_pretrained(MINILM, add_pooling_layer=False, **no_dropout).train()
    bert.encoder.layer = bert.encoder.layer[:layers]
    bert.config.num_hidden_layers = layers
    return bert


def truncated_resnet(blocks: int) -> nn.Module:
    """Return the stem and the first residual blocks of the pretrained ResNet-18."""
    return nn.Sequential(*list(pretrained_resnet().get_submodule("features").children())[: 2 + blocks])


class TextClassifier(nn.Module):
    """A head on the mean of an encoder's tokens."""

    def __init__(self, bert: nn.Module, head: nn.Module) -> None:
        super().__init__()
        self.bert, self.head = bert, head

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits of padded texts."""
        return cast("Tensor", self.head(mean_encoding(self.bert, tokens)))


def _trec_encoder(folder: str, layers: int) -> nn.Module:
    """Return MiniLM without the tokens that TREC lacks, which would take most of an optimizer's time."""
    bert = truncated_minilm(layers)
    vocabulary, _ = trec_vocabulary(folder)
    rows = bert.get_input_embeddings().weight.detach()[vocabulary]
    embedding = nn.Embedding(len(rows), MINILM_WIDTH, padding_idx=0)
    embedding.load_state_dict({"weight": rows})
    bert.set_input_embeddings(embedding)
    return cast("nn.Module", bert)


def minilm_with_mlp(folder: str, layers: int, head_ratio: float) -> nn.Module:
    """Return MiniLM under an MLP with `head_ratio` times as many weights as the encoder's linear layers."""
    bert = _trec_encoder(folder, layers)
    weights = head_ratio * sum(layer.weight.numel() for layer in bert.modules() if isinstance(layer, nn.Linear))
    # The head has width * (width + ends) weights.
    ends = MINILM_WIDTH + TREC_CLASSES
    width = round((math.sqrt(ends**2 + 4 * weights) - ends) / 2)
    hidden = [nn.Linear(MINILM_WIDTH, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()]
    return TextClassifier(bert, nn.Sequential(*hidden, nn.Linear(width, TREC_CLASSES)))


def linear_probe(folder: str) -> nn.Module:
    """Return two frozen layers of MiniLM under a linear layer."""
    bert = _trec_encoder(folder, layers=2).requires_grad_(requires_grad=False)
    return TextClassifier(bert, nn.Linear(MINILM_WIDTH, TREC_CLASSES))


def _train_briefly(model: nn.Module, folder: str) -> None:
    inputs, targets = shakespeare(folder)["train"]
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    for rows in torch.arange(250 * 8).split(8):
        optimizer.zero_grad()
        torch.autograd.backward(functional.cross_entropy(model(inputs[rows]).flatten(0, 1), targets[rows].flatten()))
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()


def briefly_trained_gpt(folder: str) -> nn.Module:
    """Return a GPT after 250 steps of AdamW. All seeds share these weights, which are kept in the data's folder."""
    path = Path(folder, "gpt-after-250-steps.pt")
    with torch.random.fork_rng(devices=[]), torch.enable_grad():
        torch.manual_seed(250)
        model = Gpt(width=64, layers=2)
        if not path.exists():
            _train_briefly(model, folder)
            model.zero_grad()
            torch.save(model.state_dict(), path)
    model.load_state_dict(torch.load(path, weights_only=True))
    return model


class Factorization(nn.Module):
    """The product of two embedding tables with torch's initialization."""

    def __init__(self) -> None:
        super().__init__()
        self.users, self.items = nn.Embedding(USERS, 16), nn.Embedding(ITEMS, 16)

    def forward(self, pairs: Tensor) -> Tensor:
        """Map (batch, 2) to (batch, 1)."""
        return torch.sum(self.users(pairs[:, 0]) * self.items(pairs[:, 1]), 1, keepdim=True)


class Bfloat16CharacterMlp(nn.Module):
    """Predicts a character from the four before it, with weights, gradients and activations in bfloat16."""

    def __init__(self, width: int = 64, characters: int = 65) -> None:
        super().__init__()
        self.embedding = nn.Embedding(characters, width // 4)
        self.hidden = nn.Sequential(nn.Linear(width, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU())
        self.head = nn.Linear(width, characters)
        self.bfloat16()

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits in float32, so that the loss is not rounded."""
        return cast("Tensor", self.head(self.hidden(self.embedding(tokens).flatten(1)))).float()


def resnet_with_decoder() -> nn.Module:
    """Return three blocks of ResNet-18 under four new convolutions, which classify each pixel."""
    head = nn.Sequential(convolution(128, 64))
    for inputs, outputs in ((64, 32), (32, 16)):
        head.extend([nn.Upsample(scale_factor=2), convolution(inputs, outputs)])
    head.append(nn.ConvTranspose2d(16, 10, 4, 2, 1))
    return nn.Sequential(OrderedDict(encoder=truncated_resnet(blocks=3), head=head))
