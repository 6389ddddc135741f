"""The steps that ``structlearn forecast`` expects, beside those of real ranks.

    python -m benchmarks.distributed.forecast [--rounds 5] [--millions 10] [--only costs training waiting]

costs: what the model takes as constants. A rank makes a mean with 255 others, all of which are itself.
training: two ranks train, over shared memory and over TCP. The model gets the latency and bandwidth that the doctor's
    test job would measure, and the time and spread of steps without an exchange.
waiting: two and eight ranks have a tiny network, and sleep in place of steps, for times that spread widely.
"""

import json
import statistics
import time
import timeit
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn

from benchmarks.distributed.trainer import WIDTHS, Trainer, mlp_workload
from benchmarks.measure import (
    TRANSPORTS,
    format_median,
    interleave,
    is_rank,
    make_parser,
    pin_rank,
    publish_table,
    run_on_ranks,
)
from structlearn.hpc import exchange
from structlearn.hpc.comm.allreduce import PairwiseMean
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.config.exchange_choice import throughput_model
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange.asynchronous_base import AsynchronousExchange
from structlearn.jobs.doctor.network_benchmark import measure_link
from structlearn.jobs.forecast.recommendation import EXCHANGES

PARTS = ("costs", "training", "waiting")
SECTIONS = {
    **{name: {"name": name} for name in EXCHANGES},
    "persyn, tau 10, uncompressed": {"name": "persyn", "tau": 10, "compress": "none"},
    "gossip, rho 0.1, uncompressed": {"name": "gossip", "rho": 0.1, "compress": "none"},
}
STEPS = 20
SLEEP_S, SPREAD = 0.04, 0.3
SLEEPING_RANKS = (2, 8)


class Sleeper(Trainer):
    """A rank whose steps take a random time, and no core. The times are the same with every exchange."""

    def __init__(self, rank: int) -> None:
        self.model, self.step, self._chance = nn.Linear(4, 1), 0, np.random.default_rng(rank)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-4)

    def backward(self) -> None:
        """Sleep, and make gradients."""
        time.sleep(max(0.0, SLEEP_S * self._chance.normal(1, SPREAD)))
        self.model(torch.ones(4)).sum().backward()


def steps(comm: Communicator, trainer: Trainer, strategy: exchange.Exchange | None, times: list[float]) -> float:
    """Return the seconds of a step, as the mean over a round and all ranks. Those of each are added to `times`."""
    if strategy:
        strategy.resume(0, trainer.step)
    comm.barrier("start together")
    for _ in range(STEPS):
        began = time.perf_counter()
        trainer.backward()
        if strategy:
            strategy.after_backward()
        trainer.update()
        if strategy:
            strategy.after_step(trainer.step)
            strategy.check_pause(trainer.step, requested=False)
        times.append(time.perf_counter() - began)
    if isinstance(strategy, AsynchronousExchange):
        while strategy.check_pause(trainer.step, requested=True) is None:
            time.sleep(1e-3)
        strategy.quiesce()
        strategy.check_pause(trainer.step, requested=False)
    elif strategy:
        strategy.quiesce()
    return statistics.mean(comm.all_gather(statistics.mean(times[-STEPS:]), "collect the times"))


def compare(comm: Communicator, make: Callable[[], Trainer], link: throughput_model.Link, rounds: int) -> list[str]:
    """Return a row for each exchange: its step over a step alone, expected and measured."""
    times: list[float] = []
    sides, strategies = {"alone": partial(steps, comm, make(), None, times)}, []
    configs = {name: validate_config({"exchange": section}) for name, section in SECTIONS.items()}
    for name, config in configs.items():
        trainer = make()
        agenda = exchange.PauseSchedule(10**9, None, comm.size)
        strategies.append(exchange.build_exchange(config, comm, trainer.model, trainer.optimizer, agenda))
        sides[name] = partial(steps, comm, trainer, strategies[-1], [])
    found = {name: np.array(each[1:]) for name, each in interleave(sides, 1 + rounds).items()}  # one warms up
    for strategy in strategies:
        strategy.close()
    alone = np.reshape(comm.all_gather(times[STEPS:], "collect the times"), (-1, STEPS))
    parameters = sum(each.numel() for each in trainer.model.parameters())
    work = throughput_model.Workload(
        parameters, np.median(found["alone"]), np.median(alone.std(1, ddof=1) / alone.mean(1))
    )
    about = f"{1e6 * link.latency_s:.1f} us, {link.bandwidth / 1e9:.1f} GB/s | {parameters:,}"
    rows = []
    for name, config in configs.items():
        step_s = EXCHANGES[config.exchange.name](work.with_exchange(config.exchange), link, comm.size)
        expected, real = step_s / work.step_s, found[name] / found["alone"]
        rows.append(
            f"{about} | {1e3 * work.step_s:.1f}, {work.spread:.2f} | {name} | {expected:.3f} | {format_median(real)} | "
            f"{expected / np.median(real):.2f}"
        )
    return rows


