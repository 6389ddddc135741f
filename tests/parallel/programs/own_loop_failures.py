"""A loop on two ranks in which rank 1 does something wrong. The arguments are the method and the mistake."""

import os
import sys
import time

import torch
from rank_placement import place_tensors
from torch import nn

import structlearn.hpc.own_loop
from structlearn import methods as m
from structlearn.hpc.comm.connect import connect_ranks

method, mistake = {"gossip": m.gossip(rho=0.5), "local_sgd": m.local_sgd(tau=2)}[sys.argv[1]], sys.argv[2]
place_tensors(int(os.environ.get("LOCAL_RANK") or os.environ.get("PMI_RANK") or os.environ["PMIX_RANK"]))
if mistake == "hangs":  # the short deadline must not expire while the other rank still imports modules
    torch.optim.AdamW(nn.Linear(2, 2).parameters())
    connect_ranks(300).barrier("start")
run = structlearn.prepare(nn.Linear(2, 2), method, deadline_s=5 if mistake == "hangs" else 300)
optimizer = run.optimizer()
for step in range(200):
    if run.rank == 1 and step == 5:
        if mistake == "raises":
            raise KeyError("a bad sample")
        if mistake == "hangs":
            time.sleep(300)
        if mistake == "forgets":
            sys.exit()
    if step == 5 and mistake == "mixes calls":
        run.state_dict() if run.rank else run.end_epoch(0.0)
    if step == 5 and mistake == "saves alone" and run.rank:
        run.state_dict()
    run.loss(run.model(torch.randn(4, 2)), torch.arange(4) % 2).backward()
    optimizer.step()
    optimizer.zero_grad()
if mistake == "exits at the end":
    if run.rank == 1:
        sys.exit(3)
    run.model.load_state_dict(nn.Linear(2, 2).state_dict())
run.finish()
print(f"rank {run.rank} has finished\n", end="")
