"""The models and losses of the tasks."""

import math
from collections import OrderedDict
from pathlib import Path
from typing import cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from experiments._shared.shared_data import CONTEXT, MINILM
from structlearn.models import build
from structlearn.models.torchvision_weights import from_published


class Residual(nn.Sequential):
    """Adds its input to the output of its layers."""

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the sum."""
        outputs = inputs
        for layer in self:
            outputs = layer(outputs)
        return inputs + outputs


class CausalAttention(nn.Module):
    """Attention with four heads, without its projections."""

    def forward(self, projected: Tensor) -> Tensor:
        """Map queries, keys and values (batch, time, 3 * width) to (batch, time, width)."""
        queries, keys, values = (part.unflatten(2, (4, -1)).transpose(1, 2) for part in projected.chunk(3, 2))
        return functional.scaled_dot_product_attention(queries, keys, values, is_causal=True).transpose(1, 2).flatten(2)


class Gpt(nn.Module):
    """nanoGPT's model for a CPU: no biases, no dropout, a tied head, and GPT-2's initialization."""

    def __init__(self, width: int = 128, layers: int = 4, characters: int = 65) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(characters, width), nn.Embedding(CONTEXT, width)
        nn.init.normal_(self.tokens.weight, std=0.02)
        nn.init.normal_(self.positions.weight, std=0.02)
        self.hidden = nn.Sequential()
        for _ in range(layers):
            for before, mixer, after in ((3 * width, CausalAttention(), width), (4 * width, nn.GELU(), 4 * width)):
                up, down = nn.Linear(width, before, bias=False), nn.Linear(after, width, bias=False)
                nn.init.normal_(up.weight, std=0.02)
                nn.init.normal_(down.weight, std=0.02 / math.sqrt(2 * layers))
                self.hidden.append(Residual(nn.LayerNorm(width, bias=False), up, mixer, down))
        self.norm, self.head = nn.LayerNorm(width, bias=False), nn.Linear(width, characters, bias=False)
        self.head.weight = self.tokens.weight

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits of each next character."""
        embedded = self.tokens(tokens) + self.positions(torch.arange(tokens.shape[1]))
        return cast("Tensor", self.head(self.norm(self.hidden(embedded))))