def costs(mpi: Any) -> str:
    """Return the costs of Python and of memory, beside the model's."""
    own = mpi.COMM_SELF

    def seconds(call: Callable[[], object]) -> float:
        return statistics.median(timeit.repeat(call, number=1, repeat=50))

    def mean(ranks: int) -> float:
        comm = SimpleNamespace(size=ranks, rank=0)
        comm.Irecv, comm.Isend = (lambda a, _, tag: own.Irecv(a, 0, tag)), (lambda a, _, tag: own.Isend(a, 0, tag))
        values = torch.zeros(ranks)
        return seconds(lambda: PairwiseMean(lambda request: request.Test(), mpi, comm, values, ranks, 0, []).wait())

    peer, (one, other) = (mean(256) - mean(2)) / 254, torch.ones(2, 10**7)
    return (
        f"A mean takes {1e6 * (mean(2) - peer):.0f} us (model: {1e6 * throughput_model.MEAN_S:.0f}), "
        f"and {1e6 * peer:.0f} us for each other rank ({1e6 * throughput_model.PEER_S:.0f}); memory is mixed at "
        f"{one.nbytes / seconds(lambda: one.lerp_(other, 0.5)) / 1e9:.1f} GB/s "
        f"({throughput_model.MEMORY_BANDWIDTH / 1e9:.0f})."
    )


def body(part: str, rounds: int, millions: int) -> None:
    """Measure one part; rank 0 prints its lines."""
    comm = connect_ranks(120.0)
    from mpi4py import MPI

    pin_rank(comm.rank)
    if part == "costs":
        lines = [costs(MPI)]
    elif part == "waiting":  # messages are too few and too short to count
        lines = compare(comm, partial(Sleeper, comm.rank), throughput_model.Link(1e-6, 5e9), rounds)
    else:
        link = throughput_model.Link(**measure_link(MPI.COMM_WORLD))
        lines = compare(comm, partial(Trainer, mlp_workload(millions, 64), comm.rank), link, rounds)
    if comm.rank == 0:
        print(json.dumps(lines), flush=True)
    comm.barrier("end")


def main() -> None:
    options = make_parser(__doc__, 5)
    options.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    options.add_argument("--millions", type=int, choices=WIDTHS, default=1, help="parameters of the network")
    given = options.parse_args()
    if is_rank():
        body(given.only[0], given.rounds, given.millions)
        return

    def run(part: str, ranks: int, transport: str = "shared memory") -> list[str]:
        line = ["-m", __spec__.name, f"--rounds={given.rounds}", f"--only={part}", f"--millions={given.millions}"]
        return (
            run_on_ranks(ranks, line, limit_s=300 + 60 * given.rounds, transport=transport)
            if part in given.only
            else []
        )

    lines = ["| ranks | link | parameters | step alone: ms, spread | exchange | expected | measured | ratio |"]
    lines.append("|---" * 8 + "|")
    lines += [f"| 2, {way} | {row} |" for way in TRANSPORTS for row in run("training", 2, way)]
    lines += [f"| {ranks}, asleep | {row} |" for ranks in SLEEPING_RANKS for row in run("waiting", ranks)]
    title = f"A step over a step alone: median [quartiles] of {given.rounds} rounds"
    publish_table("forecast", title, [*lines, "", *run("costs", 1)])


if __name__ == "__main__":
    main()
