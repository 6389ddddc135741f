"""The blocks of a large model, whose buckets hold several padded groups of weights."""

import pytest
import torch
from torch import nn

from structlearn.arguments.method_defaults import CODEC_BLOCK
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.exchange.messages import flat_weights


@pytest.mark.parametrize(("parts", "buckets"), [(100, 4), (2, 3), (1, 1)])
def test_saved_blocks_do_not_depend_on_how_groups_are_joined(parts, buckets, monkeypatch):
    monkeypatch.setattr(flat_weights, "BUCKET_NUMEL", 600)
    monkeypatch.setattr(flat_weights, "LARGE_MODEL_PARTS", parts)
    groups = [[torch.randn(size) for size in sizes] for sizes in ([1000], [300, 7], [512], [400, 100])]
    model = nn.ParameterList(weight.clone() for group in groups for weight in group)
    padded = [nn.functional.pad(flat, (0, -len(flat) % CODEC_BLOCK)) for flat in map(torch.cat, groups)]
    expected = torch.cat(padded).view(-1, CODEC_BLOCK)

    weights = flat_weights.FlatWeights(model)
    assert len(weights.buckets) == buckets
    assert torch.equal(weights.common(SingleProcess()), expected)
    for bucket in weights.buckets:
        weights.add_(bucket, torch.ones_like(expected[bucket.rows]))
    assert torch.equal(weights.common(SingleProcess()), torch.where(expected == 0, 0, expected + 1))
