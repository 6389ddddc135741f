"""A script on several ranks: `script_job.py KIND [RANK]`, where RANK gets a signal in its third epoch."""

import os
import signal
import sys

import torch
from rank_placement import place_tensors
from torch import distributed, nn

import structlearn

kind, signalled = sys.argv[1], sys.argv[2:]
job = structlearn.job()
place_tensors(job.rank)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(200, 200), nn.BatchNorm1d(200), nn.Dropout(0.3), nn.Linear(200, 1))
if kind == "ddp":
    store = job.run_dir / os.environ["STRUCTLEARN_ATTEMPT"]
    distributed.init_process_group("gloo", store.as_uri(), rank=job.rank, world_size=job.world_size)
    model = nn.parallel.DistributedDataParallel(model)
elif kind != "files":
    from mpi4py import MPI
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
torch.manual_seed(job.rank)

for epoch in range(5) if kind == "only_logs" else job.epochs(5, model=model, optimizer=optimizer):
    loss = model(torch.randn(8, 200)).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if kind == "only_logs":
        MPI.COMM_WORLD.Barrier()
    if epoch == 2 and signalled == [str(job.rank)]:
        signal.raise_signal(signal.SIGUSR2)
    job.log(epoch=epoch, loss=loss, rank=job.rank)

(job.run_dir / f"result-{job.rank}").write_text(str([each.sum().item() for each in model.state_dict().values()]))
if kind == "ddp":
    distributed.destroy_process_group()
