"""The rule for the learning rate of `auto`, against closed forms."""

import math

import pytest
import torch
from torch import nn

from structlearn.schedule_free.old_rules import probe as rule
from structlearn.schedule_free.old_rules.probe import add_norm, probe_model, rate_from_loss
from structlearn.schedule_free.rate_probe import RateProbe


def test_the_rate_changes_the_loss_by_a_fixed_share_to_first_order():
    probe = RateProbe(weight_scale=1e-3, loss=3.0)
    add_norm(probe, 1000.0)
    assert rate_from_loss(probe, 50) * 1000 == pytest.approx(rule.LOSS_SHARE * 3)


def test_norms_are_averaged_geometrically_and_zero_is_skipped():
    probe = RateProbe()
    for norm in (0.0, 16.0, 0.0, 1.0):
        add_norm(probe, norm)
    assert (probe.norm, probe.peak_norm) == pytest.approx((16 ** (1 - rule.SMOOTHING), 16))


@pytest.mark.parametrize("batch_norms", [0, 1])
def test_the_rate_is_bounded_by_the_weights_and_from_above(batch_norms):
    steep, flat = (RateProbe(weight_scale=0.01, batch_norms=batch_norms, norm=norm) for norm in (1e12, 1e-12))
    assert rate_from_loss(steep, 10) == pytest.approx(0.01 * rule.MIN_RELATIVE_RATE[False, bool(batch_norms)])
    assert rate_from_loss(flat, 10) == rule.MAX_RATE


@pytest.mark.parametrize("pretrained", [False, True])
def test_a_long_run_decays_with_the_inverse_square_root(pretrained):
    probe, start = RateProbe(pretrained, norm=1e3, peak_norm=1e3), rule.DECAY_AFTER[pretrained]
    assert rate_from_loss(probe, start) == rate_from_loss(probe, rule.PROBE_STEPS)
    assert rate_from_loss(probe, 9 * start) == pytest.approx(rate_from_loss(probe, start) / 3)


def test_small_first_gradients_do_not_raise_the_rate_of_a_pretrained_model():
    probe = RateProbe(pretrained=True, norm=1e-6, peak_norm=1e-6)
    assert (
        rate_from_loss(probe, rule.CAUTIOUS_STEPS)
        == rate_from_loss(probe, 1)
        == 2 * rate_from_loss(RateProbe(pretrained=True), 1)
    )


def test_clipped_gradients_never_raise_the_rate_of_a_pretrained_transformer():
    probe = probe_model(network(learned=True).append(nn.LayerNorm(3)), pretrained=None)
    lowest = rate_from_loss(probe, 1)
    add_norm(probe, 1e-6)
    assert rate_from_loss(probe, rule.PROBE_STEPS) == 2 * lowest


def network(*, learned):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(9, 64), nn.Linear(64, 64), nn.Linear(64, 64), nn.Linear(64, 3))
    for layer in model[1:3] if learned else ():
        layer.weight.data += 0.05 * torch.randn(64, 1) * torch.randn(64)
    return model


@pytest.mark.parametrize(
    ("learned", "stated", "pretrained"),
    [(False, None, False), (True, None, True), (True, False, False), (True, True, True)],
)
def test_a_pretrained_model_and_its_new_layers_are_detected(learned, stated, pretrained):
    probe = probe_model(network(learned=learned), pretrained=stated)
    assert (probe.pretrained, probe.new_parameters) == (pretrained, ["3.weight", "3.bias"] if pretrained else [])


def test_the_weight_scale_is_that_of_the_matrices_without_embeddings():
    probe = probe_model(network(learned=False), pretrained=None)
    assert (probe.matrices, probe.weight_scale) == (3, pytest.approx(1 / math.sqrt(3 * 64), rel=0.03))


def test_a_model_without_matrices_gets_the_defaults():
    assert probe_model(nn.LayerNorm(3), pretrained=None) == RateProbe()
