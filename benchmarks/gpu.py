"""The first run on a machine with a GPU: what runs, what differs from the CPU, what waits, and how fast it is.

    python benchmarks/gpu.py               # under ten minutes; two ranks take two devices, or share one
    python benchmarks/gpu.py --stand-in    # the same script on a CPU, for this script's own test

A failing part does not stop the others, and the table ends with the failures. In the steps of methods and optimisers,
PyTorch makes each hidden wait for the device an error.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import cv2
import numpy as np
import torch
from measure import is_rank, publish_table, run_on_ranks
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

import structlearn
from structlearn import methods, models
from structlearn.hpc.accelerator import device_setup as devices
from structlearn.hpc.accelerator.backend_selection import select_backend
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data_images import CustomImages, ImageAugment
from structlearn.hpc.config.sections.exchange import Sync
from structlearn.hpc.data import BatchLoader, build_loader, load_dataset
from structlearn.hpc.engine import Engine
from structlearn.hpc.errors import ConfigError
from structlearn.hpc.exchange import PauseSchedule
from structlearn.hpc.exchange.compressed.codecs import CODECS, Codec
from structlearn.hpc.exchange.sync_ddp import SyncStrategy
from structlearn.hpc.methods import build_optimizer
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.jobs.ranks.mpi_launch import find_mpiexec, mpiexec_command, rank_environment
from structlearn.method_defaults import CODEC_BLOCK
from structlearn.methods.method import Method

Row = tuple[str, str]
CLOSE = 1e-3
"""Largest relative difference between losses of a device and of the CPU that needs no remark."""
RANDOM = {
    "dropout", "dropconnect", "targeted_dropout", "input_noise", "weight_noise", "label_noise", "norm_noise",
    "variational", "reve",
}  # fmt: skip
"""Methods whose random numbers are the device's own."""
RUN: dict[str, Any] = {
    "epochs": 2,
    "data": {"name": "digits", "batch_size": 64},
    "model": {"name": "resnet18", "width": 0.125},
    "compute": {"share_devices": True, "deadline_s": 120},
}


MORTAL = Path(__file__).parents[1] / "tests" / "support" / "mortal.py"


def attempt(what: str, look: Callable[[], str]) -> Row:
    """Return what was looked at, and what came of it."""
    began = time.perf_counter()
    try:
        found = look()
    except Exception as error:  # noqa: BLE001 - the next part is to be tried, too
        found = f"FAILED: {type(error).__name__}: {str(error).strip().partition(chr(10))[0]}"
    if os.environ.get("PMI_RANK", "0") == "0":
        print(f"{what}: {found} ({time.perf_counter() - began:.1f} s)", file=sys.stderr, flush=True)
    return what, found.replace("|", "/")


@contextmanager
def no_waits(device: torch.device) -> Iterator[None]:
    """Make each hidden wait for a CUDA device an error."""
    if device.type == "cpu":
        yield
        return
    torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode("default")


def apart(ours: list[float], theirs: list[float]) -> str:
    """Return how far two lists of losses are apart."""
    worst = max(abs(one - other) / max(abs(other), 1e-6) for one, other in zip(ours, theirs, strict=True))
    return "as on the CPU" if worst <= CLOSE else f"DIFFERS from the CPU by {worst:.1e}"


# --- steps of methods and optimisers --------------------------------------------------------------------


def network() -> nn.Module:
    """Return a small network with a convolution, BatchNorms and linear layers."""
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(1, 16, 3), nn.BatchNorm2d(16), nn.ReLU(), nn.Flatten(),
        nn.Linear(576, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 10),
    )  # fmt: skip


def steps(chosen: list[Method], device: torch.device) -> list[float]:
    """Return the losses of some steps, with a cut amid them where a method prunes."""
    torch.manual_seed(1)
    x, y = torch.randn(64, 1, 8, 8).to(device), torch.randint(10, (64,)).to(device)
    run = structlearn.prepare(network().to(device), *chosen, example=x[:2], batches=[(x, y)], samples=1000, seed=0)
    stepper = run.optimizer()
    losses = []
    for part in range(2):
        for number in range(4):
            with no_waits(device) if number else nullcontext():  # the first step makes tables and compiles
                loss = run.loss(run.model(x), y)
                loss.backward()
                stepper.step()
                stepper.zero_grad()
            losses.append(loss.detach())
        run.end_epoch(0.5 + part)
        if run.sparsifier is not None:
            run.next_level()
    return torch.stack(losses).tolist()


