"""Downpour against its definition: in matrices, and under messages that take their time."""

import numpy as np
import pytest
import torch

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.sections.exchange import Downpour as DownpourConfig
from structlearn.hpc.exchange.downpour import DownpourStrategy
from structlearn.hpc.exchange.messages.exchanged_tensors import float_buffers
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.study import mixing_matrices
from tests.support import channel, masters


def build(**keys):
    return lambda comm, model, agenda: DownpourStrategy(
        comm,
        model,
        DownpourConfig(**{"tau": 3, "consensus_every": None, "updates": "sum", **keys}),
        agenda,
        seed=0,
        deadline_s=masters.DEADLINE_S,
    )


def test_alone_it_is_plain_sgd():
    model, plain = masters.net(1), masters.net(1)
    strategy = build(tau=1)(SingleProcess(), model, PauseSchedule(5, 2, 1))
    ended = masters.train(strategy, model, epochs=2)
    assert (ended.steps, ended.pauses) == (10, 6)
    for step in range(1, 11):
        masters.make_step(plain, 0, step)
    np.testing.assert_array_equal(masters.numbers(model), masters.numbers(plain))
    assert (strategy.counters.sent, strategy.counters.mass) == (0, 1.0)


def test_one_worker_with_a_server_is_plain_sgd():
    """Nobody else moves the center: it follows the worker, and gives back what it got."""
    _, worker = masters.many(2, build(tau=2, master="own"), workers=1)
    plain = masters.net(1)
    for step in range(1, worker.steps + 1):
        masters.make_step(plain, 1, step)
    # the center starts as rank 0's weights
    came_from = masters.weights(masters.net(0)) - masters.weights(masters.net(1))
    expected = masters.weights(plain) + came_from
    np.testing.assert_allclose(masters.weights(worker.model), expected, rtol=1e-11, atol=1e-12)


@pytest.mark.parametrize("own", [False, True])
@pytest.mark.parametrize(("workers", "tau"), [(2, 1), (3, 2)])
def test_one_at_a_time_it_is_the_product_of_the_matrices(workers, tau, own):
    schedule = [int(awake) for awake in np.random.default_rng(5).integers(workers, size=30)]
    keys = {"tau": tau, "progress": "inline", "master": "own" if own else "beside"}
    ended = masters.one_at_a_time(workers + own, build(**keys), schedule, own=own)
    ranks = [worker + own for worker in range(workers)]
    start = [masters.weights(masters.net(rank)) for rank in ranks]
    state = np.stack([masters.weights(masters.net(0)), *start, *start])
    count, reference = state.shape[1], mixing_matrices.Downpour(workers, tau, tau, np.random.default_rng(5))
    masters.apply_schedule(reference, schedule, ranks, state, count)
    np.testing.assert_allclose(ended[0].strategy._center.numpy()[:count], state[0], rtol=1e-11)
    for worker, rank in enumerate(ranks):
        np.testing.assert_allclose(masters.weights(ended[rank].model), state[1 + worker], rtol=1e-11)
        np.testing.assert_allclose(ended[rank].strategy._base_weights.numpy(), state[1 + workers + worker], rtol=1e-11)


class Played(masters.Replay):
    """The definition: updates since the base are sent, and a share is added; what comes back is the new base."""

    workers: int
    share: float

    def send_request(self, worker):
        request = self.w[worker].copy()
        request[: self.size] -= self.base[worker]
        self.base[worker] = self.w[worker, : self.size]
        return request

    def handle_request(self, request):
        self.center[: self.size] += self.share * request[: self.size]
        self.center[self.size :] += (request - self.center)[self.size :] / self.workers
        return self.center.copy()

    def apply_reply(self, worker, reply):
        since = self.w[worker, : self.size] - self.base[worker]
        self.w[worker] = reply
        self.w[worker, : self.size] += since
        self.base[worker] = reply[: self.size]


