"""`async_mean` with signs among simulated ranks."""

import json
import random

import pytest
import torch
from torch import nn

from structlearn import methods, prepare
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange.compressed import mean_transport
from structlearn.hpc.exchange.compressed.codecs import CODECS
from structlearn.hpc.exchange.messages import flat_weights
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.schedule_free.optimizer import ScheduleFreeAdamW
from tests.support.mean_ranks import NUMEL, SIZES, Ranks


@pytest.fixture(autouse=True)
def _restore_clock(monkeypatch):
    monkeypatch.setattr(mean_transport, "clock", mean_transport.clock)


def sign_ranks(size, **options):
    return Ranks(size, compress="sign", **{"momentum": 0.9} | options)


@pytest.fixture
def _nearly_exact(monkeypatch):
    """Send 8 bits in place of signs, so that the formula can be compared with a closed form."""
    monkeypatch.setitem(CODECS, "sign", CODECS["int8"])


def saved(exchange, key):
    return exchange.state_dict()["sign_mean"][key].double().view(-1)[:NUMEL].to(torch.get_default_device())


def assert_nothing_is_lost(ranks):
    kept = sum(saved(each, "to_rest") - saved(each, "own_coast") for each in ranks.exchanges)
    torch.testing.assert_close(ranks.weights.sum(0) + kept, ranks.made, rtol=0, atol=2e-3)


def set_momentum(exchange, momentum):
    exchange._optimizer.param_groups[0]["momentum"] = momentum


def move_steadily(ranks, ticks, velocity=1.0):
    for _ in range(ticks):
        ranks.tick(dict.fromkeys(range(len(ranks.models)), torch.full_like(ranks.made, velocity)))


@pytest.mark.parametrize("size", [2, 3, 7])
def test_no_step_is_lost_or_counted_twice_in_any_order_and_with_any_momentum(size, monkeypatch):
    monkeypatch.setattr(flat_weights, "CPU_CHUNK_NUMEL", 512)
    monkeypatch.setattr(mean_transport, "MAX_BACKLOG", 2)
    ranks, draw = sign_ranks(size, seed=size, delay_s=0.0005), random.Random(size)
    for events in (300, 1, 0, 7, 60, 60):
        for _ in range(events):
            ranks.now += draw.random()
            if draw.random() < 0.3:
                set_momentum(draw.choice(ranks.exchanges), draw.choice([0, 0.5, 0.85, 0.95, 1]))
                ranks.step(draw.randrange(size))
            else:
                draw.choice(ranks.exchanges).transport.progress()
        ranks.quiesce()
        assert_nothing_is_lost(ranks)
        assert all(torch.equal(each._state.anchor, ranks.exchanges[0]._state.anchor) for each in ranks.exchanges)
        if events == 7:  # which builds a new anchor
            ranks.models[0][0].detach().add_(1)
            ranks.made[: SIZES[0]] += 1
        ranks.resume()
    assert ranks.exchanges[0].counters.received > 1


@pytest.mark.usefixtures("_nearly_exact")
@pytest.mark.parametrize(("momentum", "lookahead"), [(0.9, 2.0), (0.5, 0.0), (0.0, 2.0)])
def test_the_weights_follow_momentum_on_the_mean_gradient(momentum, lookahead):
    ranks = sign_ranks(3, momentum=momentum, lookahead=lookahead)
    gradients = torch.randn(6, 3, NUMEL, generator=ranks.generator, dtype=torch.float64)
    own, velocity, position = 0, 0, 0
    for each in gradients:
        own = momentum * own + each
        ranks.tick(dict(enumerate(own)))
    for each in gradients[:-1]:
        velocity = momentum * velocity + each.mean(0)
        position = position + velocity
    ahead = lookahead * (velocity + gradients[-1] / 4) if momentum else 0
    expected = position + momentum * velocity + gradients[-1] + ahead
    torch.testing.assert_close(ranks.weights, expected, rtol=0, atol=0.15)
    ranks.quiesce()
    torch.testing.assert_close(ranks.weights, (ranks.made / 3).expand(3, -1), rtol=0, atol=0.1)


@pytest.mark.usefixtures("_nearly_exact")
def test_under_schedule_free_the_weights_hold_half_of_the_own_last_step():
    ranks = sign_ranks(3, momentum=0)
    for exchange in ranks.exchanges:
        exchange._optimizer = ScheduleFreeAdamW(exchange.model.parameters())
    steps = torch.randn(3, 3, NUMEL, generator=ranks.generator, dtype=torch.float64)
    for each in steps:
        ranks.tick(dict(enumerate(each)))
    torch.testing.assert_close(ranks.weights, steps[:-1].mean(1).sum(0) + steps[-1] / 2, rtol=0, atol=0.06)


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_the_error_of_the_signs_stays_within_two_steps_of_a_rank(momentum):
    ranks, own = sign_ranks(4, momentum=momentum), 0
    for _ in range(120):
        own = momentum * own + torch.stack([ranks.noise() for _ in range(4)])
        ranks.tick(dict(enumerate(own)))
    ranks.quiesce()
    assert (ranks.weights.mean(0) - ranks.made / 4).std() < 2 * own.std()


def test_a_round_sends_one_bit_a_weight_each_way():
    ranks = sign_ranks(4)
    move_steadily(ranks, 3)
    ranks.quiesce()
    assert ranks.exchanges[1].counters.bytes_sent == 3 * 3 * (4 + 33 + 33)