def of_methods(device: torch.device) -> Iterator[Row]:
    """Try each method of the package."""
    needed: dict[str, dict[str, Any]] = {
        "budget": {"flops": 0.5, "until_step": 5},  # it cuts after the first and the fifth step, which may wait
        "distill": {"teacher": network()},
        "gossip": {"rho": 0.5},
        "local_sgd": {"tau": 2},
        "swa": {"steps": 4},
    }
    for name, kind in vars(methods).items():
        if not isinstance(kind, type) or not issubclass(kind, Method):
            continue

        def look(name: str = name, kind: type[Method] = kind) -> str:
            chosen = [kind(**needed.get(name, {}))]
            found = steps(chosen, device)
            return "runs" if name in RANDOM else apart(found, steps(chosen, torch.device("cpu")))

        yield attempt(f"method {name}", look)


def of_optimisers(device: torch.device) -> Iterator[Row]:
    """Try each optimiser of a run."""

    def trained(name: str, where: torch.device) -> list[float]:
        torch.manual_seed(1)
        x, y = torch.randn(64, 1, 8, 8).to(where), torch.randint(10, (64,)).to(where)
        model = network().to(where)
        stepper, losses = (
            build_optimizer.build_optimizer(validate_config({"optimizer": {"name": name}}).optimizer, model),
            [],
        )
        for number in range(4):
            with no_waits(where) if number else nullcontext():
                loss = nn.functional.cross_entropy(model(x), y)
                loss.backward()
                stepper.step()
                stepper.zero_grad()
            losses.append(loss.detach())
        return torch.stack(losses).tolist()

    for name in ("sgd", "adam", "adagrad", "rmsprop"):
        yield attempt(
            f"optimiser {name}", lambda name=name: apart(trained(name, device), trained(name, torch.device("cpu")))
        )


def of_codecs(device: torch.device) -> Iterator[Row]:
    """Check that each codec waits for nothing, and that the device decodes its bytes as the CPU does."""
    blocks = torch.randn(64, CODEC_BLOCK, generator=torch.Generator().manual_seed(0))
    for name, codec in CODECS.items():

        def look(codec: Codec = codec) -> str:
            given = blocks.to(device)
            codec.decode(codec.encode(given))  # the first call makes tables
            with no_waits(device):
                decoded = codec.decode(rows := codec.encode(given))
            if not torch.equal(decoded.cpu(), codec.decode(rows.cpu())):
                return "DIFFERS from the CPU in what it decodes"
            errors = [float((each - blocks).norm()) for each in (decoded.cpu(), codec.decode(codec.encode(blocks)))]
            return apart(errors[:1], errors[1:])

        yield attempt(f"codec {name}", look)


# --- whole runs ----------------------------------------------------------------------------------------


class After:
    """Asks a run to stop after some steps."""

    def __init__(self, steps: float) -> None:
        self._left = steps

    @property
    def requested(self) -> bool:
        """Whether it is time."""
        self._left -= 1
        return self._left < 0


def trained(run_dir: Path, comm: Any = None, stop: float = float("inf"), **sections: Any) -> list[float]:
    """Train or resume a run in this process, and return the training loss of each epoch."""
    values = {**RUN, **sections, "compute": {**RUN["compute"], **sections.get("compute", {})}}
    config, comm = validate_config({**values, "run_dir": str(run_dir)}), comm or SingleProcess()
    if comm.rank == 0:
        freeze_config(config)
    comm.barrier("make the folder")
    engine = Engine(build_components(config, comm, After(stop), print))
    if (loaded := engine.components.checkpoints.load()) is not None:
        restore_checkpoint(engine, loaded)
    engine.run(SilentDisplay())
    losses: list[float] = engine.state.record["epochs"].columns["train_loss"]
    return losses


