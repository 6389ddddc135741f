"""PowerSGD among ranks that are threads of this process, against the paper's algorithm written by hand."""

import copy

import pytest
import torch
from torch import nn

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.method_checks import method_problems
from structlearn.hpc.config.checks.training_checks import record_problems
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange import PauseSchedule, build_exchange, powersgd
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.structure import Plan, Structure
from tests.support.averaging_ranks import together

pytestmark = pytest.mark.device_ci

# Its ranks poison values in flight, and check that all start the same means in the same order.

SHAPES = {"tall": (24, 10), "twin": (24, 10), "wide": (9, 4, 3, 3), "table": (1, 12, 20), "thin": (3, 40), "bias": (7,)}
MATRICES = ("tall", "twin", "wide", "table")


@pytest.fixture(autouse=True)
def several_buckets(monkeypatch):
    monkeypatch.setattr(powersgd, "MIN_BUCKET_NUMEL", 60)


def weights(dtype=torch.float64):
    return nn.ParameterDict([(name, torch.zeros(shape, dtype=dtype)) for name, shape in SHAPES.items()])


def build(comm, model, **options):
    config = validate_config({"exchange": {"name": "sync", "compress": "powersgd", "rank": 2, **options}})
    return build_exchange(config, comm, model, None, PauseSchedule(100, None, comm.size))


def drawn(model, step, rank):
    generator = torch.Generator().manual_seed(100 * step + rank)
    return {
        name: torch.randn(each.shape, dtype=each.dtype, generator=generator) for name, each in model.named_parameters()
    }


def backward(model, gradients):
    parameters = dict(model.named_parameters())
    torch.autograd.backward([parameters[name] for name in gradients], [each.clone() for each in gradients.values()])


def step(strategy, *passes):
    """Return the gradients that a step gets after these backward passes."""
    for number, gradients in enumerate(passes, 1):
        strategy.before_backward(last=number == len(passes))
        backward(strategy.model, gradients)
    strategy.after_backward()
    used = {name: each for name, each in strategy.model.named_parameters() if each.grad is not None}
    found = {name: each.grad.clone() for name, each in used.items()}
    assert all(each.grad.stride() == each.stride() for each in used.values())
    strategy.model.zero_grad()
    return found


def own(strategy):
    return copy.deepcopy(strategy.state_dict()["powersgd"])


def mean(dicts):
    return {name: sum(each[name] for each in dicts) / len(dicts) for name in dicts[0]}


def added(dicts):
    return {name: sum(each.get(name, 0) for each in dicts) for name in dicts[0]}


def gram_schmidt(p):
    p = p.clone()
    for column in range(p.shape[1]):
        p[:, column] -= p[:, :column] @ (p[:, :column].T @ p[:, column])
        p[:, column] /= p[:, column].norm()
    return p


def paper(gradients, q):
    """Algorithms 1 and 2 of Vogels et al. 2019 for one matrix, whose gradients are given by step and worker."""
    errors = [0] * len(gradients[0])
    for of_step in gradients:
        deltas = [gradient + error for gradient, error in zip(of_step, errors, strict=True)]
        p = gram_schmidt(sum(delta @ q for delta in deltas) / len(deltas))
        q = sum(delta.T @ p for delta in deltas) / len(deltas)
        errors = [delta - p @ (delta.T @ p).T for delta in deltas]
        yield p @ q.T


def as_tall(name, value):
    matrix = value.reshape(12 if name == "table" else len(value), -1)
    return matrix if name in {"tall", "twin"} else matrix.T


@pytest.mark.parametrize(("direct", "channels_last"), [(True, False), (False, True)])
def test_steps_follow_the_paper_and_are_the_same_on_all_ranks(direct, channels_last):
    def body(comm):
        model = weights().to(memory_format=torch.channels_last) if channels_last else weights()
        strategy = build(comm, model, bucket_mb=0.001)
        first = own(strategy)["q"]
        return first, [step(strategy, drawn(model, number, comm.rank)) for number in range(5)], strategy.counters

    (first, steps, counters), *others = together(3, body, direct=direct)
    for _, of_other, _ in others:
        torch.testing.assert_close(of_other, steps, rtol=0, atol=0)
    given = [[drawn(weights(), number, rank) for rank in range(3)] for number in range(5)]
    for name in MATRICES:
        expected = paper(
            [[as_tall(name, each[name]) for each in of_step] for of_step in given], first[name].flatten(1).T
        )
        torch.testing.assert_close([as_tall(name, each[name]) for each in steps], list(expected))
    for name in ("thin", "bias"):
        torch.testing.assert_close([each[name] for each in steps], [mean(of_step)[name] for of_step in given])
    assert counters.bytes_sent == 5 * 8 * (2 * (34 + 34 + 45 + 32) + 120 + 7)


