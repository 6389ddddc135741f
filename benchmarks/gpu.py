"""Speed on a GPU: steps against plain PyTorch's, steps that read images, and an all-reduce between two ranks.

    python benchmarks/gpu.py               # two ranks take two devices, or share one
    python benchmarks/gpu.py --stand-in    # small sizes on a CPU, for this script's own test

`make test-gpu` checks that the results on a GPU are right.
"""

import argparse
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import torch
from measure import is_rank, publish_table, run_on_ranks
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

import structlearn
from structlearn import models
from structlearn.hpc.accelerator.backend_selection import select_backend
from structlearn.hpc.accelerator.device_setup import select_device
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.sections.data_images import CustomImages
from structlearn.hpc.data import BatchLoader, build_loader, load_dataset

Row = tuple[str, str]


def time_all_reduce(device_type: str) -> None:
    """Be one of two ranks, and time a mean with the backend that a run would choose. Rank 0 prints the row."""
    comm, config = connect_ranks(120), validate_config({"compute": {"device": device_type, "share_devices": True}})
    device = select_device(config.compute, comm)
    chosen = select_backend(config, comm, device)
    where = device if chosen.supports_device(device) else "cpu"
    values = torch.zeros(2**26 if device.type == "cuda" else 2**16, device=where)
    took = seconds(lambda: chosen.start_mean(values, "time a mean").wait(), device, 5)
    if comm.rank == 0:
        speed = f"{values.nbytes / 2**20:g} MiB at {values.nbytes / took / 1e9:.2f} GB/s"
        print(json.dumps(["all-reduce on two ranks", f"{speed} with {chosen.transport}"]))


def pictures(folder: Path) -> Path:
    """Make a folder with images of two classes."""
    chance = np.random.default_rng(0)
    for name in ("noise", "stripes"):
        (folder / name).mkdir(parents=True)
        for number in range(160):
            pixels = chance.integers(0, 256, (16, 1 if name == "stripes" else 20, 3), dtype=np.uint8)
            cv2.imwrite(str(folder / name / f"{number}.jpg"), cv2.resize(pixels, (500, 375)))
    return folder


def fed(root: Path, device: torch.device, size: int) -> BatchLoader:
    """Return the batches of the images."""
    config = CustomImages(root=str(root), size=size, batch_size=32, validation=0.0, test=0.0)
    cores = len(os.sched_getaffinity(0))
    return build_loader(
        load_dataset(config, 0), config, device, seed=0, rank=0, world_size=1, channels_last=True, cores=cores
    )


def of_images(folder: Path, device: torch.device) -> Row:
    """Compare a step that reads its images with one that has them."""
    root = pictures(folder / "pictures")
    large = device.type == "cuda"

    size = 224 if large else 32
    model = models.build("resnet50" if large else "resnet18", (3, size, size), 2, width=1 if large else 0.125)
    model = model.to(device, memory_format=torch.channels_last)
    stepper = torch.optim.SGD(model.parameters(), lr=1e-3, fused=True)
    batches = fed(root, device, size).training_batches(0)
    one = next(batches)

    def step(images: torch.Tensor, classes: torch.Tensor) -> None:
        with torch.autocast(device.type, dtype=torch.bfloat16, enabled=large):  # some CPUs take minutes for it
            answer = model(images)
        nn.functional.cross_entropy(answer.float(), classes).backward()
        stepper.step()
        stepper.zero_grad()

    times = 50 if large else 3
    reading, having = (seconds(work, device, times) for work in (lambda: step(*next(batches)), lambda: step(*one)))
    found = f"{32 / reading:,.0f} images/s; a step takes {reading / having:.3f} of one whose batch is there already"
    return "images, read beside the steps", found


def seconds(work: Callable[[], object], device: torch.device, times: int) -> float:
    """Return the seconds of a piece of work, on average, after a warm-up."""
    for _ in range(3):
        work()
    if device.type == "cuda":
        torch.cuda.synchronize()
    began = time.perf_counter()
    for _ in range(times):
        work()
    if device.type == "cuda":
        torch.cuda.synchronize()
    return (time.perf_counter() - began) / times


def of_speed(device: torch.device) -> Iterator[Row]:
    """Compare the step of networks with plain PyTorch's, and with what the device can do."""
    large = device.type == "cuda"
    side = 8192 if large else 512
    square = torch.randn(side, side, device=device)
    arithmetic = 2 * side**3 / seconds(lambda: square @ square, device, 10)
    target = torch.empty_like(square)
    bandwidth = 2 * square.nbytes / seconds(lambda: target.copy_(square), device, 20)
    yield "device", f"{arithmetic / 1e12:.3g} TFLOP/s, {bandwidth / 1e9:.3g} GB/s in float32"
    cases = [
        ("mlp", (1, 28, 28), 128, {"widths": (1000, 1000, 10)}),
        ("resnet18", (3, 32, 32), 128 if large else 8, {} if large else {"width": 0.125}),
    ]
    if large:
        cases += [("resnet50", (3, 224, 224), 64, {}), ("vgg19", (3, 32, 32), 128, {})]
    for name, shape, batch, options in cases:

        def measure(name: str = name, shape: Any = shape, batch: int = batch, options: Any = options) -> str:
            torch.manual_seed(0)
            x, y = torch.randn(batch, *shape, device=device), torch.randint(10, (batch,), device=device)
            model = models.build(name, shape, 10, **options).to(device)
            run = structlearn.prepare(model)
            ours = run.optimizer(torch.optim.SGD, lr=1e-3, momentum=0.9, fused=True)
            theirs = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9, fused=True)

            def plain() -> None:
                nn.functional.cross_entropy(model(x), y).backward()
                theirs.step()
                theirs.zero_grad()

            def prepared() -> None:
                run.loss(run.model(x), y).backward()
                ours.step()
                ours.zero_grad()

            with FlopCounterMode(display=False) as counter:
                plain()
            times = 30 if large else 3
            one, other = seconds(prepared, device, times), seconds(plain, device, times)
            moved = 7 * sum(
                each.nbytes for each in model.parameters()
            )  # weight, gradient and momentum, read and written
            return (
                f"{1e3 * one:.3g} ms a step, {one / other:.3f} of plain PyTorch's; "
                f"{100 * counter.get_total_flops() / one / arithmetic:.0f} % of the arithmetic, "
                f"{100 * moved / one / bandwidth:.0f} % of the bandwidth for the weights alone"
            )

        yield f"{name}, batch {batch}", measure()


def main() -> None:
    """Measure, and publish the table."""
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--stand-in", action="store_true", help="a CPU in the place of the GPU")
    given = options.parse_args()
    if not given.stand_in and not torch.cuda.is_available():
        sys.exit("gpu.py: torch finds no CUDA device here; give --stand-in to try the script itself on a CPU")
    device = torch.device("cpu" if given.stand_in else "cuda")
    if is_rank():
        time_all_reduce(device.type)
        return
    with tempfile.TemporaryDirectory() as folder:
        rows = [*of_speed(device), of_images(Path(folder), device)]
    rows.append(tuple(run_on_ranks(2, [__file__, *sys.argv[1:]], limit_s=300)))
    lines = ["| what | found |", "|---|---|", *(f"| {what} | {found} |" for what, found in rows)]
    if given.stand_in:
        print("\n".join(lines))
    else:
        publish_table("gpu", "The package on a GPU", lines)


if __name__ == "__main__":
    main()