def of_runs(folder: Path) -> Iterator[Row]:
    """Try precisions, memory formats, compiled code, determinism, and the places of samples."""
    plain = trained(folder / "plain")
    forms: dict[str, dict[str, Any]] = {
        "bfloat16": {"compute": {"precision": "bfloat16"}},
        "channels last": {"compute": {"channels_last": True}},
        "compiled, with noise measured": {"compute": {"compile": True}, "record": {"noise_every": 5}},
        "noise and smoothness measured": {"record": {"noise_every": 5, "smoothness_every": 5}},
        "deterministic": {"compute": {"deterministic": True}},
    }
    for name, sections in forms.items():
        yield attempt(
            f"run, {name}",
            lambda name=name, sections=sections: (
                f"losses {trained(folder / name, **sections)[-1]:.4f}, plain {plain[-1]:.4f}"
            ),
        )
    torch.use_deterministic_algorithms(False)

    def places() -> str:
        one, other = (trained(folder / place, data={**RUN["data"], "placement": place}) for place in ("device", "host"))
        return "the same batches" if one == other else f"DIFFERS: {one} on the device, {other} on the host"

    yield attempt("samples on the device and on the host", places)


def of_moves(folder: Path) -> Iterator[Row]:
    """Start runs on one kind of device, and resume them on the other."""

    @contextmanager
    def on_cpu() -> Iterator[None]:
        hidden = mock.patch.object(torch.cuda, "is_available", return_value=False)
        with hidden, mock.patch.object(devices, "count_cuda_devices", return_value=0):
            yield

    for name in ("sgd", "adagrad", "adam"):
        for first, second, way in ((on_cpu, nullcontext, "CPU to GPU"), (nullcontext, on_cpu, "GPU to CPU")):

            def look(name: str = name, first: Any = first, second: Any = second, way: str = way) -> str:
                run_dir = folder / f"{name} {way}"
                with first():
                    trained(run_dir, stop=30, optimizer={"name": name})
                with second():
                    losses = trained(run_dir, optimizer={"name": name})
                return f"goes on, and ends at {losses[-1]:.4f}"

            yield attempt(f"a checkpoint with {name} from {way}", look)


# --- ranks ---------------------------------------------------------------------------------------------

EXCHANGES: dict[str, dict[str, Any]] = {
    "sync": {"name": "sync"},
    "sync, bfloat16": {"name": "sync", "payload": "bfloat16"},
    "sync, powersgd": {"name": "sync", "compress": "powersgd", "rank": 2},
    "persyn": {"name": "persyn", "tau": 5},
    "persyn, sign": {"name": "persyn", "tau": 2, "compress": "sign"},
    "persyn, int8, DiLoCo": {"name": "persyn", "tau": 5, "compress": "int8", "outer_lr": 0.7, "outer_momentum": 0.5},
    "gossip": {"name": "gossip", "rho": 0.2},
    "gossip, sign": {"name": "gossip", "rho": 1, "compress": "sign"},
    "gossip, int8": {"name": "gossip", "rho": 0.2, "payload": "int8"},
    "easgd": {"name": "easgd", "tau": 5},
    "easgd in step": {"name": "easgd", "tau": 5, "mode": "sync"},
    "downpour": {"name": "downpour", "tau": 5},
}


def as_rank(folder: Path) -> None:
    """Be one of two ranks: try each exchange, stopped and resumed; rank 0 prints what came of them."""
    comm, found = connect_ranks(120), []
    for name, exchange in EXCHANGES.items():

        def look(name: str = name, exchange: dict[str, Any] = exchange) -> str:
            trained(folder / name, comm, 12, exchange=exchange)
            losses = trained(folder / name, comm, exchange=exchange)
            return f"stopped, resumed, and ends at {losses[-1]:.4f}"

        found.append(attempt(f"two ranks, {name}", look))

    def pointers() -> str:
        other, one = (
            trained(folder / choice, comm, compute={"backend": "mpi", "device_pointers": choice})
            for choice in ("never", "auto")
        )
        used = "device pointers" if comm.device_pointers else "no device pointers"
        return f"{used}; {apart(one, other).replace('on the CPU', 'through the host')}"

    found.append(attempt("two ranks, pointers of the device against the host's way", pointers))
    found += of_backends(folder, comm)
    if comm.rank == 0:
        print(json.dumps(found))