def test_first_factors_are_sent_during_the_last_backward_pass():
    def body(comm):
        strategy, started = build(comm, model := weights()), []
        for last in (False, True):
            strategy.before_backward(last=last)
            backward(model, drawn(model, 0, comm.rank))
            started.append(len(comm.started))
        strategy.after_backward()
        return [*started, len(comm.started)]

    assert together(2, body) == [[0, 2, 6]] * 2


@pytest.mark.parametrize(
    ("dtype", "payload", "tolerance"),
    [
        (torch.float64, "float32", 1e-12),
        (torch.complex64, "float32", 1e-4),
        (torch.float32, "bfloat16", 0.1),
        (torch.bfloat16, "float32", 0.1),
    ],
)
def test_no_gradient_is_lost_if_it_is_accumulated_late_or_missing_on_a_rank(dtype, payload, tolerance):
    def body(comm):
        strategy, given, applied = build(comm, model := weights(dtype), payload=payload), [], []
        for number in range(4):
            passes = [drawn(model, 10 * number + part, comm.rank) for part in range(3)]
            for each in passes if comm.rank == number % 2 else ():
                del each["table"], each["bias"]
            strategy.before_backward(last=False)
            backward(model, passes[0])
            strategy.before_backward(last=True)
            backward(model, passes[1])
            applied.append(step(strategy, passes[2]))
            given += passes
        assert all(each.dtype == dtype for each in applied[0].values())
        return given, applied, own(strategy)["residuals"]

    given, applied, residuals = zip(*together(2, body), strict=True)
    for name in SHAPES:
        expected = sum(each[name].to(torch.complex128) for of_rank in given for each in of_rank if name in each) / 2
        left = mean(residuals).get(name, 0)
        left = torch.view_as_complex(left) if dtype.is_complex and name in residuals[0] else left
        found = sum(each[name].to(torch.complex128) for each in applied[0]) + left
        torch.testing.assert_close(found, expected, rtol=0, atol=tolerance)


def test_a_layer_that_was_unused_gets_its_gradient_later():
    def body(comm):
        strategy = build(comm, weights())
        low_rank = torch.arange(24.0).double().outer(torch.arange(10.0))
        return [step(strategy, {"tall": factor * low_rank})["tall"] for factor in (0, 0, 1)], low_rank

    (found, low_rank), _ = together(2, body)
    torch.testing.assert_close(found, [0 * low_rank, 0 * low_rank, low_rank])


@pytest.mark.parametrize("direct", [True, False])
def test_a_layer_that_no_rank_has_used_gets_no_gradient_and_keeps_its_residual(direct):
    def body(comm):
        strategy = build(comm, model := weights())
        step(strategy, drawn(model, 0, comm.rank))
        before, gradients = own(strategy)["residuals"], drawn(model, 1, comm.rank)
        used = ["twin", "wide", "thin"] if comm.rank else ["twin"]
        return before, step(strategy, {name: gradients[name] for name in used}), own(strategy)["residuals"]

    before, found, after = zip(*together(2, body, direct=direct), strict=True)
    assert found[0].keys() == {"twin", "wide", "thin"}
    torch.testing.assert_close(*found, rtol=0, atol=0)
    for name in ("tall", "table"):
        assert mean(before)[name].any()
        torch.testing.assert_close(mean(after)[name], mean(before)[name])


