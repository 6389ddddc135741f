"""Bounds on what benchmarks/training/step_counts.py counts, on small models. Its `--lines` shows what has grown."""

import pytest
import torch
from torch import nn

from benchmarks.operator_counter import Counts, OperatorCounter
from benchmarks.training import counted_steps
from structlearn import models
from structlearn.hpc.exchange.messages import flat_weights

pytestmark = pytest.mark.gpu


def cnn(layers):
    blocks = [nn.Sequential(nn.Conv2d(3 + n, 4 + n, 1), nn.BatchNorm2d(4 + n), nn.ReLU()) for n in range(layers)]
    return nn.Sequential(*blocks, nn.Flatten(), nn.Linear(4 * (3 + layers), 3)).cuda()


def bytes_per_weight(counts, model):
    return counts.bytes.total() / sum(parameter.numel() for parameter in model.parameters())


@pytest.mark.parametrize("skip_large", [False, True])
def test_views_are_free_and_a_list_is_one_launch_only_if_its_layouts_agree(skip_large):
    x = torch.ones(256, 256, device="cuda")
    counter, counts = OperatorCounter(skip_large=skip_large), Counts()
    with counter, counter.counting(counts):
        torch._foreach_add([x] * 5, [x] * 5)
        torch._foreach_add([x] * 5, [x.T] * 5)
        torch.ones(3, device="cpu").sum()
    assert (counts.launches.total(), counts.bytes.total()) == (6, 30 * x.nbytes)


def test_auto_stays_within_its_launches_and_bytes():
    model = models.gpt((32,), 64, embedding=32, layers=3, heads=2, tied=True).cuda()
    tokens = torch.randint(64, (8, 32), device="cuda")
    counts = counted_steps.count_auto(OperatorCounter(), model, (tokens, tokens))
    assert any("matrix" in line for line in counts.launches)
    assert counts.launches.total() <= 132  # 8 of them look for writes to the weights
    assert bytes_per_weight(counts, model) <= 184


def test_shade_adds_eight_launches_for_each_rectifier_and_one_update():
    batch = torch.randn(4, 3, 2, 2, device="cuda"), torch.randint(3, (4,), device="cuda")
    plain = counted_steps.count_sgd(OperatorCounter(), cnn(12), batch)
    shade = counted_steps.count_sgd(OperatorCounter(), cnn(12), batch, shade=True)
    assert 6 * 12 < shade.launches.total() - plain.launches.total() <= 8 * 12 + 30


def test_mixing_a_message_takes_no_launches_for_each_buffer():
    assert 0 < counted_steps.count_mixing(OperatorCounter(), cnn(12)).launches.total() <= 28


@pytest.mark.parametrize(
    ("count", "launches", "nbytes"),
    [
        (counted_steps.count_gossip, 800, 103),
        (counted_steps.count_local_sgd, 950, 103),
        (counted_steps.count_async_mean, 1400, 125),
    ],
    ids=["gossip", "local_sgd", "async_mean"],
)
def test_a_codec_works_on_a_large_model_in_few_parts(count, launches, nbytes, monkeypatch):
    monkeypatch.setattr(flat_weights, "BUCKET_NUMEL", 1024)
    model = nn.ParameterList(torch.randn(rows, 1024) for rows in [64] + [1] * 192).cuda()
    counts = count(OperatorCounter(), model)
    assert 0 < counts.launches.total() <= launches
    assert bytes_per_weight(counts, model) <= nbytes
