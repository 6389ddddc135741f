"""The two training loops: all-reduce in one model, and one rank of an exchange, real or simulated."""

import random
import time
from typing import Any, Final

import torch
import yaml

from experiments.methods.many_ranks.device_clock import DeviceClock
from experiments.methods.many_ranks.learner import Learner
from experiments.methods.many_ranks.plan import EXCHANGES, SLOWDOWN, Run
from experiments.methods.many_ranks.simulation import SimulatedRank
from experiments.methods.many_ranks.tasks import Splits
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange import Exchange, PauseSchedule, build_exchange
from structlearn.hpc.exchange.asynchronous_base import AsynchronousExchange
from structlearn.hpc.exchange.exchange_replicas import ExchangeReplicas

JITTER: Final = 0.1
"""A step's length is drawn evenly from within this fraction of its pace."""
OVERRUN: Final = 1.25
"""A step has overrun if, with its optimizer and its exchange, it took this many times its drawn length."""
SNAPSHOT_EVERY: Final = 40
"""In paces; for a baseline, in steps."""


def train_baseline(run: Run, splits: Splits) -> dict[str, Any]:
    """Compute what all-reduce computes. With a look-ahead, gradients are taken further along the last step."""
    learner = Learner(run, splits, range(run.ranks))
    weights = [parameter.detach() for parameter in learner.parameters]
    previous, snapshots = [weight.clone() for weight in weights], {}
    for step in range(run.steps):
        if run.slow and step and step % SNAPSHOT_EVERY == 0:
            snapshots[step] = learner.snapshot()
        current = [weight.clone() for weight in weights]
        torch._foreach_lerp_(weights, previous, -run.lookahead)
        learner.backward()
        torch._foreach_copy_(weights, current)
        learner.step(step)
        previous = current
    return learner.scores(learner.finish(), snapshots) | {"steps_made": run.steps, "time": run.steps}


def _start_exchange(run: Run, learner: Learner, comm: Communicator) -> Exchange:
    side, _, options = run.side.partition(" ")
    section = {"name": EXCHANGES[side], **yaml.safe_load(options or "{}")}
    if side != "all_reduce":
        section["consensus_every"] = None
    if isinstance(comm, SimulatedRank) and side in {"gossip", "async_mean"}:
        section["progress"] = "inline"
    config = validate_config({"seed": run.seed, "exchange": section})
    exchange = build_exchange(config, comm, learner.model, learner.optimizer, PauseSchedule(run.steps, None, comm.size))
    learner.core.connect(ExchangeReplicas(exchange))
    exchange.resume(0, 0)
    return exchange


def train_rank(
    run: Run, splits: Splits, pace_s: float, comm: Communicator, device: DeviceClock | None = None
) -> dict[str, Any]:
    """Train as one rank, which sleeps until each gradient has taken its time. Rank 0 returns the row. Collective.

    With a `device`, the time passes in its queue instead, and the row also describes the rounds.
    """
    learner = Learner(run, splits, [comm.rank])
    exchange = _start_exchange(run, learner, comm)
    clock = comm.clock if isinstance(comm, SimulatedRank) else time
    timing = random.Random(f"{run.seed} {comm.rank}")
    own_pace_s = pace_s * SLOWDOWN if run.slow and comm.rank % 4 == 3 else pace_s
    step, overruns, pause, snapshots = 0, 0, None, []
    start = clock.monotonic()
    if isinstance(exchange, AsynchronousExchange):
        if isinstance(comm, SimulatedRank):
            comm.poll(exchange.transport.progress, until=lambda: pause is not None)
        clock.sleep(timing.uniform(0, pace_s))
    while pause is None:
        began, length = clock.monotonic(), own_pace_s * timing.uniform(1 - JITTER, 1 + JITTER)
        exchange.before_backward(last=True)
        learner.backward()
        if device is None:
            clock.sleep(max(0.0, began + length - clock.monotonic()))
        else:
            device.launch((1 - device.optimizer_share) * length)
        # Before the step, so that a snapshot has nothing that was learned after its time.
        while run.slow and clock.monotonic() - start >= (len(snapshots) + 1) * SNAPSHOT_EVERY * pace_s:
            snapshots.append(learner.snapshot())
        exchange.after_backward()
        if device is not None:
            device.launch(device.optimizer_share * length)
        learner.step(exchange.global_step(step))
        step += 1
        exchange.after_step(step)
        overruns += clock.monotonic() - began > OVERRUN * length
        pause = exchange.check_pause(step, requested=False)
    exchange.quiesce()
    seconds = max(comm.all_gather(clock.monotonic() - start, "compare the times"))
    final, means = learner.finish(), _mean_snapshots(snapshots, comm)
    row = _count(exchange, step, overruns) | {"pace_s": pace_s, "time": seconds / pace_s}
    if device is not None:
        lengths = comm.all_gather(exchange.counters.steps_per_round, "average the lengths of the rounds")
        row |= {"steps_per_round": round(sum(lengths) / comm.size, 3), "warns": bool(exchange.slow_rounds_warning())}
    exchange.close()
    return row | learner.scores(final, means) if comm.rank == 0 else {}


def _mean_snapshots(snapshots: list[torch.Tensor], comm: Communicator) -> dict[int, torch.Tensor]:
    means = {}
    for index in range(min(comm.all_gather(len(snapshots), "count the snapshots"))):
        comm.all_reduce_(snapshots[index], "average a snapshot")
        means[(index + 1) * SNAPSHOT_EVERY] = snapshots[index] / comm.size
    return means


def _count(exchange: Exchange, own_steps: int, own_overruns: int) -> dict[str, float]:
    comm = exchange.comm
    counts = comm.all_gather([own_steps, own_overruns, exchange.counters.bytes_sent], "add up the counts")
    steps, overruns, sent = map(sum, zip(*counts, strict=True))
    ring = 2 * (comm.size - 1) / comm.size
    if not isinstance(exchange, AsynchronousExchange):
        sent *= ring  # the counter has the values of an all-reduce once
    model_bytes = sum(parameter.nbytes for parameter in exchange.model.parameters())
    return {
        "steps_made": steps / comm.size,
        "bytes_fraction": sent / (steps * ring * model_bytes),
        "overrun_fraction": overruns / steps,
    }
