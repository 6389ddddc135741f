"""structlearn with gossip in your own loop: ranks prune one network together, and never wait for each other in a step.

    mpiexec -n 2 python examples/loop_ranks.py

`m.local_sgd(tau=2)` in place of `m.gossip(...)` also runs under torchrun. Without a launcher the script trains alone.
"""

import torch
from digits import load, network, tell
from torch.utils.data import DataLoader, Subset

import structlearn
from structlearn import methods as m

EPOCHS = 10

torch.manual_seed(0)
training, test = load()
run = structlearn.prepare(network(), m.gossip(rho=0.5), m.auto(), m.budget(flops=0.5), example=training.tensors[0][:2])
optimizer = run.optimizer()  # all ranks now hold the weights of rank 0
shard = Subset(training, range(run.rank, len(training), run.world_size))  # shards need not be equally long
batches = DataLoader(shard, batch_size=28, shuffle=True)
run.set_steps(EPOCHS * len(batches))

for epoch in range(1, EPOCHS + 1):
    for images, labels in batches:
        run.loss(run.model(images), labels).backward()
        optimizer.step()
        optimizer.zero_grad()
    with run.consensus():  # on all ranks: run.model is their mean here
        if run.rank == 0:
            tell(f"epoch {epoch}", run.model, test)

run.finish()
if run.rank == 0:
    tell("plain network", run.export_model(), test)
