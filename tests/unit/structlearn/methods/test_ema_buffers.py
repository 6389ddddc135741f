"""EMA and SWA of models with constants, spectral norm, and uncommon dtypes."""

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import structlearn
from structlearn import methods as m
from structlearn.landscape import line
from structlearn.torch_utils.batch_norm_statistics import recompute_batch_norm_statistics
from tests.support.buffered import Buffered, assert_constants, assert_normalized

INPUTS, CLASSES = torch.randn(32, 64, generator=torch.Generator().manual_seed(0)), torch.arange(32) % 10
AVERAGES = [m.ema(decay=0.9), m.swa(steps=20, start=0.1)]


@pytest.mark.parametrize("method", AVERAGES, ids=["ema", "swa"])
def test_constants_keep_their_bits_and_spectral_norms_fit_the_averaged_weights(method):
    run = structlearn.prepare(Buffered(), method, batches=[(INPUTS, CLASSES)])
    optimizer = run.optimizer(torch.optim.Adam, lr=0.05)
    for _ in range(20):
        run.loss(run.model(INPUTS), CLASSES).backward()
        optimizer.step()
        optimizer.zero_grad()
    averaged = run.export_model()
    assert_constants(averaged.state_dict())
    assert_normalized(averaged.state_dict())
    torch.testing.assert_close(torch.linalg.matrix_norm(averaged.second.weight, 2), torch.tensor(1.0))
    assert not averaged.level.equal(run.model.level), "a statistic is averaged"


def test_spectral_norms_fit_the_weights_between_two_models():
    first, second = Buffered(), Buffered()
    first.fixed = second.fixed = None  # a landscape takes finite weights only
    line(first, second).move(0.5)
    assert_normalized(first.state_dict())


class Drifting(nn.Module):
    """A weight that the test sets, its tied twin, a buffer that follows it, a cache that grows, and a sparse matrix."""

    def __init__(self, dtype):
        super().__init__()
        self.weight = self.twin = nn.Parameter(torch.zeros(2, dtype=dtype))
        self.register_buffer("statistic", torch.zeros(2, dtype=dtype))
        self.register_buffer("cache", torch.zeros(1))
        self.register_buffer("graph", torch.eye(2).to_sparse())


def averaged_over(values, dtype, method):
    run = structlearn.prepare(Drifting(dtype), method)
    optimizer = run.optimizer(torch.optim.SGD, lr=0.0)
    run.model.weight.grad = torch.zeros_like(run.model.weight)
    for step, value in enumerate(values):
        run.model.weight.data.fill_(value)
        run.model.statistic.fill_(value)
        run.model.cache = torch.arange(1.0 + min(step, 3))
        optimizer.step()
    return run


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64, torch.complex64], ids=str)
def test_a_slow_average_is_that_of_exact_arithmetic_in_any_dtype(dtype):
    unit = {torch.complex64: 1 + 2j, torch.float64: 1 + 1e-10}.get(dtype, 1.0)
    values, expected = [unit] * 1500 + [1.25 * unit] * 200, 0.0
    for steps, value in enumerate(values, 1):
        expected += (value - expected) * (1 - min(0.999, steps / (steps + 9)))
    plain = averaged_over(values, dtype, m.ema(decay=0.999)).export_model()
    tolerance = {torch.float64: 1e-13, torch.complex64: 1e-5}.get(dtype, 0.0)
    for found in plain.weight, plain.twin, plain.statistic:
        torch.testing.assert_close(found, torch.full((2,), expected, dtype=dtype), rtol=tolerance, atol=0)
    assert plain.cache.tolist() == [0, 1, 2, 3]


def test_the_state_of_an_earlier_version_loads_with_its_spoilt_constants_and_tied_names():
    run, resumed = (averaged_over([1.0, 2.0][:steps], torch.bfloat16, m.ema()) for steps in (2, 0))
    state = run.acting[0].state_dict()
    narrow = {name: value.bfloat16() for name, value in state["values"].items()}
    spoilt = {"twin": narrow["weight"], "statistic": torch.full((2,), torch.nan)}
    resumed.model.statistic.fill_(-torch.inf)
    resumed.acting[0].load_state_dict({"values": narrow | spoilt, "steps": 2})
    assert resumed.export_model().weight.equal(narrow["weight"])
    assert resumed.export_model().statistic.tolist() == [-torch.inf] * 2


def test_batch_norm_statistics_in_bfloat16_count_late_batches_too():
    norm = nn.BatchNorm1d(1).bfloat16()
    recompute_batch_norm_statistics(norm, [torch.full((2, 1), value).bfloat16() for value in [1.0] * 500 + [2.0] * 500])
    assert norm.running_mean.item() == 1.5


def test_swa_leaves_a_batch_norm_alone_that_is_frozen_after_the_mean_has_begun():
    model = nn.Sequential(nn.Linear(64, 10), nn.BatchNorm1d(10))
    run = structlearn.prepare(model, m.swa(steps=3, start=0.0), batches=[(INPUTS + 100, CLASSES)])
    optimizer = run.optimizer()
    for _ in range(3):
        run.loss(run.model(INPUTS), CLASSES).backward()
        optimizer.step()
        run.model[1].eval()
    assert run.export_model()[1].running_mean.equal(run.model[1].running_mean)


def test_an_average_that_was_stored_under_the_keys_of_a_wrapped_state_dict_is_loaded():
    run = structlearn.prepare(nn.Sequential(checkpoint_wrapper(nn.Linear(64, 10))), m.ema())
    run.optimizer()
    state = run.state_dict()
    state["acting"][0] = {"values": {key: value + 1 for key, value in state["model"].items()}, "steps": 5}
    run.load_state_dict(state)
    torch.testing.assert_close(run.export_model()[0].weight, run.model[0].weight + 1)
