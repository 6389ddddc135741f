"""The parts of the weights, against the blocks that a checkpoint holds."""

import random

import pytest
import torch
from torch import nn

from structlearn.arguments.method_defaults import CODEC_BLOCK
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.exchange.messages import flat_weights
from structlearn.hpc.exchange.messages.weight_parts import PartReader, Placed


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(flat_weights, "BUCKET_NUMEL", 1024)
    monkeypatch.setattr(flat_weights, "CPU_MIN_VIEWED_NUMEL", 256)
    monkeypatch.setattr(flat_weights, "LARGE_MODEL_PARTS", 2)


def random_weight(draw):
    weight = torch.randint(1, 100, (draw.choice([1, 3, 128, 255, 600, 1500]), draw.choice([1, 2])))
    weight = weight.to(draw.choice([torch.float32] * 3 + [torch.bfloat16]))
    return weight.T if draw.random() < 0.2 else weight


@pytest.mark.parametrize("seed", range(20))
def test_the_parts_read_and_write_each_weight_once_and_know_their_padding(seed):
    draw = random.Random(seed)
    weights = flat_weights.FlatWeights(nn.ParameterList(random_weight(draw) for _ in range(8)))
    expected, end = weights.common(SingleProcess()), 0
    for part in weights.parts():
        assert part.rows.start == end
        assert torch.equal(part.blocks, expected[part.rows])
        assert torch.equal(part.zero_padding_(torch.ones_like(part.blocks)).bool(), expected[part.rows] != 0)
        part.blocks.add_(1)
        part.store()
        end = part.rows.stop
    assert end == weights.blocks
    assert torch.equal(weights.common(SingleProcess()), torch.where(expected == 0, 0, expected + 1))


def test_a_large_weight_is_changed_in_place_also_after_its_data_was_replaced():
    model = nn.ParameterList([torch.ones(4096)])
    weights = flat_weights.FlatWeights(model)
    for _ in range(2):
        (part,) = weights.parts()
        assert part.blocks.data_ptr() == model[0].data_ptr()
        model[0].data = model[0].data.clone()


@pytest.mark.parametrize(("blocks", "is_viewed"), [(2, False), (3, True)])
def test_a_weight_is_changed_in_place_only_from_the_given_size(blocks, is_viewed):
    weight = torch.ones(blocks * CODEC_BLOCK)
    (part,) = PartReader(weight, min_viewed=3 * CODEC_BLOCK).read([[Placed(0, weight)]])
    assert (part.blocks.data_ptr() == weight.data_ptr()) == is_viewed


@pytest.mark.parametrize("rows", [2, 200])
def test_a_memory_that_two_parameters_share_moves_once(rows):
    model = nn.ParameterList([torch.zeros(rows, 20), torch.zeros(20, rows)])
    model[1].data = model[0].data.T
    for part in flat_weights.FlatWeights(model).parts():
        part.blocks.add_(1)
        part.store()
    assert (model[1] == 1).all()