class CharacterLstm(nn.Module):
    """One LSTM layer that predicts the next character."""

    def __init__(self, width: int = 96, characters: int = 65) -> None:
        super().__init__()
        self.embedding = nn.Embedding(characters, 32)
        self.hidden, self.head = nn.LSTM(32, width, batch_first=True), nn.Linear(width, characters)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits of each next character."""
        return cast("Tensor", self.head(self.hidden(self.embedding(tokens))[0]))


def lenet() -> nn.Module:
    """Return LeNet-5 with ReLU, and with strides in place of pooling, for rows of 784 pixels."""
    convolutions = [nn.Conv2d(1, 6, 5, 2, 2), nn.ReLU(), nn.Conv2d(6, 16, 5, 2), nn.ReLU()]
    stem = nn.Sequential(nn.Unflatten(1, (1, 28, 28)), *convolutions, nn.Flatten())
    hidden = nn.Sequential(nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU())
    return nn.Sequential(OrderedDict(stem=stem, hidden=hidden, head=nn.Linear(84, 10)))


class Gcn(nn.Module):
    """Two graph convolutions on Cora (Kipf and Welling 2017), with sparse features."""

    def __init__(self, folder: str) -> None:
        super().__init__()
        with np.load(Path(folder, "cora", "cora.npz")) as graph:
            words, edges = torch.tensor(graph["x"]).float(), torch.tensor(graph["edges"]).long()
        adjacency = torch.eye(len(words))
        adjacency[edges[0], edges[1]] = 1
        scales = adjacency.sum(1).rsqrt()
        self.adjacency = (scales[:, None] * adjacency * scales).to_sparse()
        self.features = (words / words.sum(1, keepdim=True)).to_sparse()
        self.hidden, self.head = nn.Linear(words.shape[1], 16, bias=False), nn.Linear(16, 7, bias=False)
        nn.init.xavier_uniform_(self.hidden.weight)
        nn.init.xavier_uniform_(self.head.weight)

    def forward(self, nodes: Tensor) -> Tensor:
        """Run the whole graph, and return the logits of the nodes (batch, 1)."""
        features = self.features.clone()
        functional.dropout(features.values(), 0.5, self.training, inplace=True)
        hidden = functional.dropout((self.adjacency @ self.hidden(features)).relu(), 0.5, self.training)
        return cast("Tensor", self.adjacency @ self.head(hidden))[nodes[:, 0]]


class DLinear(nn.Module):
    """One linear forecast from a moving average of 25 hours, plus one from the remainder (Zeng et al. 2023)."""

    def __init__(self) -> None:
        super().__init__()
        self.trend, self.remainder = nn.Linear(336, 96), nn.Linear(336, 96)

    def forward(self, series: Tensor) -> Tensor:
        """Map (batch, series, 336) to (batch, series, 96)."""
        sums = functional.pad(series, (13, 12), mode="replicate").cumsum(2)
        trend = (sums[..., 25:] - sums[..., :-25]) / 25
        return cast("Tensor", self.trend(trend) + self.remainder(series - trend))


def mlp(input_shape: tuple[int, ...], units: int, layers: int, drop: float, head: int) -> nn.Module:
    """Return `layers` layers with ReLU and dropout, and `head` outputs."""
    blocks = []
    for inputs in [input_shape[0]] + [units] * (layers - 1):
        blocks.append(nn.Sequential(nn.Linear(inputs, units), nn.ReLU()))
        if drop:
            blocks[-1].append(nn.Dropout(drop))
    return nn.Sequential(OrderedDict(stem=blocks[0], hidden=nn.Sequential(*blocks[1:]), head=nn.Linear(units, head)))


class GaussianLikelihood:
    """The task of a model that predicts a mean and the logarithm of a variance."""

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        """Return the negative log-likelihood without its constant, as `nn.GaussianNLLLoss` does."""
        inputs, targets = batch
        means, log_variances = model(inputs).chunk(2, 1)
        return torch.mean(log_variances + (targets - means).square() / log_variances.exp()) / 2


class CropAndFlip(nn.Module):
    """In training, shifts each image by up to four pixels, and mirrors half of them."""

    def forward(self, images: Tensor) -> Tensor:
        """Return images of the same shape, in the channels-last format."""
        if self.training:
            count = len(images)
            crops = functional.pad(images, (4, 4, 4, 4)).unfold(2, 32, 1).unfold(3, 32, 1)
            images = crops[torch.arange(count), :, torch.randint(9, (count,)), torch.randint(9, (count,))]
            images = torch.where(torch.rand(count, 1, 1, 1) < 0.5, images.flip(3), images)
        return images.contiguous(memory_format=torch.channels_last)


def convolution(inputs: int, outputs: int, stride: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU())


def residual_cnn() -> nn.Module:
    """Return seven convolutions with BatchNorm, four of them in two residual blocks, behind the augmentation."""
    hidden = nn.Sequential()
    for inputs, width in ((16, 24), (24, 48)):
        hidden.append(convolution(inputs, width, stride=2))
        hidden.append(Residual(convolution(width, width), convolution(width, width)))
    head = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(48, 10))
    stem = nn.Sequential(CropAndFlip(), convolution(3, 16, stride=2))
    return nn.Sequential(OrderedDict(stem=stem, hidden=hidden, head=head))


class Siren(nn.Module):
    """A network of sines from coordinates to colors (Sitzmann et al. 2020)."""

    def __init__(self, width: int = 64, frequency: float = 30.0) -> None:
        super().__init__()
        hidden = [nn.Linear(width, width) for _ in range(2)]
        self.frequency = frequency
        self.stem, self.hidden, self.head = nn.Linear(2, width), nn.ModuleList(hidden), nn.Linear(width, 3)
        nn.init.uniform_(self.stem.weight, -0.5, 0.5)
        bound = math.sqrt(6 / width) / frequency
        for layer in (*hidden, self.head):
            nn.init.uniform_(layer.weight, -bound, bound)

    def forward(self, values: Tensor) -> Tensor:
        """Map (pixels, 2) to (pixels, 3)."""
        for layer in (self.stem, *self.hidden):
            values = torch.sin(self.frequency * layer(values))
        return cast("Tensor", self.head(values))


def mean_encoding(bert: nn.Module, tokens: Tensor) -> Tensor:
    """Return the mean token of padded questions. They run as one sequence without padding; a mask keeps them apart."""
    questions, positions = tokens.nonzero(as_tuple=True)
    packed = tokens[questions, positions][None]
    hidden = bert(
        input_ids=packed,
        token_type_ids=torch.zeros_like(packed),
        position_ids=positions[None],
        attention_mask=(questions[:, None] == questions)[None, None],
    ).last_hidden_state[0]
    sums = hidden.new_zeros(len(tokens), 384).index_add(0, questions, hidden)
    return cast("Tensor", sums / tokens.count_nonzero(1)[:, None])


class MiniLM(nn.Module):
    """The pretrained MiniLM, with a new head on the mean of each question's tokens."""

    def __init__(self) -> None:
        from transformers import AutoModel

        super().__init__()
        self.bert = AutoModel.from_pretrained(MINILM, add_pooling_layer=False).train()
        self.head = nn.Linear(384, 6)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits of padded questions."""
        return cast("Tensor", self.head(mean_encoding(self.bert, tokens)))


class SentenceCnn(nn.Module):
    """Convolutions over random word embeddings, with the maximum over time (Kim 2014)."""

    def __init__(self, words: int) -> None:
        super().__init__()
        filters = [nn.Conv1d(300, 100, width) for width in (3, 4, 5)]
        self.embedding = nn.Embedding(words + 1, 300, padding_idx=0)
        self.hidden, self.dropout, self.head = nn.ModuleList(filters), nn.Dropout(0.5), nn.Linear(300, 6)
        nn.init.uniform_(self.embedding.weight[1:], -0.25, 0.25)
        nn.init.normal_(self.head.weight, std=0.01)
        nn.init.zeros_(self.head.bias)
        for layer in filters:
            nn.init.uniform_(layer.weight, -0.01, 0.01)
            nn.init.zeros_(cast("Tensor", layer.bias))

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits of padded questions. They run as one sequence, with four zeros between two of them."""
        padded = functional.pad(tokens, (4, 0))
        is_kept = torch.arange(padded.shape[1]) < 4 + tokens.count_nonzero(1)[:, None]
        questions = is_kept.nonzero()[:, :1]
        embedded = self.embedding(functional.pad(padded[is_kept], (0, 4))).T[None].contiguous()
        responses = torch.cat([layer(embedded)[0, :, : len(questions)].T for layer in self.hidden], 1)
        # With full padding, every question would also have a window of zeros, whose response is the bias.
        biases = torch.cat([cast("Tensor", layer.bias) for layer in self.hidden]).expand(len(tokens), -1)
        maxima = biases.scatter_reduce(0, questions.expand_as(responses), responses, "amax")
        return cast("Tensor", self.head(self.dropout(maxima.relu())))


