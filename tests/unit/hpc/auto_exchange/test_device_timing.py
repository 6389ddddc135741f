"""The stand-ins on which the optimizer and the compression are timed."""

import pytest
import torch
from devices import ON_CUDA, rng_state

from structlearn.hpc.auto_exchange import step_timing
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.exchange_choice.candidates import CANDIDATES
from structlearn.hpc.config.exchange_choice.throughput_model import CODEC_S, codec_key
from structlearn.hpc.config.run_config import Config

pytestmark = pytest.mark.placed


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64, torch.complex64])
def test_every_compression_is_timed_without_touching_the_model_or_the_generator(dtype):
    parameters = [torch.nn.Parameter(torch.randn(shape, dtype=dtype)) for shape in ((40, 30), (40,), (8, 4, 3, 3), ())]
    before, state = [each.clone() for each in parameters], rng_state()
    timed = step_timing.measure_codecs(Config(), parameters, CANDIDATES, SingleProcess())
    assert timed.keys() == {codec_key(each.name, each.compress) for each in CANDIDATES if each.compress != "none"}
    assert timed.keys() <= CODEC_S.keys()
    assert min(*timed.values(), step_timing.measure_optimizer(parameters, adaptive=True)) > 0
    assert all(each.grad is None and torch.equal(each, old) for each, old in zip(parameters, before, strict=True))
    assert all(map(torch.equal, state, rng_state(), strict=True))


def test_a_large_model_has_a_bounded_sample():
    shapes = [(50_000, 4096), *[(4096, 4096), (4096,)] * 50]
    sample, scale = step_timing._stand_ins([torch.zeros(()).expand(shape) for shape in shapes])
    size = sum(each.numel() for each in sample)
    assert size <= (2**25 if ON_CUDA else 2**21)
    assert size * scale == pytest.approx(50_000 * 4096 + 50 * 4096 * 4097)


def test_powersgd_sends_two_factors_of_large_matrices_and_all_of_the_rest():
    assert step_timing.low_rank_size([torch.zeros(shape) for shape in ((100, 5, 10), (100,), (3, 3))]) == 600 + 109