@pytest.mark.usefixtures("_nearly_exact")
def test_a_rank_that_was_stuck_catches_up_with_position_and_velocity():
    ranks = sign_ranks(3, lookahead=0.0)
    for _ in range(4 * mean_transport.MAX_BACKLOG):
        ranks.tick(dict.fromkeys(range(2), torch.ones_like(ranks.made)))
    assert ranks.exchanges[2].transport._arrivals.older_sum is not None
    ranks.quiesce()
    coasts = [each._state.coast.mean() for each in ranks.exchanges]
    assert coasts[2].item() == pytest.approx(coasts[0].item(), rel=0.2)


class KeepAll:
    def carry(self, name, value):
        return value


def nothing(ranks):
    return ranks


def cut(ranks):
    for exchange in ranks.exchanges:
        exchange.restructure(CutTransform(KeepAll(), {}))
    return ranks


def copy_weights(source, size):
    new = sign_ranks(size)
    for model, exchange in zip(new.models, new.exchanges, strict=True):
        for weight, values in zip(model, source.weights.mean(0).split(SIZES), strict=True):
            weight.detach().copy_(values)
        exchange.reset_to_model()
    new.quiesce()
    return new


def resume(ranks):
    new = copy_weights(ranks, 3)
    for exchange, old in zip(new.exchanges, ranks.exchanges, strict=True):
        exchange.load_state_dict(old.state_dict())
    return new


def resize(ranks):
    new = copy_weights(ranks, 2)
    for exchange in new.exchanges:
        exchange.inherit_states((each.state_dict() for each in ranks.exchanges), 3)
    return new


def lose_a_rank(ranks):
    new, survivors = copy_weights(ranks, 2), ranks.exchanges[1:]
    states = json.loads(json.dumps([each.state_for_survivors() for each in survivors]))
    for rank, exchange in enumerate(new.exchanges):
        exchange.load_state_dict(survivors[rank].state_after_rank_loss(states, rank, 3)[0])
    return new


@pytest.mark.usefixtures("_nearly_exact")
@pytest.mark.parametrize("event", [nothing, cut, resume, resize, lose_a_rank])
def test_the_velocity_is_kept(event):
    """The weights go on steadily, and lead by the lookahead. From rest, they would fall behind."""
    ranks = sign_ranks(3)
    move_steadily(ranks, 80)
    ranks.quiesce()
    ranks = event(ranks)
    ranks.resume()
    for tick in range(1, 5):
        move_steadily(ranks, 1)
        torch.testing.assert_close(ranks.weights, torch.full_like(ranks.weights, 82.05 + tick), rtol=0, atol=0.05)


def test_a_pause_without_a_change_keeps_the_anchor():
    ranks = sign_ranks(2)
    move_steadily(ranks, 3)
    before = ranks.exchanges[0]._state
    ranks.quiesce()
    ranks.resume()
    assert ranks.exchanges[0]._state is before


def test_a_change_during_a_pause_holds_at_once_and_is_not_extrapolated():
    ranks = sign_ranks(2)
    move_steadily(ranks, 2, velocity=0.0)
    ranks.quiesce()
    for parameter in (each for model in ranks.models for each in model):
        nn.init.ones_(parameter)
    ranks.resume()
    for _ in range(4):
        move_steadily(ranks, 1, velocity=0.0)
        assert (ranks.weights - 1).abs().max() < 1e-6


def test_weights_that_replace_the_model_start_at_rest():
    ranks = sign_ranks(2)
    move_steadily(ranks, 10)
    ranks.quiesce()
    before = ranks.weights
    for exchange in ranks.exchanges:
        exchange.reset_to_model()
    ranks.resume()
    move_steadily(ranks, 4, velocity=0.0)
    torch.testing.assert_close(ranks.weights, before)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_rounding_to_16_bits_is_not_sent_as_a_step(dtype):
    ranks, smallest = sign_ranks(4, dtype=dtype, start=1.5), torch.finfo(dtype).eps
    still = dict.fromkeys(range(4), 0 * ranks.made)
    for _ in range(8):  # each mean is a quarter of the smallest change that a weight can hold
        ranks.tick(still | {0: torch.full_like(ranks.made, smallest)})
        ranks.tick(still)
    move_steadily(ranks, 40, velocity=0.0)
    ranks.quiesce()
    assert (ranks.weights == 1.5 + 2 * smallest).all()


def test_it_keeps_eight_bytes_a_weight_more_than_the_anchor_and_the_offset():
    state = sign_ranks(2, dtype=torch.float32).exchanges[0]._state
    assert sum(each.nbytes for each in vars(state).values()) == (4 + 2 + 8) * NUMEL


@pytest.mark.parametrize("pruning", ["scalp", "norm", "bn_lasso"])
def test_pruning_that_waits_for_units_to_vanish_is_refused(pruning):
    values = {"model": {"name": "mlp", "norm": "batch"}, "pruning": {"name": pruning}}
    check_config(validate_config(values | {"exchange": {"name": "async_mean"}}), None, 2)
    with pytest.raises(ConfigError, match=r"exchange\.compress: sign .* int4"):
        check_config(validate_config(values | {"exchange": {"name": "async_mean", "compress": "sign"}}), None, 2)


def test_it_is_refused_in_a_users_loop_too():
    model = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))
    with pytest.raises(ValueError, match=r"sign .* int4"):
        prepare(model, methods.scalp(), methods.async_mean(compress="sign"), example=torch.zeros(2, 4))
