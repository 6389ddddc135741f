"""structlearn with DistributedDataParallel: all processes keep the same network while units are removed.

    torchrun --nproc-per-node 2 examples/loop_ddp.py

The first process decides which units go. `maxmin` replaces layers and `norm` needs validation scores, so this script
uses `prepare`. `run.wrap` creates a wrapper with any options again after each cut.
"""

import os

import torch
from digits import load, network, tell
from torch import distributed
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import structlearn
from structlearn import methods as m

device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
distributed.init_process_group("gloo")  # with a GPU for each process, "nccl" is faster
torch.manual_seed(0)
training, test = load()
run = structlearn.prepare(
    network().to(device),
    m.auto(),
    m.norm(strength=5e-4, threshold=0.05),
    m.maxmin(),
    m.clip(norm=1.0),
    example=training.tensors[0][:2],
)
optimizer = run.optimizer()
model = run.wrap(DistributedDataParallel)
sampler = DistributedSampler(training)  # each process has its share of the samples

for epoch in range(1, 11):
    sampler.set_epoch(epoch)
    for images, labels in DataLoader(training, batch_size=28, sampler=sampler):
        run.loss(model(images.to(device)), labels.to(device)).backward()
        optimizer.step()
        optimizer.zero_grad()
    run.end_epoch(tell(f"epoch {epoch}", run.model, test))

tell("plain network", run.export_model(), test)
distributed.destroy_process_group()
