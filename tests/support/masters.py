"""Workers and a parameter server in one process, and a replay of their events with numpy alone."""

import functools
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn

from structlearn.hpc.exchange.messages.exchanged_tensors import float_buffers
from structlearn.hpc.exchange.messages.pause_schedule import Pause, PauseSchedule
from tests.support import channel

DEADLINE_S = 120.0
MANY = 10_000
_YIELD_S = 1e-4  # a thread that spins holds the GIL for 5 ms at a time


class Net(nn.Module):
    """Weights, and statistics."""

    def __init__(self, dtype: torch.dtype = torch.float64) -> None:
        super().__init__()
        self.first = nn.Linear(3, 4, dtype=dtype)
        self.norm = nn.BatchNorm1d(4, dtype=dtype)
        self.last = nn.Linear(4, 2, dtype=dtype)


def net(seed: int, dtype: torch.dtype = torch.float64) -> Net:
    model, chance = Net(dtype), torch.Generator().manual_seed(seed)
    with torch.no_grad():
        for value in [*model.parameters(), *float_buffers(model)]:
            value.copy_(torch.rand(value.shape, generator=chance, dtype=torch.float64) + 0.5)
    return model


def weights(model: nn.Module) -> np.ndarray:
    return torch.cat([value.detach().flatten() for value in model.parameters()]).double().numpy()


def statistics(model: nn.Module) -> np.ndarray:
    return torch.cat([value.detach().flatten() for value in float_buffers(model)]).double().numpy()


def numbers(model: nn.Module) -> np.ndarray:
    return np.concatenate([weights(model), statistics(model)])


def update(rank: int, step: int, size: int) -> np.ndarray:
    """What a rank adds to its weights in a step. Drawing many numbers takes long: they are a window of one row."""
    if size < MANY:
        return np.random.default_rng([rank, step]).normal(size=size)
    first = int(np.random.default_rng([rank, step]).integers(size))
    return _row(size)[first : first + size]


@functools.cache
def _row(size: int) -> np.ndarray:
    return np.random.default_rng(size).normal(size=2 * size)


def make_step(model: nn.Module, rank: int, step: int, scale: float = 1.0) -> None:
    change = torch.from_numpy(scale * update(rank, step, len(weights(model))))
    with torch.no_grad():
        for value in model.parameters():
            value.add_(change[: value.numel()].view(value.shape).to(value.device))
            change = change[value.numel() :]


@dataclass
class Ended:
    """The final state of one rank."""

    model: nn.Module
    strategy: Any
    steps: int
    pauses: int


def train(
    strategy: Any,
    model: nn.Module,
    *,
    epochs: int,
    scale: float = 1.0,
    slow: float = 0.0,
    measure: Callable[[nn.Module, int], None] = lambda _model, _rank: None,
) -> Ended:
    """Drive a strategy as the engine does, with synthetic updates: resume, train and quiesce until the last epoch."""
    comm, steps, pauses, epoch = strategy.comm, 0, 0, 0
    chance = np.random.default_rng(comm.rank)
    while epoch < epochs:
        strategy.resume(epoch, steps)
        pause = None
        while pause is None:
            if getattr(strategy, "is_worker", True):
                steps += 1
                make_step(model, comm.rank, steps, scale)
                measure(model, comm.rank)
                time.sleep(float(chance.uniform(0, slow)))
                strategy.after_step(steps)
            else:
                strategy.serve()
            pause = strategy.check_pause(steps, requested=False)
        strategy.quiesce()
        pauses += 1
        epoch += pause is Pause.EPOCH
    strategy.close()
    return Ended(model, strategy, steps, pauses)


def many(size: int, build: Any, seed: int = 0, *, workers: int | None = None, epochs: int = 2, **how: Any) -> list[Any]:
    """Train ranks with a server and delayed messages. ``build``: (comm, model, pause schedule) -> strategy."""
    world = channel.World(size, seed, delay_s=0.003)

    def body(comm: Any) -> Ended:
        model = net(100 * seed + comm.rank)
        strategy = build(comm, model, PauseSchedule(20, 7, workers or size))
        strategy.events = []
        if comm.rank == 0:
            record_requests(strategy)
        return train(strategy, model, epochs=epochs, **({"slow": 0.004} | how))

    ended = channel.together(world, body)
    assert world.left() == (0, 0), "something is still under way"
    return ended


def record_requests(strategy: Any) -> None:
    open_transport = strategy._open_transport

    def with_record(options: Any) -> Any:
        transport = open_transport(options)
        transport.server.events = []
        return transport

    strategy._open_transport = with_record


