"""A script with `structlearn.optimizer` on two ranks. The arguments are the method, and how the script ends."""

import sys
import time

import torch
from rank_placement import place_tensors
from torch import nn

import structlearn
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.own_loop.one_line_training import OneLineTraining

method, end, rank = getattr(structlearn.methods, sys.argv[1]), sys.argv[2], structlearn.rank()
place_tensors(rank)
torch.manual_seed(rank)
if end == "lingers":  # the short deadline must not expire while the other rank still imports modules
    structlearn.optimizer(nn.Linear(2, 2))
    connect_ranks(300).barrier("start")
    OneLineTraining.default_deadline_s = 5
model = nn.Linear(2, 2)
optimizer = structlearn.optimizer(model, method(), steps=None if end in {"lingers", "finalizes", "returns"} else 30)
for step in range(5 if end == "lingers" else 30 - 25 * rank):
    if end == "raises" and rank == 1 and step == 3:
        raise KeyError("a bad sample")
    if end == "exits" and rank == 1 and step == 3:
        sys.exit(3)
    if end in {"exits", "all exit"} and rank == 0:
        time.sleep(0.3)  # under gossip it falls behind
    if end == "all exit" and step == 3:
        print("saved\n", end="", flush=True)
        sys.exit(3)
    optimizer.zero_grad()
    model(torch.randn(4, 2)).square().mean().backward()
    optimizer.step()
if end == "lingers" and rank == 0:
    time.sleep(6)
if end == "finalizes":
    from mpi4py import MPI

    MPI.Finalize()
print("ended\n", end="")
