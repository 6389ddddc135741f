"""Trains programs on two ranks of gloo: as runs, and in the plain loop under DistributedDataParallel.

python -m tests.parity.two_ranks FOLDER PROGRAM...

Each run has its own pair of forks, because a run that fails ends its processes.
"""

import multiprocessing
import os
import socket
import sys
from pathlib import Path

import torch
from torch import distributed

from tests.parity.harness import PROBE, read_order, train_names
from tests.parity.plain_loop import train_plainly
from tests.parity.programs import build_program

DEADLINE_S = 120


def train_under_ddp(names, folder):
    distributed.init_process_group("gloo")
    rank = distributed.get_rank()
    order = read_order(folder / PROBE)[rank]
    for name in names:
        torch.save(train_plainly(build_program(name), order), folder / f"{name}-{rank}.pt")
    distributed.destroy_process_group()


def run_on_two_ranks(function, *arguments):
    with socket.create_server(("127.0.0.1", 0)) as server:
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(server.getsockname()[1]), WORLD_SIZE="2")
    processes = [multiprocessing.get_context("fork").Process(target=function, args=arguments) for _ in range(2)]
    for rank, process in enumerate(processes):
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank))
        process.start()
    for process in processes:
        process.join(DEADLINE_S)
        process.kill()


def main(folder, names):
    if sys.platform == "linux":
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    for name in (PROBE, *names):
        print(f"--- {name}", file=sys.stderr, flush=True)
        run_on_two_ranks(train_names, name, folder / name)
    print("--- DDP", file=sys.stderr, flush=True)
    run_on_two_ranks(train_under_ddp, names, folder)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