class Replay:
    """The events of a run, in the order that they had, with numpy.

    Args:
        start: what each rank started with, (ranks, numbers).
        weights: how many of them are weights.
        served: (worker, step) of each request, in the server's order.
        logs: ("request" or "reply", step) of each worker.
        steps: how many steps each rank made.
    """

    def __init__(
        self,
        start: np.ndarray,
        weights: int,
        served: list[tuple[int, int]],
        logs: list[list[tuple[str, int]]],
        steps: list[int],
        scale: float = 1.0,
    ) -> None:
        self.w, self.center, self.base = start.copy(), start[0].copy(), start[:, :weights].copy()
        self.size, self.scale, self.steps = weights, scale, steps
        self._made = [0] * len(start)
        self._logs = [deque(log) for log in logs]
        self._requests: dict[int, np.ndarray] = {}
        self._replies: dict[int, np.ndarray] = {}
        for worker, step in served:
            self._advance(worker, step)
            self._replies[worker] = self.handle_request(self._requests.pop(worker))
        for worker in range(len(start)):
            self._advance(worker, None)
            self._make(worker, steps[worker])
        assert not self._requests
        assert not self._replies

    def _make(self, worker: int, until: int) -> None:
        for step in range(self._made[worker] + 1, until + 1):
            self.w[worker, : self.size] += self.scale * update(worker, step, self.size)
        self._made[worker] = until

    def _advance(self, worker: int, asked: int | None) -> None:
        while self._logs[worker]:
            what, step = self._logs[worker].popleft()
            self._make(worker, step)
            if what == "reply":
                self.apply_reply(worker, self._replies.pop(worker))
            else:
                self._requests[worker] = self.send_request(worker)
                if step == asked:
                    return
        assert asked is None, "the server handled a request that no worker sent"

    def send_request(self, worker: int) -> np.ndarray:
        raise NotImplementedError

    def handle_request(self, request: np.ndarray) -> np.ndarray:
        raise NotImplementedError

    def apply_reply(self, worker: int, reply: np.ndarray) -> None:
        raise NotImplementedError


def one_at_a_time(size: int, build: Any, schedule: list[int], *, own: bool = False) -> list[tuple[Ended, np.ndarray]]:
    """Ticks of a universal clock: in each one worker makes a step, and completes a request if one is due."""
    world, turn = channel.World(size, eager=1.0), [0]

    def body(comm: Any) -> Ended:
        model = net(comm.rank)
        strategy = build(comm, model, PauseSchedule(10**6, None, size - own))
        strategy.resume(0, 0)
        steps = 0
        until = time.monotonic() + DEADLINE_S
        for tick, awake in enumerate(schedule):
            if awake + own == comm.rank:
                steps += 1
                make_step(model, comm.rank, steps)
                strategy.after_step(steps)
                while not strategy._transport.can_send():
                    strategy._transport.progress()
                    strategy._apply_received()
                    time.sleep(_YIELD_S)
                    assert time.monotonic() < until
                turn[0] = tick + 1
            while turn[0] <= tick:
                strategy._transport.progress()
                time.sleep(_YIELD_S)
                assert time.monotonic() < until, "the tick does not end"
        return Ended(model, strategy, steps, 0)

    return channel.together(world, body)


def apply_schedule(reference: Any, schedule: list[int], ranks: list[int], state: np.ndarray, count: int) -> None:
    """Advance the ``state`` of a matrix strategy as :func:`one_at_a_time` does. Its first ``count`` columns train."""
    drawn, made, ticks = iter(schedule), [0] * len(ranks), reference.ticks()
    reference._draw = SimpleNamespace(integers=lambda *_, **__: np.array([next(drawn)]))
    for awake in schedule:
        tick = next(ticks)
        made[awake] += 1
        assert tick.awake == 1 + awake
        state[1 + awake, :count] += update(ranks[awake], made[awake], count)
        tick.mix_(state)


def replay_run(kind: type[Replay], ended: list[Ended], seed: int, tau: int) -> Replay:
    """Check the message counters of a run of :func:`many`, and replay its events."""
    served, logs = ended[0].strategy._transport.server.events, [each.strategy.events for each in ended]
    counters = [each.strategy.counters for each in ended]
    assert len(served) == sum(each.sent for each in counters) == sum(each.received for each in counters) > 0
    for each, counted in zip(ended, counters, strict=True):
        assert counted.sent + counted.skipped == each.steps // tau
    start = np.stack([numbers(net(100 * seed + rank)) for rank in range(len(ended))])
    return kind(start, len(weights(ended[0].model)), served, logs, [each.steps for each in ended])


def train_and_resume(size: int, build: Any) -> list[tuple[Any, Any]]:
    """Check that the consensus model is rank 0's saved center, also after a resume. Return (strategy, resumed)."""

    def body(comm: Any) -> tuple[Any, ...]:
        model = net(comm.rank)
        strategy = build(comm, model, PauseSchedule(8, None, size))
        train(strategy, model, epochs=1)
        local = numbers(model)
        with strategy.consensus():
            consensus = numbers(model)
        assert np.array_equal(numbers(model), local)
        state = strategy.state_dict()
        resumed = build(comm, model, PauseSchedule(8, None, size))
        resumed.load_state_dict(state)
        resumed.resume(1, 8)
        with resumed.consensus():
            assert np.array_equal(numbers(model), consensus)
        resumed.close()
        return state["centre"], consensus, (strategy, resumed)

    centers, models, pairs = zip(*channel.together(channel.World(size), body), strict=True)
    assert all(np.array_equal(centers[0].numpy(), model) for model in models)
    assert all(center is None for center in centers[1:])
    return list(pairs)
