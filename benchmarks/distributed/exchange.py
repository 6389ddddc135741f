"""What the default exchanges cost on two ranks with a core each, beside plain steps, DDP and torch's PowerSGD.

    python -m benchmarks.distributed.exchange
    python -m benchmarks.distributed.exchange --models mlp --settings shared_memory --sides gossip ddp

The first command measures everything, and stores its tables. With a selection, the script only prints them, unless
``--store`` is given.

The sides ``gossip``, ``local_sgd``, ``async_mean`` and ``sync`` are ``exchange: {name: ...}`` without any option, so
the first three compress in every step. ``uncompressed.py`` times gossip and local SGD without compression. Under
``plain``, both ranks train and never communicate. ``ddp`` is DistributedDataParallel over gloo, which always uses TCP.
``ddp_powersgd`` adds torch's PowerSGD hook, with rank 1 and one bucket; it compresses in all timed steps. Every side
uses fused SGD with momentum. A costlier optimizer, such as ``auto``, or a larger batch brings the ratios closer to 1.

The settings are:

- ``shared_memory``: MPI sends through shared memory.
- ``slow_link``: MPI and gloo send over the rate-limited loopback of a new network namespace. This needs root, ``ip``
  and ``tc``. The kernel's work on the packets runs on the ranks' cores.
- ``slow_rank``: the second rank sleeps for the time of a plain step before each of its steps, also under ``plain``.

In each round, every side has a turn, in an order that alternates. A turn warms up, and then times steps for about
``--seconds``. A ratio compares turns of the same round. Pauses are not timed, and the median leaves out the rare steps
that estimate the consensus error; ``straggler.py`` times whole epochs. The columns are:

- *ms a step* is wall time: the number of ranks over the sum of their rates. The next three columns are its ratios.
- *own work* is the CPU time in the exchange's calls and backward hooks, without waiting, plus that of all other
  threads. *In the background* is that last part. Their unit is the CPU time of a plain step. DDP works inside the
  backward pass, where it cannot be timed apart.
- *messages a step* counts a rank's offers and replies under gossip, and its completed rounds otherwise. Below 1, an
  asynchronous exchange has skipped some. *Own work a message* divides by it, so that skipping gains nothing.
- *waiting* is the wall time for which a rank is blocked in MPI, in the same unit. MPI also copies messages meanwhile.
  Under ``sync`` that is much of the cost, which its own work therefore understates.
- *MB a step* is the kernel's count of the bytes on the slow link, in both directions.
"""

import argparse
import json
import os
import sys
from typing import Any

import torch

from benchmarks.distributed.exchange_table import format_rows
from benchmarks.distributed.sides import SIDES, Side, build_side, start_gloo
from benchmarks.distributed.trainer import WORKLOADS
from benchmarks.distributed.work_clock import WorkClock
from benchmarks.measure import format_table, is_rank, make_parser, pin_rank, publish_section, run_on_ranks
from experiments._shared.limited_link import over_link
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.connect import connect_ranks

MODELS = ("mlp", "cnn", "llama")
SETTINGS = {
    "shared_memory": "on shared memory",
    "slow_link": "on a link of {mbit:,} Mbit/s for both directions together",
    "slow_rank": "with one rank at half the speed",
}
"""The settings, with their words in a table's title."""
SLEEP_CALIBRATION_STEPS = 5


def time_step(side: Side, comm: Communicator, steps: int) -> float:
    """Run a turn, and return the seconds of a step on the slowest rank. Collective."""
    totals = side.run_turn(steps)
    return float(max(comm.all_gather(totals.wall_s / totals.steps, "compare the step times")))


