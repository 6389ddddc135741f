"""Several sizes from one training loop."""

import io

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods
from structlearn.arguments.sizes import find_size, parse_size
from structlearn.torch_utils.flop_count import count_flops

SIZES = [0.5, 0.25, 0.1]
X = torch.randn(60, 16, 8, generator=torch.Generator().manual_seed(0))
Y = X[..., :3].argmax(-1)
FULL = 2 * 11 * 40


def prepared(*others):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 40), nn.BatchNorm1d(40), nn.ReLU(), nn.Linear(40, 3))
    run = structlearn.prepare(model, methods.budget(sizes=SIZES), *others, example=X[0], steps=60)
    run.optimizer()
    return run


def train(run, steps):
    for step in steps:
        run.loss(run.model(X[step]), Y[step]).backward()
        run.active_optimizer.step()
        run.active_optimizer.zero_grad()


def assert_same(one, other):
    torch.testing.assert_close(one.state_dict(), other.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("others", [(), (methods.auto(),), (methods.ema(),)], ids=["sgd", "auto", "ema"])
@pytest.mark.usefixtures("last_batch_only")
def test_each_size_is_the_export_after_its_last_step_also_in_a_resumed_loop(others):
    whole, exported, file = prepared(*others), [], io.BytesIO()
    for start in (0, 20, 40):
        train(whole, range(start, start + 3))
        if start == 40:
            torch.save(whole.state_dict(), file)
        train(whole, range(start + 3, start + 20))
        exported.append(whole.export_model())
    resumed, state = prepared(*others), torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    resumed.load_state_dict(state)
    resumed.load_state_dict(state)
    train(resumed, range(43, 60))
    for size, model in zip(SIZES, exported, strict=True):
        assert size * FULL - 22 < count_flops(model, X[0]) <= size * FULL
        nn.init.zeros_(whole.export_model(size=size)[0].weight)  # a copy
        assert_same(whole.export_model(size=size), model)
        assert_same(resumed.export_model(size=size), model)


def test_a_size_that_is_exported_before_its_first_cut_is_cut_at_once():
    run = prepared()
    train(run, range(20))
    assert 0.25 * FULL < count_flops(run.export_model(), X[0]) <= 0.5 * FULL
    with pytest.warns(UserWarning, match="is cut at once"):
        assert count_flops(run.export_model(size=0.25), X[0]) <= 0.25 * FULL


def test_a_size_must_be_one_whose_turn_has_come():
    with pytest.raises(ValueError, match=r"give one of 0\.5, 0\.25, 0\.1"):
        prepared().export_model(size=0.3)
    with pytest.raises(ValueError, match="begins after step 20"):
        prepared().export_model(size="25 %")
    with pytest.raises(ValueError, match="has no sizes"):
        structlearn.prepare(nn.Linear(2, 2)).export_model(size=0.5)


@pytest.mark.parametrize(
    ("measure", "given", "other"),
    [("flops", "1.1M", 1_100_000), ("parameters", 500, "0.5k"), ("latency", "300us", ".3ms")],
)
def test_a_size_is_found_in_any_spelling(measure, given, other):
    sizes = [parse_size(measure, 0.5), parse_size(measure, given)]
    assert find_size(sizes, other) == find_size(sizes, sizes[1].as_option) == 1