def of_backends(folder: Path, comm: Communicator) -> Iterator[Row]:
    """Try NCCL, which needs two GPUs; without them gloo runs the same code. Collective."""
    compute = {**RUN["compute"], "backend": "nccl" if torch.cuda.device_count() > 1 else "gloo"}
    config, name = validate_config({"compute": compute}), f"two ranks, {compute['backend']}"
    device = devices.select_device(config.compute, comm)

    def steps() -> str:
        chosen = select_backend(config, comm, device)
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(512, 512), nn.Linear(512, 8)).to(device)
        for payload in ("float32", "bfloat16"):
            sync = SyncStrategy(chosen, model, PauseSchedule(1000, None, comm.size), Sync(payload=payload))
            model.zero_grad()
            with no_waits(device if chosen.is_stream_ordered(device) else torch.device("cpu")):
                (model(torch.ones(1, 512, device=device)).sum() * (2 * comm.rank + 1)).backward()
                sync.after_backward()
                with sync.consensus():
                    mean = model[1].bias.grad.clone()
            sync.close()
            if not torch.equal(mean, torch.full_like(mean, 2)):
                return f"FAILED: the mean of 1 and 3 is {mean[0]} in {payload}"
        values = torch.zeros(2**26 if device.type == "cuda" else 2**16)
        values = values.to(device) if chosen.supports_device(device) else values
        took = seconds(lambda: chosen.start_mean(values, "time a mean").wait(), device, 5)
        return f"{chosen.transport}; a mean of {values.nbytes / 2**20:g} MiB at {values.nbytes / took / 1e9:.2f} GB/s"

    def run() -> str:
        trained(folder / "backend", comm, 12, compute=compute)
        ours = trained(folder / "backend", comm, compute=compute)
        theirs = trained(folder / "never", comm, compute={"backend": "mpi", "device_pointers": "never"})  # it is done
        return f"stopped, resumed, and {apart(ours, theirs).replace('on the CPU', 'with MPI')}"

    def compressed() -> str:
        exchange = EXCHANGES["persyn, sign"]
        ours = trained(folder / "backend, sign", comm, compute=compute, exchange=exchange)
        theirs = trained(folder / "mpi, sign", comm, compute={"backend": "mpi"}, exchange=exchange)
        return f"ends at {ours[-1]:.4f}, and with MPI at {theirs[-1]:.4f}"

    yield attempt("two ranks, backend auto", lambda: select_backend(Config(), comm, device).transport)
    yield attempt(f"{name}, steps without a wait for the device", steps)
    yield attempt(f"{name}, a run", run)
    yield attempt(f"{name}, persyn with sign", compressed)


def of_losses(folder: Path) -> Iterator[Row]:
    """Lose one of three ranks, killed or out of device memory, and check that the others continue."""
    config = folder / "losses.yaml"
    exchange, compute = {"name": "gossip", "rho": 0.5}, {**RUN["compute"], "fault_tolerance": "shrink"}
    config.write_text(json.dumps({**RUN, "exchange": exchange, "compute": compute}))
    for what, mark in (("killed", "@"), ("out of memory", "!")):

        def look(what: str = what, mark: str = mark) -> str:
            program = [sys.executable, str(MORTAL), str(config), str(folder / what), f"1{mark}Reporter.show_step:5"]
            try:
                line = mpiexec_command(find_mpiexec(), 3, program, tolerant=True)
            except ConfigError:
                return "not tried: it needs Open MPI, and this is another library"
            done = subprocess.run(
                line, env=rank_environment(3), capture_output=True, text=True, check=True, timeout=240
            )
            summary = json.loads(done.stdout.splitlines()[-1])
            return f"{summary['world_size']} of 3 go on, and end at {summary['test_loss']:.4f}"

        yield attempt(f"a rank {what}", look)


