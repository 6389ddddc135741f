"""How each side trains. All have the same initial weights, batches, optimizer and warm-up."""

import itertools
import json
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar, Final

import tasks
import torch
import torch.distributed as dist
import yaml
from plan import TASKS, Run
from stopwatch import Stopwatch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.nn.parallel import DistributedDataParallel

import structlearn
from structlearn.hpc.callbacks.callback import CallbackContext
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.data.loading.batch_loader import rank_batches
from structlearn.hpc.run import train_run
from structlearn.hpc.run_folder import EXCHANGE_FILE
from structlearn.hpc.runtime.stop_signals import StopRequest

WARMUP_STEPS: Final = 20
WEIGHT_DECAY: Final = 0.01


def _batches(run: Run, train: tuple[Tensor, Tensor], ranks: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the batches that structlearn's loader gives this rank."""
    (inputs, targets), size = train, TASKS[run.task].batch_size
    for epoch in itertools.count():
        order = rank_batches(len(inputs), size, seed=run.seed, epoch=epoch, rank=dist.get_rank(), world_size=ranks)
        for rows in torch.from_numpy(order):
            yield inputs[rows], targets[rows]


def _distribute(run: Run, model: nn.Module) -> tuple[nn.Module, PeriodicModelAverager | None]:
    """Return the module to call, and what averages its weights after a step."""
    if run.side == "single":
        return model, None
    options = yaml.safe_load(run.setting)
    wrapped = DistributedDataParallel(model, gradient_as_bucket_view=True)
    if run.side == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, options["rank"], options["start"], batch_tensors_with_same_shape=True)
        wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    if run.side == "post_local":
        local = post_localSGD_hook.PostLocalSGDState(None, None, options["warmup"], post_local_gradient_allreduce=False)
        wrapped.register_comm_hook(local, post_localSGD_hook.post_localSGD_hook)
        return wrapped, PeriodicModelAverager(options["period"], options["warmup"])
    return wrapped, None


def train_with_torch(run: Run, folder: str, stopwatch: Stopwatch) -> None:
    """Train in a plain loop."""
    model = tasks.model(run.task, run.seed)
    called, averager = _distribute(run, model)
    optimizer = torch.optim.AdamW(model.parameters(), run.lr, weight_decay=WEIGHT_DECAY, fused=True)
    batches = _batches(run, tasks.samples(run.task, folder)["train"], 1 if run.side == "single" else 2)
    stopwatch.start()
    for step, (inputs, targets) in enumerate(batches, 1):
        optimizer.param_groups[0]["lr"] = run.lr * min(1, step / WARMUP_STEPS)
        tasks.loss_of(called(inputs), targets).backward()
        optimizer.step()
        if averager is not None:
            averager.average_parameters(model.parameters())
        optimizer.zero_grad()
        stopwatch.after_step(model)
        if stopwatch.is_done:
            return


class Timed(structlearn.Callback):
    """Connects a run of structlearn to the stopwatch."""

    stopwatch: ClassVar[Stopwatch]

    def on_train_start(self, _context: CallbackContext) -> None:
        """Start the clock."""
        self.stopwatch.start()

    def on_step_start(self, context: CallbackContext) -> None:
        """Count the previous step. `on_step_end` would come before its exchange."""
        if context.step > 1:
            self.stopwatch.after_step(context.model)
        if self.stopwatch.is_done:
            context.stop()


def train_with_structlearn(run: Run, folder: str, stopwatch: Stopwatch, comm: Communicator) -> dict[str, Any]:
    """Train in the engine, in one stretch without evaluations or checkpoints. Return `auto`'s choice on rank 0."""
    run_dir = comm.all_gather(tempfile.mkdtemp() if comm.rank == 0 else "", "agree on a folder")[0]
    steps = stopwatch.max_steps + WARMUP_STEPS  # never reached: the stopwatch ends the run
    config = resolve_config({
        "run_dir": run_dir,
        "seed": run.seed,
        "steps": steps,
        "data": {"name": "tasks:samples", "kind": run.task, "folder": folder, "batch_size": TASKS[run.task].batch_size},
        "model": {"name": "tasks:model", "kind": run.task, "seed": run.seed},
        "optimizer": {"name": "adamw", "lr": run.lr, "weight_decay": WEIGHT_DECAY},
        "schedule": {"name": "constant", "warmup_steps": WARMUP_STEPS},
        "exchange": yaml.safe_load(run.setting),
        "evaluation": {"every_steps": steps, "samples": 16},
        "callbacks": [{"name": "sides:Timed"}],
    })  # fmt: skip
    Timed.stopwatch = stopwatch
    train_run(config, comm, StopRequest(), progress="none")
    comm.barrier("finish the run")
    if comm.rank > 0:
        return {}
    file = Path(run_dir, EXCHANGE_FILE)
    choice = json.loads(file.read_text(encoding="utf-8"))["choice"] if file.exists() else {}
    shutil.rmtree(run_dir)
    return choice


def train(run: Run, folder: str, comm: Communicator, max_steps: int | None = None) -> dict[str, Any]:
    """Make a run, and return its row on rank 0. Collective."""
    row: dict[str, Any] = run._asdict()
    if run.side != "single" or comm.rank == 0:
        stopwatch = Stopwatch(run, tasks.model(run.task, run.seed), tasks.samples(run.task, folder)["valid"])
        stopwatch.max_steps = max_steps or stopwatch.max_steps
        choice = {}
        if run.side == "ours":
            choice = train_with_structlearn(run, folder, stopwatch, comm)
        else:
            train_with_torch(run, folder, stopwatch)
        row |= stopwatch.result()
        if choice:
            measuring_s = choice["measured"]["seconds"]
            row |= {"exchange": choice["label"], "measuring_s": measuring_s}
            row["seconds"] = round(row["seconds"] + measuring_s, 4)
    dist.barrier()  # gloo waits without using a core
    return row
