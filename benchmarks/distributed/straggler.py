"""Samples a second of four ranks of which one is slowed four times, against what each does alone.

    python -m benchmarks.distributed.straggler [--rounds 3] [--device_ms 20] [--slower 4] [--sides gossip sync]

A step is 20 ms asleep, and then forward, backward and update of a perceptron of 1 million parameters with 16 samples:
some milliseconds on the CPU. The last rank sleeps so long that its whole step takes four times as long. The sleep
stands for the time on a device of the rank's own, which its host only waits for: four ranks cannot compute at full
speed on two cores, but they can wait. What the exchange costs the host is real; what it would cost a device (copies to
it and from it) is not here. Any rank may run on any core. A rank has one thread, and an asynchronous exchange adds
one. The four ranks share the cores for the exchange's work too.

In each round, one after the other, the order alternating:

- ``alone``: each rank by itself for some seconds, the other three asleep; the sum of the four rates. Nothing else
  can be had of these ranks, so ratios are to this sum, in the same round;
- ``together``: all four at the same time, without any exchange: what sharing two cores costs them;
- ``gossip``, ``local_sgd``, ``async_mean``, ``sync``: our exchanges with their defaults, so the first three compress.
  Each gets the engine's question whether to pause after every step;
- ``uncompressed_gossip_RHO``, ``uncompressed_local_sgd_TAU``: the same with ``compress: none``.

``--sides`` selects exchanges, and offers some more. The table is then printed but not stored.

*In an epoch* is, for ``together`` and the asynchronous exchanges, the sum of the ranks' rates in the first nine tenths
of the time until the first of them pauses. For the others it counts all samples until the last rank's last step. *With
its end* counts the time until every rank has come to rest, with all messages applied. An asynchronous epoch has 150
steps a rank; the others' rates do not depend on its length. *Messages a step* are those of all ranks over their steps.
A default exchange that skips none has 1.
"""

import argparse
import json
import os
import statistics
import sys
import time
from bisect import bisect
from itertools import pairwise
from typing import Any

import torch

from benchmarks.distributed.sides import ASYNCHRONOUS
from benchmarks.distributed.trainer import Trainer, mlp_workload
from benchmarks.measure import (
    format_median,
    format_ratio,
    format_table,
    is_rank,
    make_parser,
    pin_rank,
    publish_table,
    run_on_ranks,
)
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.connect import connect_ranks

RANKS, MILLIONS, BATCH = 4, 1, 16
WARM_UP_S, ALONE_S, TOGETHER_S = 1.0, 1.0, 2.0
STRATEGIES: dict[str, tuple[int, dict[str, Any]]] = {
    "gossip": (150, {"name": "gossip"}),
    "local_sgd": (30, {"name": "local_sgd"}),
    "async_mean": (150, {"name": "async_mean"}),
    "sync": (30, {"name": "sync"}),
    "uncompressed_gossip_0.1": (150, {"name": "gossip", "rho": 0.1, "compress": "none"}),
    "uncompressed_local_sgd_10": (30, {"name": "local_sgd", "tau": 10, "compress": "none"}),
    "uncompressed_gossip_0.01": (150, {"name": "gossip", "rho": 0.01, "compress": "none"}),
    "uncompressed_local_sgd_100": (100, {"name": "local_sgd", "tau": 100, "compress": "none"}),
    "none": (30, {"name": "none"}),
}
"""Each side's steps in an epoch, and its section ``exchange``."""
STORED_SIDES = ("gossip", "local_sgd", "async_mean", "sync", "uncompressed_gossip_0.1", "uncompressed_local_sgd_10")
OWN_PACE = ("together", *(name for name, (_, section) in STRATEGIES.items() if section["name"] in ASYNCHRONOUS))
Clock = dict[str, Any]
"""Times at which a rank started, ended its steps and came to rest, on the clock that all processes share."""


class Worker(Trainer):
    """A network, and how long its device takes."""

    def __init__(self, rank: int, device_s: float) -> None:
        super().__init__(mlp_workload(MILLIONS, BATCH), rank)
        self.device_s = device_s

    def compute(self) -> None:
        """Forward and backward, after the device."""
        time.sleep(self.device_s)
        self.backward()

    def train(self, seconds: float) -> Clock:
        """Train without any exchange, for at least two steps."""
        start, ends = time.perf_counter(), list[float]()
        while len(ends) < 2 or time.perf_counter() < start + seconds:
            self.compute()
            self.update()
            ends.append(time.perf_counter())
        return {"start": start, "ends": ends, "rest": ends[-1]}


class Strategy(Worker):
    """The same under one of our strategies, in epochs."""

    def __init__(self, comm: Communicator, device_s: float, steps: int, section: dict[str, Any]) -> None:
        super().__init__(comm.rank, device_s)
        self.exchange = self.build_exchange(section, comm, steps)
        self._epoch = 0

    def run(self) -> Clock:
        """One epoch."""
        self.exchange.resume(self._epoch, self.step)
        self._epoch += 1
        counters = self.exchange.counters
        sent = counters.sent
        start, ends, pause = time.perf_counter(), [], None
        while pause is None:
            self.compute()
            self.exchange.after_backward()
            self.update()
            self.exchange.after_step(self.step)
            ends.append(time.perf_counter())
            pause = self.exchange.check_pause(self.step, requested=False)
        self.exchange.quiesce()
        return {"start": start, "ends": ends, "rest": time.perf_counter(), "sent": counters.sent - sent}


