"""Messages of more than 2 GiB, of every kind. It takes 13 GiB of memory, and so is no part of the tests.

mpiexec -n 2 python tests/parallel/programs/large_messages.py [message] [broadcast] [mean]
"""

import sys
import time

import numpy as np
import torch

from structlearn.hpc.comm.connect import connect_ranks

SIZE = 2**31 + 2**20


def message(comm):
    channel = comm.open_channel()
    held = np.zeros(SIZE + 8, np.uint8) if comm.rank else np.full(SIZE, 7, np.uint8)
    flight = channel.receive(held) if comm.rank else channel.send(held, 1)
    until = time.monotonic() + 600
    while not flight.done():
        assert time.monotonic() < until
    assert held[:SIZE].min() == held.max() == 7
    assert not held[SIZE:].any()


def broadcast(comm):
    values = torch.full((SIZE,), 7 + comm.rank, dtype=torch.uint8)
    comm.broadcast_(values, "test")
    assert values.min() == values.max() == 7


def mean(comm):
    values = torch.full((SIZE // 2,), float(comm.rank))  # each rank sends half of them
    comm.start_mean(values, "test").wait()
    assert values.min() == values.max() == 0.5


if __name__ == "__main__":
    communicator = connect_ranks(600)
    for body in (message, broadcast, mean):
        if body.__name__ in sys.argv[1:] or not sys.argv[1:]:
            body(communicator)
            communicator.barrier("end")
            print(f"{body.__name__}: whole on rank {communicator.rank}", flush=True)
