"""How the cost of a step of each exchange grows with the number of ranks, in counted messages.

    python -m benchmarks.distributed.ranks [--ranks 2 4 8 20] [--steps 100] [--simulated 8 64 512 4096] [--rounds 5]

First table: real ranks of MPI train a small network (9,610 parameters). Of each rank, the messages that it sends, their
bytes and the collective operations that it starts are counted; shown is the mean over ranks, and that of the busiest. A
parameter server replies to every worker, so its messages are its work. Asynchronous ranks sum their reports by the
clock and not by steps, so their collectives depend on the machine.

Second table: one rank of many computes a mean, with messages that arrive at once and move nothing. That is the rank's
own CPU time, without MPI's and the network's: as the mean is made, and if each piece went directly to its rank.
"""

import argparse
import json
import statistics
import time
from collections import Counter
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn

from benchmarks.measure import interleave, is_rank, make_parser, pin_rank, publish_table, run_on_ranks
from structlearn.hpc import exchange
from structlearn.hpc.comm.allreduce import BruckMean, PairwiseMean, should_use_bruck
from structlearn.hpc.comm.mpi_communicator import MpiCommunicator
from structlearn.hpc.config.loading import validate_config

EXCHANGES: dict[str, dict[str, Any]] = {
    "none": {"name": "none"},
    "sync": {"name": "sync"},
    "persyn 10, uncompressed": {"name": "persyn", "tau": 10},
    "easgd 10": {"name": "easgd", "tau": 10, "mode": "sync"},
    "gossip 0.1, uncompressed": {"name": "gossip", "rho": 0.1},
    "easgd 10, master": {"name": "easgd", "tau": 10, "mode": "async"},
    "downpour 10": {"name": "downpour", "tau": 10},
}
COLLECTIVES = {"Iallreduce", "Iallgather", "Iallgatherv", "Ibcast", "Ibarrier", "Ireduce_scatter_block"}
COUNTED = ("messages", "kB", "collectives")
NUMBERS = (10_000, 1_000_000)
"""Sizes of the simulated means."""
STEP_S = 0.005
"""Sleep in each step, as if a device computed: a rank with no time for its messages would skip the next ones."""


class Counting:
    """A communicator of mpi4py that counts what is sent through it, and through its copies."""

    def __init__(self, comm: Any, counts: Counter[str]) -> None:
        self._comm, self._counts = comm, counts

    def __getattr__(self, name: str) -> Any:
        self._counts["collectives"] += name in COLLECTIVES
        return getattr(self._comm, name)

    def Isend(self, values: Any, *where: int) -> Any:  # noqa: N802 - as MPI's own
        """Count a message, and send it."""
        self._counts["messages"] += 1
        self._counts["kB"] += values.nbytes / 1000
        return self._comm.Isend(values, *where)

    def Idup(self) -> tuple[Counting, Any]:  # noqa: N802 - as MPI's own
        """Start to make a copy that counts, too."""
        copy, request = self._comm.Idup()
        return Counting(copy, self._counts), request


def epoch(comm: MpiCommunicator, counts: Counter[str], section: dict[str, Any], steps: int) -> list[float]:
    """Train for an epoch, and return this rank's counts for a step."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    agenda = exchange.PauseSchedule(steps, None, comm.size)
    strategy = exchange.build_exchange(validate_config({"exchange": section}), comm, model, optimizer, agenda)
    strategy.resume(0, 0)
    counts.clear()
    step, pause = 0, None
    while pause is None:
        time.sleep(STEP_S)
        model(torch.ones(1, 64)).square().mean().backward()
        strategy.after_backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        strategy.after_step(step)
        pause = strategy.check_pause(step, requested=False)
    strategy.quiesce()
    strategy.close()
    return [counts[name] / strategy.global_step(step) for name in COUNTED]


def body(arguments: argparse.Namespace) -> None:
    """Run every exchange on a prefix of the ranks, while the others wait; rank 0 prints the rows."""
    from mpi4py import MPI

    pin_rank(None)
    world = MpiCommunicator(MPI, MPI.COMM_WORLD, 300.0)
    rows: dict[str, list[str]] = {name: [] for name in EXCHANGES}
    for size in arguments.ranks:
        part = MPI.COMM_WORLD.Split(world.rank < size)
        if world.rank < size:
            counts = Counter[str]()
            comm = MpiCommunicator(MPI, Counting(part, counts), 300.0)
            for name, section in EXCHANGES.items():
                everyone = comm.all_gather(epoch(comm, counts, section, arguments.steps), "collect the counts")
                cells = [f"{statistics.mean(each):.3g} ({max(each):.3g})" for each in zip(*everyone, strict=True)]
                rows[name].append(f"| {name} | {size} | {' | '.join(cells)} |")
        world.barrier("go on with more ranks")
    if world.rank == 0:
        print(json.dumps([row for each in rows.values() for row in each]))


def simulate(
    kind: type[PairwiseMean], values: torch.Tensor, ranks: int, sent: list[int], spare: list[torch.Tensor]
) -> float:
    """Return the CPU seconds of one rank in a mean. ``sent`` gets the bytes of each of its messages."""
    sent.clear()
    comm = SimpleNamespace(rank=0, size=ranks, Isend=lambda out, *_: sent.append(out.nbytes), Irecv=lambda *_: None)
    mpi = SimpleNamespace(Request=SimpleNamespace(Testall=lambda *_: True))
    start = time.process_time()
    kind(lambda _: None, mpi, comm, values, ranks, 0, spare).wait()
    return time.process_time() - start


def simulated(numbers: int, ranks: int, rounds: int) -> str:
    """Return a row of the second table."""
    values = torch.zeros(numbers)
    kinds = {"made": BruckMean if should_use_bruck(values.nbytes, ranks) else PairwiseMean, "direct": PairwiseMean}
    sent: dict[str, list[int]] = {name: [] for name in kinds}
    times = interleave({name: partial(simulate, kinds[name], values, ranks, sent[name], []) for name in kinds}, rounds)
    cells = [
        f"{len(sent[name])} | {sum(sent[name]) / values.nbytes:.1f} | {1e3 * statistics.median(times[name]):.2f}"
        for name in kinds
    ]
    return f"| {numbers:,} | {ranks} | {' | '.join(cells)} |"


def report(arguments: argparse.Namespace) -> None:
    """Start the ranks, and print both tables."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # what is "received" is whatever the memory held
    program = ["-m", __spec__.name, f"--steps={arguments.steps}", "--ranks", *map(str, arguments.ranks)]
    lines = [
        "| exchange | ranks | messages a step: mean (most) | kB a step | collectives a step |",
        "|---|---|---|---|---|",
        *run_on_ranks(max(arguments.ranks), program, limit_s=300 + sum(arguments.ranks) * (10 + arguments.steps / 10)),
        "",
        "| numbers | ranks | messages | bytes over the values' | ms | direct: messages | bytes over the values' | ms |",
        "|---|---|---|---|---|---|---|---|",
        *(simulated(numbers, ranks, arguments.rounds) for numbers in NUMBERS for ranks in arguments.simulated),
    ]
    publish_table("ranks", "The cost of a rank, by the number of ranks", lines)


def main() -> None:
    options = make_parser(__doc__, 5)
    options.add_argument("--ranks", type=int, nargs="+", default=[2, 4, 8, 20])
    options.add_argument("--steps", type=int, default=100)
    options.add_argument("--simulated", type=int, nargs="+", default=[8, 64, 512, 4096], help="numbers of ranks")
    arguments = options.parse_args()
    (body if is_rank() else report)(arguments)


if __name__ == "__main__":
    main()
