"""The `train_seconds` of runs that do the same work in two ways, as a ratio.

python -m benchmarks.training.twins [--rounds 5] [NAME ...]

Each run is a command of its own, so an interrupted one pays for a second start. The table also has the ratio of
`seconds`, which includes what `train_seconds` leaves out. Fashion-MNIST must be installed.

The speed of a virtual machine changes from run to run by more than the difference that is measured. So after every
fifth step, a hook of the optimizer times a step of a second model, as a reference. A run's times are taken without
these reference steps, and divided by their sum. A background write that slows both kinds of step does not show.
"""

import os
import shlex
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from benchmarks.measure import format_ratio, interleave, make_parser, publish_table
from structlearn import analysis
from structlearn.hpc.runtime.errors import EXIT_STOPPED

STEPS = 1000
PLAIN = {
    "steps": STEPS,
    "evaluation": {"every_steps": STEPS, "samples": 2000},
    "data": {"name": "fashion-mnist", "batch_size": 64},
    "model": {"name": "mlp"},
    "optimizer": {"name": "adamw"},
    "callbacks": [{"name": "user:StopAt", "steps": []}],
}
INTERRUPTED = {"callbacks": [{"name": "user:StopAt", "steps": [STEPS // 3, 2 * STEPS // 3]}]}
SCRIPT_COMMAND = f"{shlex.quote(sys.executable)} script.py {STEPS}"
RUNS: dict[str, dict[str, Any]] = {
    "plain": {},
    "plain again": {},
    "the optimizer named by its class": {"optimizer": {"name": "torch.optim:AdamW", "fused": True}},
    "interrupted twice": INTERRUPTED,
    "50 evaluations": {"evaluation": {"every_steps": STEPS // 50, "samples": 2000}},
    "5 checkpoints": {"checkpoint": {"every_steps": STEPS // 5}},
    "a swept script": {"command": f"{SCRIPT_COMMAND} 64 {{seed}}", "sweep": {"seeds": 1}},
    "batches of 256": {"data": {"name": "fashion-mnist", "batch_size": 256}},
    "a swept script with batches of 256": {"command": f"{SCRIPT_COMMAND} 256 {{seed}}", "sweep": {"seeds": 1}},
    "two ranks": {"ranks": 2},
    "two ranks, interrupted twice": {"ranks": 2} | INTERRUPTED,
    "two ranks, 50 evaluations": {"ranks": 2, "evaluation": {"every_steps": STEPS // 50, "samples": 2000}},
    "two ranks that accumulate": {"ranks": 2, "accumulate": 2},
    "two ranks that accumulate and balance": {"ranks": 2, "accumulate": 2, "exchange": {"balance": True}},
}
BASELINES = {
    "plain again": "plain",
    "the optimizer named by its class": "plain",
    "interrupted twice": "plain",
    "50 evaluations": "plain",
    "5 checkpoints": "plain",
    "a swept script": "plain",
    "a swept script with batches of 256": "batches of 256",
    "two ranks, interrupted twice": "two ranks",
    "two ranks, 50 evaluations": "two ranks",
    "two ranks that accumulate and balance": "two ranks that accumulate",
}
USER_CODE = """
import atexit, os, signal, time
import torch
import structlearn
from structlearn.models import mlp

class Reference:
    def __init__(self, optimizer, step=0, stops=(), rank=0):
        self.model, self.inputs = mlp((784,), 10), torch.randn(64, 784)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0, fused=True)
        self.step, self.stops, self.seconds = step, stops, 0.0
        self.time_step()
        optimizer.register_step_post_hook(self.after_step)
        if rank == 0:
            atexit.register(self.save)

    @torch.enable_grad()
    def time_step(self):
        began = time.perf_counter()
        self.model(self.inputs).square().mean().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        return time.perf_counter() - began

    def after_step(self, optimizer, args, kwargs):
        self.step += 1
        if self.step % 5 == 0:
            self.seconds += self.time_step()
        if self.step in self.stops:
            os.kill(os.getpid(), signal.SIGTERM)

    def save(self):
        with open("reference.txt", "a") as file:
            print(self.seconds, file=file)

class StopAt(structlearn.Callback):
    def __init__(self, steps):
        self.steps = steps

    def on_train_start(self, context):
        Reference(context.optimizer, context.step, self.steps, context.rank)
"""
SCRIPT = """
import sys, time
import torch
import structlearn
from structlearn.hpc.config.data_files.locate import locate_data_files
from structlearn.hpc.config.sections.data import ImageFiles
from structlearn.hpc.data.published.mnist import read_idx
from structlearn.models import mlp
from user import Reference

files = locate_data_files(ImageFiles(name="fashion-mnist"))
images, labels = read_idx(files["train_images"], 3).unsqueeze(1).float(), read_idx(files["train_labels"], 1).long()
images = (images - images.mean()) / images.std()
model = mlp((1, 28, 28), 10)
optimizer = torch.optim.AdamW(model.parameters(), weight_decay=0, fused=True)
Reference(optimizer)
steps, size = int(sys.argv[1]), int(sys.argv[2])
samples, total_loss, began = 0, 0.0, time.perf_counter()
order = torch.cat([torch.randperm(len(images)) for _ in range(steps * size // len(images) + 1)])
for batch in order.split(size)[:steps]:
    loss = torch.nn.functional.cross_entropy(model(images.index_select(0, batch)), labels[batch])
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    total_loss += loss.detach()
    samples += len(batch)
structlearn.job().log(samples=samples, train_seconds=time.perf_counter() - began)
"""


def train(changes: dict[str, Any], seconds: list[float], samples: set[float]) -> float:
    """Train a run. Return its `train_seconds` and append its `seconds`, both over the reference. Add its samples."""
    ranks = changes.get("ranks", 1)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "user.py").write_text(USER_CODE)
        Path(folder, "script.py").write_text(SCRIPT)
        if "command" in changes:
            values, arguments = changes, ["submit", "run.yaml", "--cluster", "debug"]
        else:
            values = PLAIN | {key: value for key, value in changes.items() if key != "ranks"}
            arguments = ["train", "run.yaml", "--progress", "none", "--ranks", str(ranks)]
        Path(folder, "run.yaml").write_text(yaml.safe_dump(values | {"run_dir": "run"}))
        command = [sys.executable, "-m", "structlearn.jobs", *arguments]
        environment = os.environ | {"OMP_NUM_THREADS": "1"}
        run = partial(subprocess.run, command, cwd=folder, env=environment, capture_output=True, text=True, timeout=600)
        done = run()
        while done.returncode == EXIT_STOPPED:
            done = run()
        assert done.returncode == 0, done.stderr
        row = analysis.load(Path(folder, "run")).epochs.iloc[-1]
        reference = sum(map(float, Path(folder, "reference.txt").read_text().split()))
    samples.add(row["samples"])
    seconds.append(row["seconds"] / reference - 1)
    return float(row["train_seconds"] / reference - 1)


def main() -> None:
    parser = make_parser(__doc__, rounds=5)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of: {'; '.join(BASELINES)}")
    arguments = parser.parse_args()
    twins = {name: BASELINES[name] for name in arguments.names or BASELINES}
    seconds: dict[str, list[float]] = {name: [] for name in RUNS if name in twins or name in twins.values()}
    samples: dict[str, set[float]] = {name: set() for name in seconds}
    sides = {name: partial(train, RUNS[name], seconds[name], samples[name]) for name in seconds}
    trained = interleave(sides, arguments.rounds)
    lines = [f"An MLP takes {STEPS:,} steps of AdamW on Fashion-MNIST, in {arguments.rounds} rounds.", ""]
    lines += ["| Twin | Baseline | `train_seconds` | `seconds` |", "|---|---|---|---|"]
    for name, baseline in twins.items():
        assert len(samples[name] | samples[baseline]) == 1, f"{name} and {baseline} have counted different samples"
        ratios = [format_ratio(measured[name], measured[baseline]) for measured in (trained, seconds)]
        lines.append(f"| {name} | {baseline} | {' | '.join(ratios)} |")
    if arguments.names:
        print("\n".join(lines))
    else:
        publish_table("twins", "The time of twins, over that of their baselines", lines)


if __name__ == "__main__":
    main()
