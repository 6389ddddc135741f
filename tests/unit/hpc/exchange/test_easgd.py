"""Elastic averaging against its definition: by hand, in matrices, and under messages that take their time."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.sections.exchange import Downpour, Easgd, Sync, count_workers
from structlearn.hpc.exchange import easgd
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.parameter_server import NUM_REQUEST_SLOTS
from structlearn.hpc.exchange.study import mixing_matrices
from structlearn.hpc.runtime.errors import ConfigError, RankTimeoutError
from tests.support import channel, masters


def build(**keys):
    return lambda comm, model, agenda: easgd.build_easgd(
        comm, model, Easgd(**{"tau": 3, "consensus_every": None, **keys}), agenda, seed=0, deadline_s=masters.DEADLINE_S
    )


def flat(values):
    return torch.cat([value.detach().flatten() for value in values]).double().numpy()


def test_the_moving_rate_is_what_was_asked_for_or_what_the_authors_chose():
    assert easgd.moving_rate(Easgd(tau=1), 4) == 0.9 / 4
    assert easgd.moving_rate(Easgd(tau=1, alpha=0.3), 4) == 0.3


def test_alone_all_of_it_is_plain_sgd():
    for mode in ("sync", "async"):
        model, plain = masters.net(1), masters.net(1)
        strategy = build(mode=mode, tau=1)(SingleProcess(), model, PauseSchedule(5, 2, 1))
        ended = masters.train(strategy, model, epochs=2)
        assert (ended.steps, ended.pauses) == (10, 6)
        for step in range(1, 11):
            masters.make_step(plain, 0, step)
        np.testing.assert_array_equal(masters.numbers(model), masters.numbers(plain))
        with strategy.consensus():
            np.testing.assert_array_equal(masters.numbers(model), masters.numbers(plain))
        assert (strategy.counters.sent, strategy.counters.mass) == (0, 1.0)


# --- synchronous ---------------------------------------------------------------------------------------------


def in_step(size, steps, scale=1.0, **keys):
    """Return each rank's (model, strategy) after some steps."""

    def body(comm):
        model = masters.net(comm.rank)
        strategy = build(mode="sync", **keys)(comm, model, PauseSchedule(10**6, None, size))
        strategy.resume(0, 0)
        for step in range(1, steps + 1):
            masters.make_step(model, comm.rank, step, scale)
            strategy.after_step(step)
        return model, strategy

    return channel.together(channel.World(size), body)


@pytest.mark.parametrize(("size", "tau", "alpha"), [(2, 1, None), (3, 2, 0.2), (4, 5, 0.25)])
def test_sync_is_the_product_of_the_matrices(size, tau, alpha):
    steps = 11
    ended = in_step(size, steps, tau=tau, alpha=alpha)
    state = np.stack([masters.numbers(masters.net(rank)) for rank in (0, *range(size))])
    ticks = mixing_matrices.Easgd(size, tau, alpha or 0.9 / size).ticks()
    count = len(masters.weights(ended[0][0]))
    for step in range(1, steps + 1):
        tick = next(ticks)
        for rank in range(size):
            state[1 + rank, :count] += masters.update(rank, step, count)
        tick.mix_(state)
    for rank, (model, strategy) in enumerate(ended):
        np.testing.assert_allclose(masters.numbers(model), state[1 + rank], rtol=1e-12)
        np.testing.assert_allclose(flat(strategy._center), state[0], rtol=1e-12)
        assert strategy.counters.sent == strategy.counters.received == steps // tau
        assert strategy.counters.bytes_sent == steps // tau * 8 * state.shape[1]


def test_sync_by_hand():
    ((first, strategy), (second, _)) = in_step(2, 1, scale=0.0, tau=1, alpha=0.25)
    a, b = (masters.numbers(masters.net(rank)) for rank in range(2))  # the center is where rank 0 is
    np.testing.assert_allclose(masters.numbers(first), a, rtol=1e-15)
    np.testing.assert_allclose(masters.numbers(second), b + 0.25 * (a - b), rtol=1e-15)
    np.testing.assert_allclose(flat(strategy._center), a + 0.25 * (b - a), rtol=1e-15)


def test_sync_keeps_the_center_the_same_on_all_ranks_bit_for_bit():
    ended = in_step(4, 9, tau=2)
    for _, strategy in ended[1:]:
        for own, first in zip(strategy._center, ended[0][1]._center, strict=True):
            assert torch.equal(own, first)


def test_sync_conserves_the_sum_without_gradients():
    ended = in_step(3, 40, scale=0.0, tau=1)
    before = sum(masters.numbers(masters.net(rank)) for rank in (0, 0, 1, 2))
    after = flat(ended[0][1]._center) + sum(masters.numbers(model) for model, _ in ended)
    np.testing.assert_allclose(after, before, rtol=1e-13)


