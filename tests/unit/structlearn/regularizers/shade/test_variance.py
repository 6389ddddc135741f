"""SHADE's sums and gradient in float32, against the formulas in float64."""

import math

import pytest
import torch

from structlearn.regularizers.shade.variance import latent_variance

LAYOUTS = {
    "contiguous": lambda x: x,
    "channels_last": lambda x: x.contiguous(memory_format=torch.channels_last),
    "strided": lambda x: x[::2, :, :, :5],
    "one position": lambda x: x[:, :, :1, :1],
    "empty": lambda x: x[:0],
}


def drawn(seed, *shape):
    return torch.randn(*shape, generator=torch.Generator("cpu").manual_seed(seed), device="cpu")


@pytest.mark.parametrize("size", [0.01, 1, 100])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_sums_and_gradient_are_those_of_the_formulas(layout, size):
    y = LAYOUTS[layout](size * drawn(0, 6, 3, 9, 11)).requires_grad_()
    mean0, mean1 = drawn(1, 3, 2).unbind(1)
    found = latent_variance(y, 1, mean0, mean1)
    (gradient,) = torch.autograd.grad(found.loss + found.y.square().mean(), y)

    units = y.double().movedim(1, -1).flatten(0, -2)
    p0 = torch.exp(-units.relu())
    loss = (p0 * (units - mean0) ** 2 + (1 - p0) * (units - mean1) ** 2).sum() / max(1, len(units))
    (expected,) = torch.autograd.grad(loss + units.square().mean(), y)
    torch.testing.assert_close(found.loss, loss.float())
    torch.testing.assert_close(gradient, expected, rtol=1e-5, atol=1e-7)
    sums = torch.stack([p0, p0 * units, (1 - p0) * units]).sum(1)
    torch.testing.assert_close(
        torch.stack(found.moments), sums.float(), rtol=1e-5, atol=1e-6 * len(units) * max(1, size)
    )


def test_a_unit_that_is_never_positive_has_no_share_in_the_detection():
    y = -drawn(0, 70, 5).abs()
    moments = latent_variance(y, 1, drawn(1, 5), drawn(2, 5)).moments
    assert moments.p0.eq(70).all()
    assert not moments.p1_y.any()


def test_long_sums_are_exact():
    moments = latent_variance(torch.full_like(drawn(0, 1, 1, 1024, 1024), 0.1), 1, drawn(1, 1), drawn(2, 1)).moments
    assert moments.p0.item() == pytest.approx(2**20 * math.exp(-0.1), rel=1e-6)


@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_what_is_not_finite_stays_so_and_spoils_no_other_gradient(bad):
    y = drawn(0, 4, 3, 8, 8)
    y.view(-1)[0] = bad
    loss = latent_variance(y.requires_grad_(), 1, drawn(1, 3), drawn(2, 3)).loss
    (gradient,) = torch.autograd.grad(loss, y)
    assert not loss.isfinite()
    assert gradient.isfinite().view(-1).tolist() == [False] + [True] * (y.numel() - 1)
