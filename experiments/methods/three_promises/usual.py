"""The usual way, on two ranks of mpiexec: a narrow model, DDP, and AdamW with a cosine schedule.

python usual.py DATA STORE STEPS BATCH_SIZE WIDTH SEED LR...    prints a line of JSON for each learning rate
"""

from __future__ import annotations

import argparse
import itertools
import json
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING

sys.path.append(str(Path(__file__).resolve().parents[3]))

import task
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from experiments._shared.image_tasks import Samples, accuracy, set_rate
from structlearn.hpc.data.loading.batch_loader import rank_batches
from structlearn.hpc.machine.launcher import detect_launch

if TYPE_CHECKING:
    from torch import Tensor, nn


def shared_accuracy(model: nn.Module, samples: tuple[Tensor, Tensor]) -> float:
    """Return the accuracy in percent. Each rank takes half of the samples."""
    half = Samples(*(each.chunk(2)[dist.get_rank()] for each in samples))
    total = torch.tensor(accuracy(task.TASK, model, half))
    dist.all_reduce(total)
    return round(float(total) / 2, 2)


def train(options: argparse.Namespace, lr: float) -> dict[str, float]:
    """Train on the batches that structlearn's loader gives each rank, and return the results."""
    parts = task.samples(options.data)
    images, classes = parts["train"]
    torch.manual_seed(options.seed)
    model = task.model(options.width)
    # BatchNorm's statistics are not sent in every step, but averaged at the end.
    wrapped = DistributedDataParallel(model, broadcast_buffers=False, gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr, fused=True)
    batches = itertools.chain.from_iterable(
        rank_batches(
            len(images), options.batch_size, seed=options.seed, epoch=epoch, rank=dist.get_rank(), world_size=2
        )
        for epoch in itertools.count()
    )
    start = time.perf_counter()
    for step, rows in zip(range(options.steps), batches, strict=False):
        set_rate(optimizer, lr, step, options.steps)
        inputs = images[rows].contiguous(memory_format=torch.channels_last)
        torch.nn.functional.cross_entropy(wrapped(inputs), classes[rows]).backward()
        optimizer.step()
        optimizer.zero_grad()
    seconds = round(time.perf_counter() - start, 2)
    for buffer in model.buffers():
        if buffer.is_floating_point():
            dist.all_reduce(buffer.div_(2))
    scores = {part: shared_accuracy(model, parts[part]) for part in ("valid", "test")}
    return {"lr": lr, **scores, "training_seconds": seconds, "parameters": sum(map(torch.numel, model.parameters()))}


def main() -> None:
    """Train at each learning rate."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name, kind in {"data": str, "store": str, "steps": int, "batch_size": int, "width": float, "seed": int}.items():
        parser.add_argument(name, type=kind)
    parser.add_argument("rates", type=float, nargs="+")
    options, launch = parser.parse_args(), detect_launch()
    if launch is None or launch.rank is None:
        parser.error("start it with mpiexec -n 2")
    dist.init_process_group("gloo", f"file://{options.store}", rank=launch.rank, world_size=2)
    for lr in options.rates:
        found = train(options, lr)
        if launch.rank == 0:
            print(json.dumps(found), flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
