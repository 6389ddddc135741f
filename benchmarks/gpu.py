"""Speed on a GPU: a step with every method and exchange beside its baseline, in one file.

    python benchmarks/gpu.py                           # writes benchmarks/results/gpu.md
    python benchmarks/gpu.py --only auto gossip --set compute.compile=true --out compiled.md
    python benchmarks/gpu.py --small                   # tiny models, to try the script; also on a simulated GPU
    python benchmarks/gpu.py --stand-in                # the same on a CPU

Each row is a real run in bfloat16 on random data: ResNet-50 with batches of 128 images and, for the main methods,
GPT-2 with 12 x 1,024 tokens. 64 steps are timed after 16. Methods that prune during training are timed before their
first cut. Their baseline is the run with SGD or AdamW alone, and that of the exchanges is all-reduce. It runs first
and last, and the ratio of the two shows the noise. Exchanges run on two ranks, which take two GPUs or share one.
A last table has the device's limits, steps against plain PyTorch's, image loading, and a bare all-reduce.

The sizes are chosen for about ten minutes on two A100s; that is an estimate, since no GPU has run this script.
A run that fails has the reason in its row, and the exit code is then 1. If memory runs out, repeat that row with
`--set data.batch_size=4`. `make test-gpu` checks that the results on a GPU are right.
"""

import argparse
import json
import os
import shlex
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import torch
from gpu_cases import BASELINE, EXCHANGES, METHODS, Case, Keys, case_config, list_cases
from gpu_runs import Timing, time_cases
from measure import RESULTS, describe_commit, format_table, is_rank, run_on_ranks
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

import structlearn
from structlearn import models
from structlearn.hpc.accelerator.backend_selection import select_backend
from structlearn.hpc.accelerator.device_setup import select_device
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.overrides import parse_overrides
from structlearn.hpc.config.sections.data_images import CustomImages
from structlearn.hpc.data import BatchLoader, build_loader, load_dataset
from structlearn.hpc.runtime.errors import ConfigError

Row = tuple[str, str]
CLOCK = {"name": "gpu_runs:StepClock", "warmup": 16, "steps": 64}
"""`auto` renews its bases and its last good state once in 64 steps."""
SMALL_CLOCK = CLOCK | {"warmup": 3, "steps": 8}


def time_all_reduce(device_type: str, *, large: bool) -> None:
    """Be one of two ranks, and time a mean with the backend that a run would choose. Rank 0 prints the row."""
    comm, config = connect_ranks(120), validate_config({"compute": {"device": device_type, "share_devices": True}})
    device = select_device(config.compute, comm)
    chosen = select_backend(config, comm, device)
    where = device if chosen.supports_device(device) else "cpu"
    values = torch.zeros(2**26 if large else 2**16, device=where)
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


def of_images(folder: Path, device: torch.device, *, large: bool) -> Row:
    """Compare a step that reads its images with one that has them."""
    root = pictures(folder / "pictures")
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


def of_speed(device: torch.device, *, large: bool) -> Iterator[Row]:
    """Compare the step of networks with plain PyTorch's, and with what the device can do."""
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


def device_table(device: torch.device, *, large: bool) -> list[str]:
    """Measure what needs no run."""
    all_reduce = run_on_ranks(2, [__file__, *sys.argv[1:]], limit_s=300)
    with tempfile.TemporaryDirectory() as folder:
        rows = [*of_speed(device, large=large), of_images(Path(folder), device, large=large), all_reduce]
    return ["| what | found |", "|---|---|", *(f"| {what} | {found} |" for what, found in rows)]


def step_table(cases: list[Case], results: list[Timing | str]) -> list[str]:
    """Return a row for each case, with its time over that of its model's baseline."""
    lines = ["| model | run | ms a step | over the baseline | peak GB on the GPU |", "|---|---|---:|---:|---:|"]
    baseline = None
    for case, result in zip(cases, results, strict=True):
        if case.name == BASELINE:
            baseline = result
        if isinstance(result, Timing):
            ratio = f"{result.step_s / baseline.step_s:.2f}" if isinstance(baseline, Timing) else ""
            cells = f"{1e3 * result.step_s:.4g} | {ratio} | {result.peak_bytes / 1e9:.3g}"
        else:
            cells = f"failed: {' '.join(result.replace('|', ' ').split())} | |"
        lines.append(f"| {case.model} | {case.name} | {cells} |")
    return lines


def select_cases(variants: dict[str, Keys], given: argparse.Namespace) -> list[Case]:
    """Return the cases that the command asks for. Raises ConfigError for a wrong ``--set``."""
    keys = {
        "callbacks": [SMALL_CLOCK if given.small else CLOCK],
        "compute.device": "cpu" if given.stand_in else "cuda",
        "compute.share_devices": True,
        "compute.deadline_s": 300,
        **dict(parse_overrides([f"--{override}" for override in given.set])),
    }
    selected = {name: variant for name, variant in variants.items() if not given.only or name in given.only}
    cases = [case._replace(keys=case.keys | keys) for case in list_cases(selected, small=given.small)]
    for case in cases:
        case_config(case.keys)
    return cases


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--small", action="store_true", help="tiny models and few steps")
    parser.add_argument("--stand-in", action="store_true", help="--small, with a CPU in the place of the GPU")
    names = [*METHODS, *EXCHANGES, "device"]
    parser.add_argument("--only", nargs="+", choices=names, metavar="NAME", help=f"some of: {'; '.join(names)}")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a key of all runs")
    parser.add_argument("--out", type=Path, help="the file to write; without other options, results/gpu.md")
    given = parser.parse_args()
    given.small |= given.stand_in
    if given.out is None and not (given.small or given.only or given.set):
        given.out = RESULTS / "gpu.md"
    if given.out and (given.out.is_dir() or not given.out.parent.is_dir()):
        parser.error(f"--out: got {given.out}; give a file in a folder that exists")
    return given


def main() -> None:
    """Measure. The file is written after each table, so that a later failure loses nothing."""
    given = parse_arguments()
    if not given.stand_in and not torch.cuda.is_available():
        sys.exit("gpu.py: torch finds no CUDA device here; give --stand-in to try the script itself on a CPU")
    device = torch.device("cpu" if given.stand_in else "cuda")
    if is_rank():
        time_all_reduce(device.type, large=not given.small)
        return
    try:
        methods, exchanges = select_cases(METHODS, given), select_cases(EXCHANGES, given)
    except ConfigError as error:
        sys.exit(f"gpu.py: {error}")
    lines = [f"`{shlex.join(['gpu.py', *sys.argv[1:]])}`, with {torch.cuda.device_count()} GPU(s) visible"]
    print(describe_commit(), flush=True)

    def publish(title: str, table: list[str]) -> None:
        section = ["", f"## {title}", "", *table]
        print("\n".join(section), flush=True)
        lines.extend(section)
        if given.out:
            given.out.write_text(format_table("The package on a GPU", lines), encoding="utf-8")

    failures = 0
    for title, cases, ranks in (("Methods", methods, 1), ("Exchanges on two ranks", exchanges, 2)):
        if cases:
            results = list(time_cases(cases, ranks))
            failures += sum(isinstance(result, str) for result in results)
            publish(title, step_table(cases, results))
    if not given.only or "device" in given.only:
        publish("The device", device_table(device, large=not given.small))
    if failures:
        sys.exit(f"gpu.py: {failures} run(s) failed; their rows say why")


if __name__ == "__main__":
    main()
