"""structlearn with gossip in your own loop: ranks prune one network together, each at its own pace.

    mpiexec -n 2 python examples/loop_ranks.py

`m.local_sgd()` in place of `m.gossip()` also runs under torchrun. Without a launcher the script trains alone.
"""

import torch
from digits import load, network, tell
from torch.utils.data import DataLoader, Subset

import structlearn
from structlearn import methods as m

EPOCHS = 10

torch.manual_seed(0)
training, test = load()
model, rank = network(), structlearn.rank()
shard = Subset(training, range(rank, len(training), structlearn.world_size()))  # shards need not be equally long
batches = DataLoader(shard, batch_size=28, shuffle=True)
optimizer = structlearn.optimizer(model, m.budget(flops=0.5), m.gossip(), steps=EPOCHS * len(batches))

for epoch in range(1, EPOCHS + 1):
    for images, labels in batches:
        torch.nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()
        optimizer.zero_grad()
    if rank == 0:
        tell(f"epoch {epoch}", model, test)  # this rank's own model, until the last step gives all ranks their mean

if rank == 0:
    tell("plain network", model, test)
