"""The peak memory of each phase of a run, in bytes a parameter, beside a plain loop with the same optimizer.

    python -m benchmarks.training.memory [--models gpt2 resnet50] [--cases adamw budget] [--places host cuda]

On the host it is the resident memory of a process on the CPU, above that after its imports (Linux only). On `cuda` it
is the bytes of the live tensors, on a GPU or else on the simulated device of the tests. Batches have two samples of 8
tokens or 32 x 32 pixels, so that copies of the state are not hidden by activations.

A run takes two steps, each with an evaluation and a checkpoint. New processes then export it, and resume it on two
ranks. `budget` is `auto` with half the FLOPs. `frozen` is AdamW on the biases and norms only, and `frozen-budget` also
halves the FLOPs. `lora` adapts all linear layers, and is merged by the export. `small` is a GPT-2 of 10 M parameters,
for a quick look. `local_sgd` and `gossip` train with AdamW on two ranks, exchange after every step with their default
compression, and resume on one rank. The figures are those of rank 0.
"""

import argparse
import json
import re
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import product
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
from torch import nn

import structlearn
from benchmarks.measure import publish_table, run_on_ranks, simulate_cuda
from structlearn.hpc import run
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.startup.process_setup import keep_freed_memory
from structlearn.hpc.trained.export_model import export_run
from structlearn.models import build

MODULE = "benchmarks.training.memory"
GPTS: dict[str, dict[str, Any]] = {
    "gpt2": {"vocab_size": 50257},
    "small": {"vocab_size": 8000, "n_embd": 384, "n_head": 6, "n_layer": 4, "n_positions": 16},
}
PHASES = {
    "step": "_train_until_pause",
    "cut": "_cut_if_due",
    "evaluation": "_end_epoch",
    "checkpoint": "_save_checkpoint",
}
COLUMNS = ("plain loop", "start", *PHASES, "resume", "export", "files")
EXCHANGES = ("local_sgd", "gossip")
CASES = ("adamw", "budget", "frozen", "frozen-budget", "lora", *EXCHANGES)
STEPS = 2
LIMIT_S = 1800


def build_model(kind: str, case: str) -> nn.Module:
    model: nn.Module
    if kind in GPTS:
        model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**GPTS[kind]))
    else:
        model = build(kind, (3, 224, 224), 1000)
    for parameter in model.parameters():
        parameter.requires_grad_("frozen" not in case or parameter.dim() == 1)
    if case == "lora":
        model = peft.PeftModel(model, peft.LoraConfig(target_modules="all-linear"))
    return model


def load_data(kind: str) -> dict[str, tuple[torch.Tensor, torch.Tensor]]:
    generator = torch.Generator().manual_seed(0)
    if kind in GPTS:
        inputs, targets = torch.randint(GPTS[kind]["vocab_size"], (2, 10, 8), generator=generator)
    else:
        inputs, targets = torch.randn(106, 3, 32, 32, generator=generator), torch.arange(106) % 2
    parts = {"train": slice(4), "test": slice(4, 6), "valid": slice(6, None)}
    return {name: (inputs[rows], targets[rows]) for name, rows in parts.items()}


