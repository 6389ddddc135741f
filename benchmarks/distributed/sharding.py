"""GPT-2 124M under `compute.shard`: its memory on a device, and the time of a step beside plain FSDP2.

    python -m benchmarks.distributed.sharding memory
    python -m benchmarks.distributed.sharding time [--rounds 9]

`memory` trains with `auto` and half the FLOPs on four ranks, on GPUs or else on the simulated device of the tests. It
kills a rank after the cut, resumes on two ranks, and exports the result. The state is what a device holds right
after an optimizer step, with the gradients. `time` runs on two ranks on the CPU, where each step of a run
alternates with one of a plain loop over `fully_shard`, both with fused AdamW. Weights and tokens are random.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

import structlearn
from benchmarks.measure import (
    format_median,
    format_ratio,
    make_parser,
    pin_rank,
    publish_section,
    run_on_ranks,
    simulate_cuda,
)
from benchmarks.training.memory import GPTS, LIMIT_S, PHASES, Peaks, build_model
from structlearn.hpc.callbacks.callback import Callback, CallbackContext
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.run import train_run
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.export_model import export_run

MODULE = "benchmarks.distributed.sharding"
SAMPLES, TOKENS = 16, 32
"""The batch of all ranks together. From 512 tokens on, `auto` has the bases of both axes of each matrix."""
WARMUP = 2


def load_data() -> dict[str, tuple[torch.Tensor, torch.Tensor]]:
    generator = torch.Generator().manual_seed(0)
    inputs, targets = torch.randint(GPTS["gpt2"]["vocab_size"], (2, SAMPLES + 4, TOKENS), generator=generator)
    parts = {"test": slice(2), "valid": slice(2, 4), "train": slice(4, None)}
    return {name: (inputs[rows], targets[rows]) for name, rows in parts.items()}


def train(folder: Path, device: str, samples: int, **values: Any) -> None:
    comm = connect_ranks(LIMIT_S)
    values |= {
        "run_dir": str(folder),
        "model": {"name": "benchmarks.training.memory:build_model", "kind": "gpt2", "case": "all"},
        "data": {"name": f"{MODULE}:load_data", "batch_size": samples // comm.size},
        "compute": {"device": device, "shard": comm.size, "deadline_s": LIMIT_S},
    }
    train_run(resolve_config(values), comm, StopRequest(), progress="plain", as_json=True)


class Memory(Callback):
    """Writes the figures of rank 0 to a file, and kills that rank in a step."""

    def __init__(self, path: str, kill_at: int) -> None:
        self._path, self._kill_at = Path(path), kill_at

    def on_train_start(self, context: CallbackContext) -> None:
        """Note the peak of the start, and watch the other phases."""
        self._found = {"start": torch.cuda.max_memory_allocated(), "first step": context.step + 1}
        self._peaks = Peaks("cuda")
        self._base = torch.cuda.memory_allocated()
        for name, function in PHASES.items():
            self._peaks.watch(Engine, function, name)
        context.optimizer.register_step_post_hook(self._note_state)

    def _note_state(self, *_: Any) -> None:
        self._found["state"] = max(self._found.get("state", 0), torch.cuda.memory_allocated())

    def on_step_end(self, context: CallbackContext) -> None:
        """Kill rank 0 if that is due."""
        if context.step == self._kill_at and context.rank == 0:
            self.on_train_end(context)
            os.kill(os.getpid(), signal.SIGKILL)

    def on_train_end(self, context: CallbackContext) -> None:
        """Write the figures."""
        if context.rank == 0:
            peaks = {name: self._base + peak for name, peak in self._peaks.found.items()}
            self._path.write_text(json.dumps(peaks | self._found))


class PlainSteps(Callback):
    """Takes a step of plain FSDP2 before each of the run's, and times both."""

    def __init__(self, path: str, rounds: int) -> None:
        self._path, self._rounds, self._start = Path(path), rounds, 0.0
        self._seconds: dict[str, list[float]] = {"run": [], "plain": []}
        self._model: Any = build_model("gpt2", "all")
        for module in (*self._model.transformer.h, self._model):
            fully_shard(module)
        self._optimizer = torch.optim.AdamW(self._model.parameters(), fused=True)

    def _lap(self, side: str) -> None:
        torch.distributed.barrier()
        self._seconds[side].append(time.perf_counter() - self._start)
        self._start = time.perf_counter()

    def on_step_start(self, context: CallbackContext) -> None:
        """Take the plain step. After the last round, write the times and end the run."""
        self._lap("run")
        inputs, targets = context.batch
        nn.functional.cross_entropy(self._model(inputs).logits.flatten(0, 1), targets.flatten()).backward()
        self._optimizer.step()
        self._optimizer.zero_grad()
        self._lap("plain")
        if context.step == WARMUP + self._rounds and context.rank == 0:
            self._path.write_text(json.dumps({side: seconds[WARMUP:] for side, seconds in self._seconds.items()}))
            os.kill(os.getpid(), signal.SIGKILL)  # this saves an evaluation and a checkpoint


