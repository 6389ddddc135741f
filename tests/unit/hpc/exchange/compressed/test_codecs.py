"""The codecs against their definitions."""

import math

import numpy as np
import pytest
import torch

from structlearn.arguments.method_defaults import CODEC_BLOCK
from structlearn.hpc.exchange.compressed.codecs import CODECS

NAMES = list(CODECS)


def blocks(count=40, dtype=torch.float32):
    """Blocks with scales from 1e-9 to 10."""
    values = torch.randn(count, CODEC_BLOCK, generator=torch.Generator().manual_seed(0), dtype=dtype)
    return values * torch.logspace(-9, 1, count, dtype=dtype)[:, None]


def round_trip(name, values):
    return CODECS[name].decode(CODECS[name].encode(values))


@pytest.mark.parametrize(("name", "bits"), [("bf16", 16), ("int8", 8.125), ("int4", 4.03125), ("sign", 1.03125)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_number_takes_its_bits_and_encoding_leaves_it_alone(name, bits, dtype):
    values = blocks(dtype=dtype)
    rows = CODECS[name].encode(values)
    assert (rows.dtype, rows.shape) == (torch.uint8, (40, CODECS[name].block_bytes))
    assert 8 * rows.numel() == bits * values.numel()
    assert torch.equal(values, blocks(dtype=dtype))


def test_bf16_rounds_as_torch_does():
    assert torch.equal(round_trip("bf16", blocks()), blocks().bfloat16().float())


def test_int8_is_off_by_at_most_half_a_step():
    values = blocks()
    half_step = values.abs().amax(1, keepdim=True) / 254
    assert ((round_trip("int8", values) - values).abs() <= 1.0001 * half_step).all()


def test_int4_is_off_by_at_most_half_a_step_and_keeps_the_zeros_of_a_mask():
    values = blocks()
    values[:, ::3] = 0
    decoded, half_step = round_trip("int4", values), values.abs().amax(1, keepdim=True) / 14 * 2**0.25
    assert ((decoded - values).abs() <= 1.0001 * half_step).all()
    assert not decoded[:, ::3].any()


def test_sign_packs_as_numpy_does_and_has_the_scale_that_is_unbiased_for_normal_numbers():
    values = blocks()
    packed = np.packbits(values.numpy() < 0, axis=1, bitorder="little")
    assert np.array_equal(CODECS["sign"].encode(values)[:, 1:].numpy(), packed)
    decoded = round_trip("sign", values)
    ratios = decoded / (values.sign() * values.abs().mean(1, keepdim=True) * math.pi / 2)
    assert (ratios.log2().abs() <= 1.001 / 8).all()
    assert ((decoded * values).sum(1) / values.square().sum(1)).mean() == pytest.approx(1, abs=0.03)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("shape", ["normal", "constant", "heavy", "single"])
def test_the_error_is_shorter_than_the_block(name, shape):
    values = blocks()
    scales = values.abs().amax(1, keepdim=True)
    values = {
        "normal": values,
        "constant": scales.expand_as(values).clone(),
        "heavy": (values / scales) ** 5 * scales,
        "single": scales * (torch.arange(CODEC_BLOCK) == 7),
    }[shape]
    error, rows = values.clone(), torch.empty(len(values), CODECS[name].block_bytes, dtype=torch.uint8)
    CODECS[name].encode_with_feedback_(error, rows)
    assert torch.equal(error, values - CODECS[name].decode(rows))
    assert (error.double().norm(dim=1) < values.double().norm(dim=1)).all()


@pytest.mark.parametrize("name", NAMES)
def test_zeros_stay_zeros_and_bytes_of_zero_are_zeros(name):
    assert not round_trip(name, torch.zeros(2, CODEC_BLOCK)).any()
    assert not CODECS[name].decode(torch.zeros(2, CODECS[name].block_bytes, dtype=torch.uint8)).any()


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
def test_a_diverged_block_arrives_as_such_and_spoils_no_other(name, bad):
    values = blocks(3)
    values[1, 5] = bad
    decoded = round_trip(name, values)
    assert not decoded[1, 5].isfinite()
    assert torch.equal(decoded[::2], round_trip(name, blocks(3))[::2])


@pytest.mark.cpu  # a GPU sums in another order
@pytest.mark.parametrize(("logarithm", "code"), [(190.500005, 190), (190.50002, 191), (191.499995, 192)])
def test_the_scale_of_signs_breaks_ties_as_in_stored_runs(logarithm, code):
    values = torch.full((1, CODEC_BLOCK), 2 ** ((logarithm - 214) / 4) / (math.pi / 2))
    assert CODECS["sign"].encode(values)[0, 0] == code


def test_int4_sends_a_block_beyond_its_largest_step_in_the_right_direction():
    values = 1e6 * blocks()[-1:]
    assert torch.cosine_similarity(round_trip("int4", values), values) > 0.98