@pytest.mark.parametrize(("progress", "updates"), [("thread", "sum"), ("inline", "sum"), ("thread", "mean")])
@pytest.mark.parametrize(("size", "master"), [(2, "beside"), (4, "beside"), (2, "own"), (4, "own")])
def test_late_replies_do_what_the_definition_says(size, master, progress, updates):
    workers = size - (master == "own")
    built = build(tau=2, master=master, progress=progress, updates=updates)
    ended = masters.many(size, built, seed=size, workers=workers)
    Played.workers, Played.share = workers, 1 if updates == "sum" else 1 / workers
    played = masters.replay_run(Played, ended, seed=size, tau=2)
    np.testing.assert_allclose(ended[0].strategy._center.numpy(), played.center, rtol=1e-10, atol=1e-12)
    for rank, each in enumerate(ended):
        np.testing.assert_allclose(masters.numbers(each.model), played.w[rank], rtol=1e-10, atol=1e-11)


@pytest.mark.parametrize("master", ["beside", "own"])
def test_no_update_is_lost_and_none_is_counted_twice(master):
    """The center has moved by all that was done, but for what its workers have not sent yet."""
    ended = masters.many(4, build(tau=3, master=master), workers=4 - (master == "own"))
    count = len(masters.weights(ended[0].model))
    moved = ended[0].strategy._center.numpy()[:count] - masters.weights(masters.net(0))
    workers = [each for each in ended if each.strategy.is_worker]
    done = sum(
        masters.update(each.strategy.comm.rank, step, count) for each in workers for step in range(1, each.steps + 1)
    )
    unsent = sum(masters.weights(each.model) - each.strategy._base_weights.numpy() for each in workers)
    np.testing.assert_allclose(moved, done - unsent, rtol=1e-9, atol=1e-11)


def test_float32_conserves_to_a_millionth():
    def body(comm):
        model = masters.net(comm.rank, torch.float32)
        strategy = build(tau=1)(comm, model, PauseSchedule(100, 13, 3))
        return masters.train(strategy, model, epochs=1, scale=0.1)

    ended = channel.together(channel.World(3, delay_s=0.001), body)
    count = len(masters.weights(ended[0].model))
    moved = ended[0].strategy._center.numpy()[:count] - masters.weights(masters.net(0, torch.float32))
    done = sum(0.1 * masters.update(rank, step, count) for rank in range(3) for step in range(1, ended[rank].steps + 1))
    unsent = sum(masters.weights(each.model) - each.strategy._base_weights.numpy() for each in ended)
    assert ended[0].strategy._center.dtype == torch.float32
    np.testing.assert_allclose(moved, done - unsent, atol=2e-5)  # some 300 steps of 0.1, each rounded once or twice


def test_statistics_are_means_of_statistics_whatever_the_number_of_workers():
    """Added up like updates, the changes of eight workers would overshoot, and a variance become negative."""

    def measure(model, rank):
        for own, theirs in zip(float_buffers(model), float_buffers(masters.net(rank)), strict=True):
            own.lerp_(3.0 + 10.0 * (theirs - 0.5), 0.5)  # as BatchNorm does

    ended = masters.many(8, build(tau=1), slow=0.001, measure=measure)
    starts = np.stack([masters.statistics(masters.net(rank)) for rank in range(8)])
    everything = np.concatenate([starts, 3.0 + 10.0 * (starts - 0.5)])
    centre = ended[0].strategy._center.numpy()[len(masters.weights(ended[0].model)) :]
    for found in (centre, *(masters.statistics(each.model) for each in ended)):
        assert (everything.min(0) - 1e-12 <= found).all()
        assert (found <= everything.max(0) + 1e-12).all()


def test_a_reply_does_not_erase_the_statistics_measured_since_its_request():
    def measure(model, _rank):
        for statistic in float_buffers(model):
            statistic.lerp_(torch.full_like(statistic, 100.0), 0.1)

    _, worker = masters.many(2, build(tau=1, master="own"), workers=1, measure=measure)
    expected = 100 - (100 - masters.statistics(masters.net(1))) * 0.9**worker.steps
    np.testing.assert_allclose(masters.statistics(worker.model), expected, rtol=1e-10)


def test_the_consensus_model_is_the_center_and_the_state_holds_all_of_it():
    for strategy, resumed in masters.train_and_resume(2, build(tau=3)):
        assert torch.equal(resumed._base_weights, strategy._base_weights)