def run_rank(what: str, folder: Path, number: int) -> None:
    if what == "time":
        pin_rank(structlearn.rank())
        callback: dict[str, Any] = {"name": f"{MODULE}:PlainSteps", "path": f"{folder}.json", "rounds": number}
        train(folder, "cpu", 8, steps=10_000, optimizer={"name": "adamw"}, callbacks=[callback])
        return
    callback = {"name": f"{MODULE}:Memory", "path": f"{folder}.json", "kill_at": number}
    train(
        folder, "cuda", SAMPLES, steps=6, optimizer={"name": "auto"}, callbacks=[callback],
        pruning={"name": "budget", "flops": 0.5, "until_step": 3},
        evaluation={"every_steps": 2}, checkpoint={"every_epochs": 1},
    )  # fmt: skip
    print("{}")


def measure(ranks: int, what: str, folder: Path, number: int) -> Any:
    """Start a run, and return the figures that its callback has written."""
    figures = folder.with_suffix(".json")
    figures.unlink(missing_ok=True)
    with suppress(subprocess.CalledProcessError):  # after another error than the kill, there are no figures
        run_on_ranks(ranks, ["-m", MODULE, what, "--stage", str(folder), str(number)], limit_s=LIMIT_S)
    return json.loads(figures.read_text())


def measure_memory(folder: Path) -> None:
    simulate_cuda()
    with torch.device("meta"):
        parameters = sum(map(torch.numel, build_model("gpt2", "all").parameters()))
    columns = ("state", "start", *PHASES)
    lines = [f"| shard | first step | {' | '.join(columns)} |", "|---" * (2 + len(columns)) + "|"]
    states = {}
    for ranks, name, kill_at in ((4, "sharded", 6), (2, "sharded", 0), (1, "whole", 2)):
        found = measure(ranks, "memory", folder / name, kill_at)
        cells = [f"{found[column] / parameters:.2f}" if column in found else "" for column in columns]
        lines.append(f"| {ranks} | {found['first step']} | {' | '.join(cells)} |")
        states[ranks] = found["state"]
        print(lines[-1], file=sys.stderr)
    exported = folder / "export" / "model.safetensors"
    export_run(folder / "sharded", "safetensors", exported)
    lines += ["", f"One of four ranks holds {states[4] / states[1]:.3f} of the unsharded state."]
    lines += [f"The export has {exported.stat().st_size / 1e6:.0f} MB."]
    publish_section("sharding", "Memory of rank 0's device, in bytes for each parameter of the uncut model", lines)


def measure_time(folder: Path, rounds: int) -> None:
    seconds = measure(2, "time", folder / "run", rounds)
    run, plain = seconds["run"], seconds["plain"]
    row = f"| {format_median(run)} | {format_median(plain)} | {format_ratio(run, plain)} |"
    publish_section("sharding", "Seconds for a step", ["| run | plain FSDP2 | ratio |", "|---|---|---|", row])


def main() -> None:
    parser = make_parser(__doc__, rounds=9)
    parser.add_argument("what", choices=["memory", "time"])
    parser.add_argument("--stage", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.stage:
        run_rank(options.what, Path(options.stage[0]), int(options.stage[1]))
        return
    with tempfile.TemporaryDirectory() as folder:
        if options.what == "memory":
            measure_memory(Path(folder))
        else:
            measure_time(Path(folder), options.rounds)


if __name__ == "__main__":
    main()