def alone(comm: Communicator, worker: Worker) -> Clock:
    """Each rank in its turn, while the others sleep: a rank that waits for others would be busy."""
    mine: Clock = {}
    for rank in range(comm.size):
        comm.barrier("take turns")
        if rank == comm.rank:
            mine = worker.train(ALONE_S)
        else:
            time.sleep(ALONE_S + 0.1)
    return mine


def rate(clock: Clock, until: float = float("inf")) -> float:
    """Samples a second of one rank, from its first step to its last before some time."""
    ends = clock["ends"][: max(1, bisect(clock["ends"], until))]
    if len(ends) == 1:  # on a busy machine
        ends = [clock["start"], *ends]
    return BATCH * (len(ends) - 1) / (ends[-1] - ends[0])


def within(name: str, clocks: list[Clock]) -> float:
    """Samples a second of all ranks while an epoch lasts."""
    if name == "alone":
        return sum(rate(clock) for clock in clocks)
    start = min(clock["start"] for clock in clocks)
    if name in OWN_PACE:
        until = start + 0.9 * (min(clock["ends"][-1] for clock in clocks) - start)
        return sum(rate(clock, until) for clock in clocks)
    return BATCH * sum(len(clock["ends"]) for clock in clocks) / (max(clock["ends"][-1] for clock in clocks) - start)


def whole(clocks: list[Clock]) -> float:
    """Samples a second of all ranks until all of them rest."""
    seconds = max(clock["rest"] for clock in clocks) - min(clock["start"] for clock in clocks)
    return BATCH * sum(len(clock["ends"]) for clock in clocks) / seconds


def messages_per_step(clocks: list[Clock]) -> float:
    """Return the messages of all ranks over their steps."""
    return float(sum(clock["sent"] for clock in clocks) / sum(len(clock["ends"]) for clock in clocks))


def body(arguments: argparse.Namespace) -> None:
    """What each rank does; rank 0 prints what all of them found."""
    comm = connect_ranks(120.0)
    pin_rank(None)
    device_s = arguments.device_ms / 1e3
    worker = Worker(comm.rank, device_s)
    for _ in range(2):  # the first time warms up
        ends = worker.train(WARM_UP_S)["ends"]
    if comm.rank == comm.size - 1:
        host_s = statistics.median(late - early for early, late in pairwise(ends)) - device_s
        device_s = worker.device_s = arguments.slower * (device_s + host_s) - host_s
    built = {name: Strategy(comm, device_s, *STRATEGIES[name]) for name in arguments.sides or STORED_SIDES}
    sides = {
        "alone": lambda: alone(comm, worker),
        "together": lambda: worker.train(TOGETHER_S),
        **{name: strategy.run for name, strategy in built.items()},
    }
    found: dict[str, list[list[Clock]]] = {name: [] for name in sides}
    for number in range(arguments.rounds):
        for name in list(sides) if number % 2 == 0 else list(reversed(sides)):
            comm.barrier("start together")
            found[name].append(comm.all_gather(sides[name](), "collect the times"))
    for strategy in built.values():
        strategy.exchange.close()
    if comm.rank == 0:
        print(json.dumps({"vendor": comm.vendor, "found": found}))


def report(arguments: argparse.Namespace) -> None:
    """Starts the ranks; the table of what they found."""
    torch.set_num_threads(1)
    before = os.getloadavg()[0]
    program = ["-m", __spec__.name, *sys.argv[1:]]
    told = run_on_ranks(RANKS, program, limit_s=120 + arguments.rounds * 150)
    found = told["found"]
    inside = {name: [within(name, clocks) for clocks in rounds] for name, rounds in found.items()}
    cores, device, slower = len(os.sched_getaffinity(0)), arguments.device_ms, arguments.slower
    load = f"load at the start {before:.1f}, at the end {os.getloadavg()[0]:.1f}"
    lines = [
        f"{told['vendor']}; {RANKS} ranks on {cores} cores; {arguments.rounds} rounds; {load}.",
        f"A step: {device:g} ms asleep, which stand for a device of its own, and the host's work on a network of",
        f"{MILLIONS} million parameters with {BATCH} samples; {slower:g} times as long on the last rank.",
        "",
        "| | in an epoch, samples/s | over alone | over together | with its end | over alone | messages a step |",
        "|---|---|---|---|---|---|---|",
    ]
    for name, measured in found.items():
        ends, over, moved = "", "", ""
        if name in STRATEGIES:
            values = [whole(clocks) for clocks in measured]
            ends, over = format_median(values), format_ratio(values, inside["alone"])
            moved = format_median([messages_per_step(clocks) for clocks in measured], ".2f")
        against = [format_ratio(inside[name], inside[side]) for side in ("alone", "together")]
        lines.append(f"| {name} | {format_median(inside[name])} | {' | '.join(against)} | {ends} | {over} | {moved} |")
    single = [[rate(clock) for clock in clocks] for clocks in found["alone"]]
    lines += [
        "",
        "Each alone, samples/s: " + "; ".join(format_median(rank) for rank in zip(*single, strict=True)) + ".",
    ]
    title = f"{RANKS} ranks, one {arguments.slower:g} times slower: median [quartiles]"
    if arguments.sides:
        print(format_table(title, lines))
    else:
        publish_table("straggler", title, lines)


def main() -> None:
    options = make_parser(__doc__, 3)
    options.add_argument("--sides", nargs="+", choices=STRATEGIES)
    options.add_argument("--device_ms", type=float, default=20.0)
    options.add_argument("--slower", type=float, default=4.0)
    arguments = options.parse_args()
    (body if is_rank() else report)(arguments)


if __name__ == "__main__":
    main()