def measure_model(model: str, arguments: argparse.Namespace, comm: Communicator, clock: WorkClock) -> dict[str, Any]:
    """Run all rounds of one model. Collective."""
    names = dict.fromkeys(["plain", *(arguments.sides or SIDES)])
    sides = {name: build_side(name, WORKLOADS[model], comm, clock) for name in names}
    # This first turn also takes the costs that occur only once, such as allocations.
    step_s = {name: time_step(side, comm, 1) for name, side in sides.items()}
    sleep_s = 0.0
    if arguments.settings == ["slow_rank"]:
        sleep_s = time_step(sides["plain"], comm, SLEEP_CALIBRATION_STEPS)
    steps = {}
    for name, side in sides.items():
        side.sleep_s = sleep_s if comm.rank == comm.size - 1 else 0.0
        steps[name] = max(side.min_steps, round(arguments.seconds / (step_s[name] + sleep_s)))
    rounds = []
    for number in range(arguments.rounds):
        turns = {}
        for name in reversed(sides) if number % 2 else sides:
            turns[name] = comm.all_gather(sides[name].run_turn(steps[name]), "collect the times")
        rounds.append(turns)
    for side in sides.values():
        side.close()
    return {"weights": sum(parameter.numel() for parameter in sides["plain"].model.parameters()), "rounds": rounds}


def run_rank(arguments: argparse.Namespace) -> None:
    """Measure all models in one setting. Rank 0 prints the times."""
    comm = connect_ranks(120.0)
    pin_rank(comm.rank)
    start_gloo(comm)
    clock = WorkClock(comm)
    models = {model: measure_model(model, arguments, comm, clock) for model in arguments.models}
    comm.barrier("end")
    torch.distributed.destroy_process_group()
    if comm.rank == 0:
        print(json.dumps({"vendor": comm.vendor, "models": models}))


def report_setting(setting: str, arguments: argparse.Namespace) -> None:
    """Start the ranks in one setting, and print or store a table for each model."""
    models = arguments.models or MODELS
    program = ["-m", __spec__.name, *sys.argv[1:], "--settings", setting, "--models", *models]
    prefix = over_link([], arguments.mbit) if setting == "slow_link" else ()
    limit_s = 300 + len(models) * arguments.rounds * len(SIDES) * (30 + 3 * arguments.seconds)
    load = os.getloadavg()[0]
    found = run_on_ranks(2, program, limit_s=limit_s, prefix=prefix)
    is_complete = not (arguments.models or arguments.settings or arguments.sides)
    for model, measured in found["models"].items():
        title = f"Default exchanges: {model} {SETTINGS[setting].format(mbit=arguments.mbit)}"
        lines = [
            f"{found['vendor']}; load at the start {load:.1f}, at the end {os.getloadavg()[0]:.1f}.",
            f"Two ranks train {WORKLOADS[model].description}. It has {measured['weights'] / 1e6:.1f} million weights.",
            f"Figures are medians [quartiles] of {arguments.rounds} rounds. Work and waiting are in plain steps.",
            "",
            *format_rows(measured["rounds"], has_own_link=setting == "slow_link"),
        ]
        if is_complete or arguments.store:
            publish_section("exchange", title, lines)
        else:
            print(format_table(title, lines), flush=True)


def main() -> None:
    parser = make_parser(__doc__, 5)
    parser.add_argument("--models", nargs="+", choices=WORKLOADS, help=f"default: {' '.join(MODELS)}")
    parser.add_argument("--settings", nargs="+", choices=SETTINGS)
    parser.add_argument("--sides", nargs="+", choices=SIDES, help="plain always runs")
    parser.add_argument("--seconds", type=float, default=0.5, help="the timed part of a turn")
    parser.add_argument("--mbit", type=int, default=1000, help="the rate of the slow link")
    parser.add_argument("--store", action="store_true", help="replace the stored tables of a selection")
    arguments = parser.parse_args()
    if is_rank():
        run_rank(arguments)
        return
    settings = arguments.settings or SETTINGS
    if "slow_link" in settings and os.geteuid() != 0:
        parser.error("the setting slow_link needs root; choose the others with --settings")
    torch.set_num_threads(1)
    for setting in settings:
        report_setting(setting, arguments)


if __name__ == "__main__":
    main()