# --- images that are read while a run trains -----------------------------------------------------------


def pictures(folder: Path) -> Path:
    """Make a folder with images of two classes."""
    chance = np.random.default_rng(0)
    for name in ("noise", "stripes"):
        (folder / name).mkdir(parents=True)
        for number in range(160):
            pixels = chance.integers(0, 256, (16, 1 if name == "stripes" else 20, 3), dtype=np.uint8)
            cv2.imwrite(str(folder / name / f"{number}.jpg"), cv2.resize(pixels, (500, 375)))
    return folder


def fed(root: Path, device: torch.device, size: int, **keys: Any) -> BatchLoader:
    """Return the batches of the images."""
    config = CustomImages(root=str(root), size=size, batch_size=32, validation=0.0, test=0.0, **keys)
    cores = len(os.sched_getaffinity(0))
    return build_loader(
        load_dataset(config, 0), config, device, seed=0, rank=0, world_size=1, channels_last=True, cores=cores
    )


def of_images(folder: Path, device: torch.device) -> Iterator[Row]:
    """Compare batches of images with those on the CPU, and a step that reads them with one that has them."""
    root = pictures(folder / "pictures")
    large = device.type == "cuda"

    def alike() -> str:
        everything = ImageAugment(trivial=True, jitter=0.3, erase=0.5, mixup=0.2, cutmix=1.0)
        with no_waits(device):
            ours = list(fed(root, device, 64, augment=everything).epoch_batches(0))
        theirs = fed(root, torch.device("cpu"), 64, augment=everything).epoch_batches(0)
        worst = max(
            float((one.cpu() - other).abs().max())
            for pair in zip(ours, theirs, strict=True)
            for one, other in zip(*pair, strict=True)
        )
        return "as on the CPU" if worst <= CLOSE else f"DIFFER from the CPU by {worst:.1e}"

    def beside() -> str:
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
        return f"{32 / reading:,.0f} images/s; a step takes {reading / having:.3f} of one whose batch is there already"

    yield attempt("images, all changes", alike)
    yield attempt("images, read beside the steps", beside)


# --- speed ---------------------------------------------------------------------------------------------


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

        def look(name: str = name, shape: Any = shape, batch: int = batch, options: Any = options) -> str:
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

        yield attempt(f"{name}, batch {batch}", look)


def main() -> None:
    """Try everything, and publish the table."""
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--stand-in", action="store_true", help="a CPU in the place of the GPU")
    options.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    given = options.parse_args()
    if given.stand_in:
        RUN["data"]["train_size"] = 320
        RUN["model"] = {"name": "cnn", "channels": [4, 4], "hidden": [16], "norm": "batch"}
        torch.compiler.set_stance(force_backend="aot_eager")  # C++ for a CPU takes a minute, and says nothing of a GPU
    if is_rank():
        as_rank(given.folder)
        return
    if not given.stand_in and not torch.cuda.is_available():
        sys.exit("gpu.py: torch finds no CUDA device here; give --stand-in to try the script itself on a CPU")
    device = torch.device("cpu" if given.stand_in else "cuda")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        rows = [*of_methods(device), *of_optimisers(device), *of_codecs(device), *of_runs(folder), *of_moves(folder)]
        rows += [tuple(row) for row in run_on_ranks(2, [__file__, "--folder", name, *sys.argv[1:]], limit_s=300)]
        rows += [*of_losses(folder), *of_images(folder, device), *of_speed(device)]
    failed = [what for what, found in rows if "FAILED" in found or "DIFFERS" in found]
    rows.append(("in all", f"{len(rows) - len(failed)} fine; look at: {', '.join(failed) or 'nothing'}"))
    lines = ["| what | found |", "|---|---|", *(f"| {what} | {found} |" for what, found in rows)]
    if given.stand_in:
        print("\n".join(lines))
    else:
        publish_table("gpu", "The package on a GPU", lines)


if __name__ == "__main__":
    main()