def pretrained_resnet() -> nn.Module:
    """Return timm's ResNet-18, trained on ImageNet, with a new output layer."""
    from huggingface_hub import hf_hub_download
    from safetensors.torch import load_file

    model = build("resnet18", (3, 32, 32), 1000, stem="imagenet")
    weights = load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"))
    model.load_state_dict(from_published("resnet18", model, weights))
    model.head = nn.Linear(512, 10)
    return model


class Vae(nn.Module):
    """A variational autoencoder with 16 latent dimensions, and two hidden layers on either side."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = mlp((784,), units=96, layers=2, drop=0, head=32)
        self.decoder = mlp((16,), units=96, layers=2, drop=0, head=784)

    def forward(self, pixels: Tensor) -> Tensor:
        """Return the negative evidence lower bound of each image. Every evaluation draws the same noise."""
        means, log_variances = self.encoder(pixels).chunk(2, 1)
        noise = torch.randn(means.shape, generator=None if self.training else torch.Generator().manual_seed(0))
        logits = self.decoder(means + noise * (log_variances / 2).exp())
        divergence = torch.sum(means.square() + log_variances.exp() - log_variances - 1, 1) / 2
        return functional.binary_cross_entropy_with_logits(logits, pixels, reduction="none").sum(1) + divergence


class MeanOutput:
    """The task of a model that returns the loss of each sample."""

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        """Return the mean over the batch."""
        return torch.mean(model(batch[0]))