class Peaks:
    """The highest memory of each phase. A phase within another counts only for itself."""

    def __init__(self, place: str) -> None:
        self.found: dict[str, int] = {}
        self._place, self._phases = place, ["start"]
        self._take_peak()
        self._base = self._take_peak()

    def _take_peak(self) -> int:
        if self._place == "cuda":
            torch.cuda.init()
            peak = torch.cuda.max_memory_allocated()
            torch.cuda.reset_peak_memory_stats()
            return peak
        (kilobytes,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        return 1024 * int(kilobytes)

    def _note(self) -> None:
        name = self._phases[-1]
        self.found[name] = max(self.found.get(name, 0), self._take_peak() - self._base)

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Count a block as a phase."""
        self._note()
        self._phases.append(name)
        yield
        self._note()
        self._phases.pop()

    def watch(self, owner: object, function: str, name: str) -> None:
        """Count each call of a function as a phase."""
        setattr(owner, function, self.phase(name)(getattr(owner, function)))


def plain_loop(kind: str, case: str, device: str) -> None:
    model = build_model(kind, case).to(device)
    optimizer = structlearn.optimizer(model) if case == "budget" else torch.optim.AdamW(model.parameters(), fused=True)
    inputs, targets = (tensor[:2].to(device) for tensor in load_data(kind)["train"])
    for _ in range(STEPS):
        logits = model(inputs).logits.mT if kind in GPTS else model(inputs)
        nn.functional.cross_entropy(logits, targets).backward()
        optimizer.step()
        optimizer.zero_grad()


def train(kind: str, case: str, device: str, folder: str, steps: int) -> None:
    values: dict[str, Any] = {
        "run_dir": folder,
        "steps": steps,
        "model": {"name": f"{MODULE}:build_model", "kind": kind, "case": case},
        "data": {"name": f"{MODULE}:load_data", "kind": kind, "batch_size": 2},
        "optimizer": {"name": "auto" if case == "budget" else "adamw"},
        "exchange": {"name": case if case in EXCHANGES else "sync"},
        "evaluation": {"every_steps": 1},
        "checkpoint": {"every_epochs": 1},
        "compute": {"device": device, "share_devices": True},
    }
    if "budget" in case:
        values["pruning"] = {"name": "budget", "flops": 0.5}
    config = resolve_config(values)
    run.train_run(config, connect_ranks(LIMIT_S), StopRequest(), progress="none")


def measure_stage(stage: str, kind: str, case: str, place: str, folder: str) -> dict[str, int]:
    """Return the peaks of what one process does."""
    device = "cpu" if place == "host" else place
    torch.optim.SGD([torch.zeros(1)])  # it imports much
    with torch.device("meta"):
        build_model(kind, case)  # so does this
    if stage in {"train", "resume"}:
        keep_freed_memory()  # as a rank does
    peaks = Peaks(place)
    if stage == "train":
        for name, function in PHASES.items():
            peaks.watch(Engine, function, name)
        peaks.watch(Engine, "run", "evaluation")
        train(kind, case, device, folder, STEPS)
        return peaks.found
    with peaks.phase(stage):
        if stage == "plain loop":
            plain_loop(kind, case, device)
        elif stage == "export":
            export_run(Path(folder), "safetensors", Path(folder, "export", "model.safetensors"))
        else:
            setattr(Engine, "run", lambda *_: sys.exit())  # noqa: B010 - it is ready for its first step
            with suppress(SystemExit):
                train(kind, case, device, folder, STEPS + 1)
    return {stage: peaks.found[stage]}


def measure_row(kind: str, case: str, place: str) -> str:
    found: dict[str, int] = {}
    with tempfile.TemporaryDirectory() as folder:
        program = ["-m", MODULE, "--stage", kind, case, place, folder]
        ranks = {"plain loop": 1, "train": 1, "export": 1, "resume": 2}
        if case in EXCHANGES:
            ranks |= {"train": 2, "resume": 1}
        if case in EXCHANGES or place != "host":
            del ranks["export"]
        for stage, count in ranks.items():
            found |= run_on_ranks(count, [*program, stage], limit_s=LIMIT_S)
            print(f"bytes after {stage}: {found}", file=sys.stderr)
        files = {path.stat().st_ino: path.stat().st_size for path in Path(folder).glob("checkpoints/step-*/*")}
        found["files"] = sum(files.values()) // STEPS
    if "budget" not in case:
        del found["cut"]
    with torch.device("meta"):
        parameters = sum(parameter.numel() for parameter in build_model(kind, case).parameters())
    cells = [f"{found[name] / parameters:.1f}" if name in found else "" for name in COLUMNS]
    highest = max(peak for name, peak in found.items() if name not in {"plain loop", "files"})
    ratios = f"{highest / found['plain loop']:.2f} | {highest / found['step']:.2f}"
    return f"| {kind} | {case} | {place} | {' | '.join(cells)} | {ratios} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=[*GPTS, "resnet50"], default=["gpt2", "resnet50"])
    for name, choices in {"cases": CASES, "places": ["host", "cuda"]}.items():
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=choices)
    parser.add_argument("--stage", nargs=5, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.stage:
        *row, stage = options.stage
        found = measure_stage(stage, *row)
        if structlearn.rank() == 0:
            print(json.dumps(found))
        return
    header = ["model", "case", "place", *COLUMNS, "highest / plain loop", "highest / step"]
    lines = ["`files` is the disk space of the two checkpoints, halved. An export uses no device.", ""]
    lines += [f"| {' | '.join(header)} |", "|---" * len(header) + "|"]
    # The host comes first, since the simulation stays in the environment.
    for place, kind, case in product(sorted(options.places, reverse=True), options.models, options.cases):
        if place == "cuda":
            simulate_cuda()
        lines.append(measure_row(kind, case, place))
        print(lines[-1], file=sys.stderr)
    publish_table("memory", "Peak memory in bytes a parameter", lines)


if __name__ == "__main__":
    main()