def test_residuals_follow_the_loss_scale_and_forget_an_overflow():
    def body(comm, scales):
        strategy, found = build(comm, model := weights(torch.float32)), []
        for number, scale in enumerate(scales):
            strategy.loss_scale = scale
            gradients = {name: scale * each for name, each in drawn(model, number, comm.rank).items()}
            if number == 3 and comm.rank == 1:
                gradients["tall"][2, 3] = torch.inf
            found.append({name: each / scale for name, each in step(strategy, gradients).items()})
        return found

    scaled = together(2, lambda comm: body(comm, [1024.0, 1024.0, 2048.0, 2048.0, 1024.0]))[0]
    plain = together(2, lambda comm: body(comm, [1.0] * 5))[0]
    torch.testing.assert_close(scaled, plain, equal_nan=True, rtol=1e-4, atol=1e-4)
    assert [all(each.isfinite().all() for each in of_step.values()) for of_step in scaled] == [1, 1, 1, 0, 1]


@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_other_ranks_inherit_the_mean_residual(ranks):
    def before(comm):
        strategy = build(comm, model := weights())
        step(strategy, drawn(model, 0, comm.rank))
        return copy.deepcopy(strategy.state_dict()), step(strategy, drawn(model, 1, 0))

    def after(comm):
        strategy = build(comm, model := weights())
        strategy.inherit_states(iter(states), 4)
        return step(strategy, drawn(model, 1, 0))

    states, (expected, *_) = zip(*together(4, before), strict=True)
    if ranks == 1:  # it does not compress
        expected = added([drawn(weights(), 1, 0), mean([each["powersgd"]["residuals"] for each in states])])
    torch.testing.assert_close(together(ranks, after)[0], expected)


def test_residuals_and_warm_starts_are_cut_and_a_matrix_that_gets_thin_delivers_its_residual():
    models = [nn.Sequential(nn.Linear(30, 16), nn.ReLU(), nn.Linear(16, 12), nn.ReLU(), nn.Linear(12, 9)) for _ in "ab"]
    structures = [Structure(model, torch.zeros(2, 30)) for model in models]
    keep = [15, *range(12)]

    def body(comm):
        strategy = build(comm, model := models[comm.rank])
        step(strategy, drawn(model, 0, comm.rank))
        before, structure = own(strategy), structures[comm.rank]
        first, second = structure.widths
        strategy.restructure(CutTransform(structure.apply(Plan({first: tuple(keep), second: (0, 5, 7)})), {}))
        after = own(strategy)
        assert after["residuals"]["0.weight"].equal(before["residuals"]["0.weight"][keep])
        assert after["q"].keys() == {"0.weight"}
        assert after["q"]["0.weight"].equal(before["q"]["0.weight"][:, keep])
        found = step(strategy, {name: 0 * each for name, each in drawn(model, 1, 0).items()})
        assert own(strategy)["residuals"].keys() == {"0.weight"}
        strategy.reset_to_model()
        assert not own(strategy)["residuals"]["0.weight"].any()
        return before["residuals"], found

    residuals, (found, _) = zip(*together(2, body), strict=True)
    torch.testing.assert_close(found["2.weight"], mean(residuals)["2.weight"][[0, 5, 7]][:, keep])


def test_a_single_rank_keeps_its_gradients():
    strategy = build(SingleProcess(), model := weights())
    torch.testing.assert_close(step(strategy, drawn(model, 0, 0)), drawn(model, 0, 0), rtol=0, atol=0)
    assert strategy.counters.bytes_sent == 0


def test_bf16_is_the_payload_bfloat16():
    def body(comm, **options):
        strategy = build(comm, model := weights(torch.float32), rank=4, **options)
        return step(strategy, drawn(model, 0, comm.rank)), strategy.counters.bytes_sent

    one = together(2, lambda comm: body(comm, compress="bf16"))
    other = together(2, lambda comm: body(comm, compress="none", payload="bfloat16"))
    torch.testing.assert_close(one, other, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("sections", "key"),
    [
        ({"exchange": {"name": "sync", "rank": 2}}, "exchange.rank"),
        ({"exchange": {"name": "sync", "compress": "bf16", "payload": "float16"}}, "exchange.compress"),
        ({"exchange": {"name": "sync", "compress": "powersgd"}, "record": {"noise_every": 5}}, "record.noise_every"),
    ],
)
def test_options_that_would_be_ignored_are_refused(sections, key):
    config = validate_config(sections)
    (problem,) = [*method_problems(config, 2), *record_problems(config, 2)]
    assert problem.startswith(f"{key}: got")
