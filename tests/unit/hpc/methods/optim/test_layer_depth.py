"""The layers of layer-wise decay, against BEiT's numbering."""

import re

import pytest
from torch import nn

from structlearn import models
from structlearn.hpc.methods.optim.parameter_groups import layers_above


def above_by_name(model):
    found = layers_above(model)
    return {name: found[each] for name, each in model.named_parameters()}


@pytest.mark.parametrize("layers", [1, 3])
def test_bert_has_its_embeddings_each_block_and_the_head(layers):
    transformers = pytest.importorskip("transformers")
    config = transformers.BertConfig(
        vocab_size=9, hidden_size=4, num_hidden_layers=layers, num_attention_heads=1, intermediate_size=4
    )
    for name, above in above_by_name(transformers.BertForSequenceClassification(config)).items():
        block = re.search(r"layer\.(\d+)", name)
        depth = int(block[1]) + 1 if block else 0 if "embeddings" in name else layers + 1
        assert above == layers + 1 - depth, name


@pytest.mark.parametrize("layers", [1, 3])
def test_llama_has_its_embeddings_each_block_and_the_head(layers):
    for name, above in above_by_name(models.build("llama", (4,), 5, embedding=8, layers=layers)).items():
        block = re.match(r"features\.1\.(\d+)", name)
        depth = int(block[1]) + 1 if block else 0 if name.startswith("features.0") else layers + 1
        assert above == layers + 1 - depth, name


def test_a_resnet_has_its_stem_each_residual_block_and_the_head():
    for name, above in above_by_name(models.build("resnet18", (3, 8, 8), 2, width=1 / 32)).items():
        assert above == (0 if name.startswith("head") else 9 - int(name.split(".")[1])), name


class Block(nn.Module):
    def __init__(self, width, inner=()):
        super().__init__()
        self.linear, self.inner = nn.Linear(width, width), nn.ModuleList(inner)


def test_blocks_within_stages_are_layers_but_experts_within_blocks_are_not():
    stages = nn.ModuleList(Block(width, [Block(width), Block(width)]) for width in (2, 4))
    found = above_by_name(stages)
    assert [found[f"{stage}.inner.{block}.linear.bias"] for stage in (0, 1) for block in (0, 1)] == [3, 2, 1, 0]
    blocks = nn.ModuleList(Block(2, [Block(2), Block(2)]) for _ in range(2))
    assert all(above == 1 - int(name[0]) for name, above in above_by_name(blocks).items())