def test_sync_evaluates_its_center_and_resumes_from_its_state():
    def body(comm):
        model = masters.net(comm.rank)
        strategy = build(mode="sync", tau=2)(comm, model, PauseSchedule(10**6, None, 2))
        strategy.resume(0, 0)
        for step in range(1, 4):
            masters.make_step(model, comm.rank, step)
            strategy.after_step(step)
        own = masters.numbers(model)
        with strategy.consensus():
            assert np.array_equal(masters.numbers(model), flat(strategy._center))
        assert np.array_equal(masters.numbers(model), own)
        again = masters.net(99)
        again.load_state_dict(model.state_dict())
        resumed = build(mode="sync", tau=2)(comm, again, PauseSchedule(10**6, None, 2))
        resumed.load_state_dict(strategy.state_dict())
        resumed.resume(0, 3)
        for step in range(4, 9):
            for its, network in ((strategy, model), (resumed, again)):
                masters.make_step(network, comm.rank, step)
                its.after_step(step)
        assert np.array_equal(masters.numbers(model), masters.numbers(again))
        assert np.array_equal(flat(strategy._center), flat(resumed._center))
        assert vars(strategy.counters).keys() == vars(resumed.counters).keys()

    channel.together(channel.World(2), body)


# --- asynchronous --------------------------------------------------------------------------------------------


class Played(masters.Replay):
    """The definition: d = a (x - w_0) moves both; statistics are means of both's old ones."""

    alpha: float

    def send_request(self, worker):
        return self.w[worker].copy()

    def handle_request(self, request):
        reply = np.concatenate([self.alpha * (request - self.center)[: self.size], self.center[self.size :]])
        self.center += self.alpha * (request - self.center)
        return reply

    def apply_reply(self, worker, reply):
        self.w[worker, : self.size] -= reply[: self.size]
        self.w[worker, self.size :] += self.alpha * (reply[self.size :] - self.w[worker, self.size :])


@pytest.mark.parametrize("own", [False, True])
@pytest.mark.parametrize(("workers", "tau", "alpha"), [(2, 1, 0.4), (3, 2, None)])
def test_one_at_a_time_it_is_the_product_of_the_matrices(workers, tau, alpha, own):
    draw = np.random.default_rng(3)
    schedule = [int(awake) for awake in draw.integers(workers, size=30)]
    keys = {"tau": tau, "alpha": alpha, "progress": "inline", "master": "own" if own else "beside"}
    ended = masters.one_at_a_time(workers + own, build(**keys), schedule, own=own)
    ranks = [worker + own for worker in range(workers)]
    state = np.stack([masters.numbers(masters.net(rank)) for rank in (0, *ranks)])
    reference = mixing_matrices.AsynchronousEasgd(workers, tau, alpha or 0.9 / workers, np.random.default_rng(3))
    masters.apply_schedule(reference, schedule, ranks, state, len(masters.weights(ended[0].model)))
    np.testing.assert_allclose(ended[0].strategy._center.numpy(), state[0], rtol=1e-12)
    for worker, rank in enumerate(ranks):
        np.testing.assert_allclose(masters.numbers(ended[rank].model), state[1 + worker], rtol=1e-12)


@pytest.mark.parametrize("progress", ["thread", "inline"])
@pytest.mark.parametrize(("size", "master"), [(2, "beside"), (4, "beside"), (2, "own"), (4, "own")])
def test_late_replies_do_what_the_definition_says(size, master, progress):
    workers = size - (master == "own")
    ended = masters.many(size, build(tau=2, master=master, progress=progress), seed=size, workers=workers)
    Played.alpha = 0.9 / workers
    played = masters.replay_run(Played, ended, seed=size, tau=2)
    np.testing.assert_allclose(ended[0].strategy._center.numpy(), played.center, rtol=1e-11)
    for rank, each in enumerate(ended):
        np.testing.assert_allclose(masters.numbers(each.model), played.w[rank], rtol=1e-10, atol=1e-12)
    assert [each.strategy.counters.mass for each in ended] == [1.0] + [0.0] * (size - 1)
    assert sum(each.steps for each in ended) >= 2 * 20 * workers
    assert (ended[0].steps == 0) == (master == "own")


@pytest.mark.parametrize("master", ["beside", "own"])
def test_the_sum_of_weights_and_center_is_conserved_without_gradients(master):
    size = 3
    ended = masters.many(
        size, build(tau=1, alpha=0.6, master=master), scale=0.0, slow=0.001, workers=size - (master == "own")
    )
    count = len(masters.weights(ended[0].model))
    workers = [each for each in ended if each.strategy.is_worker]
    before = sum(masters.weights(masters.net(each.strategy.comm.rank)) for each in workers)
    before += masters.weights(masters.net(0))
    after = sum(masters.weights(each.model) for each in workers) + ended[0].strategy._center.numpy()[:count]
    np.testing.assert_allclose(after, before, rtol=1e-12)
    for each in ended:  # means of what was there at the start, however late they came
        everything = np.stack([masters.statistics(masters.net(rank)) for rank in range(size)])
        found = masters.statistics(each.model)
        assert (everything.min(0) - 1e-12 <= found).all()
        assert (found <= everything.max(0) + 1e-12).all()


def test_an_exchange_that_is_due_while_another_is_in_flight_is_skipped_and_counted():
    world = channel.World(2)
    world.held = {(1, 0)}
    asked, free = [], []

    def body(comm):
        model = masters.net(comm.rank)
        strategy = build(tau=2, progress="inline")(comm, model, PauseSchedule(10**6, None, 2))
        strategy.events = asked if comm.rank == 1 else []
        strategy.resume(0, 0)
        if comm.rank == 1:
            for step in range(1, 9):
                strategy.after_step(step)
            assert (strategy.counters.sent, strategy.counters.skipped) == (1, 3)
            world.held = set()
            while not strategy._transport.can_send():
                strategy._transport.progress()
                strategy._apply_received()
            free.append(True)
        while not free:
            strategy._transport.progress()
        return strategy.counters

    counters = channel.together(world, body)
    assert asked == [("request", 2), ("reply", 8)]
    assert (counters[1].sent, counters[1].received) == (1, 1)


def test_the_server_holds_few_messages_however_many_workers_ask():
    ended = masters.many(9, build(tau=1, progress="inline"), slow=0.0005, epochs=1)
    transport = ended[0].strategy._transport
    assert len(transport._empty) + len(transport._replies) + len(transport._posted) == NUM_REQUEST_SLOTS
    assert {worker for worker, _ in transport.server.events} == set(range(9))


def test_a_server_that_does_not_respond_is_named():
    world = channel.World(2)
    world.held = {(1, 0)}

    def body(comm):
        strategy = easgd.build_easgd(
            comm, masters.net(0), Easgd(tau=1), PauseSchedule(10**6, None, 2), seed=0, deadline_s=masters.DEADLINE_S
        )
        strategy.resume(0, 0)
        strategy.after_step(1)
        channel.shorten_deadline(strategy, 0.2)
        with pytest.raises(RankTimeoutError, match=r"report its progress|rank 0, the parameter server") as found:
            strategy.quiesce() if comm.rank else strategy._transport._poll_until(
                lambda: False, lambda: None, "report its progress"
            )
        strategy._transport.abandon()
        return str(found.value)

    assert "rank 0, the parameter server" in channel.together(world, body)[1]


def test_the_consensus_model_is_the_center_and_the_state_holds_it():
    for strategy, resumed in masters.train_and_resume(3, build(tau=2)):
        assert resumed.counters == replace(strategy.counters, seconds_blocked=resumed.counters.seconds_blocked)


# --- what cannot be ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("ranks", "exchange", "message"),
    [
        (1, {"name": "easgd", "master": "own"}, "take two, or beside"),
        (1, {"name": "downpour", "master": "own"}, "take two, or beside"),
        (4, {"name": "easgd", "mode": "sync", "master": "own"}, "exchange.master: own is for a master"),
        (4, {"name": "easgd", "mode": "sync", "progress": "inline"}, "exchange.progress: inline is for a master"),
        (4, {"name": "easgd", "mode": "sync", "alpha": 0.3}, "use 1 / 4 or less"),
        (4, {"name": "easgd", "mode": "sync", "alpha": 0.25}, None),
        (1, {"name": "easgd", "mode": "sync", "alpha": 1}, None),
        (4, {"name": "easgd", "alpha": 1}, None),
        (2, {"name": "easgd", "master": "own"}, None),
        (2, {"name": "downpour", "master": "own", "progress": "inline"}, None),
        (4, {"name": "sync"}, None),
    ],
)
def test_what_does_not_go_together_is_said_before_a_rank_starts(ranks, exchange, message, tmp_path):
    tau = {} if exchange["name"] == "sync" else {"tau": 4}
    config = validate_config({"run_dir": str(tmp_path / "run"), "exchange": {**exchange, **tau}})
    if message is None:
        check_config(config, ranks, ranks)
    else:
        with pytest.raises(ConfigError, match=message):
            check_config(config, ranks, ranks)


def test_a_server_on_a_rank_of_its_own_does_not_train():
    assert [count_workers(Easgd(tau=1, master="own"), ranks) for ranks in (1, 2, 5)] == [1, 1, 4]
    assert count_workers(Downpour(tau=1, master="own"), 3) == 2
    assert count_workers(Downpour(tau=1), 3) == count_workers(Easgd(tau=1), 3) == count_workers(Sync(), 3) == 3


@pytest.mark.parametrize("master", ["beside", "own"])
def test_the_consensus_error_is_measured_without_the_server(master):
    """All ranks record the same errors. On a busy machine, two epochs may end before the first measurement does."""
    make = build(tau=100, master=master, consensus_every=5)
    ended = masters.many(3, make, workers=3 - (master == "own"), epochs=10)
    told = [each.strategy.consensus_errors for each in ended]
    assert told[0] == told[1] == told[2]
    assert told[0]
    steps = max(each.steps for each in ended)
    for step, error in told[0]:
        assert 0 < step <= steps
        assert error > 0
