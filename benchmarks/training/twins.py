"""The `train_seconds` of runs that do the same work in two ways, as a ratio to those of the plain run.

python -m benchmarks.training.twins [--rounds 5] [NAME ...]

Each run is a command of its own, so an interrupted one pays for a second start. The table also has the ratio of
`seconds`, which includes what `train_seconds` leaves out. Fashion-MNIST must be installed.

The speed of a virtual machine changes from run to run by more than the difference that is measured. So after every
fifth step, each run times a step of a second model, as a reference. Its times are taken without these reference steps,
and divided by their sum. A background write that slows both kinds of step therefore does not show.
"""

import os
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
TWINS: dict[str, dict[str, Any]] = {
    "the plain run again": {},
    "the optimizer named by its class": {"optimizer": {"name": "torch.optim:AdamW", "fused": True}},
    "interrupted twice": {"callbacks": [{"name": "user:StopAt", "steps": [STEPS // 3, 2 * STEPS // 3]}]},
    "50 evaluations": {"evaluation": {"every_steps": STEPS // 50, "samples": 2000}},
    "5 checkpoints": {"checkpoint": {"every_steps": STEPS // 5}},
    "a swept script": {"command": f"python script.py {STEPS} {{seed}}", "sweep": {"seeds": 1}},
}
USER_CODE = """
import atexit, os, signal, time
import torch
import structlearn
from structlearn.models import mlp

class Reference:
    def __init__(self):
        self.model, self.inputs, self.seconds = mlp((784,), 10), torch.randn(64, 784), 0.0
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0, fused=True)
        self.after_step(0)
        self.seconds = 0.0
        atexit.register(self.save)

    @torch.enable_grad()
    def after_step(self, step):
        if step % 5 == 0:
            began = time.perf_counter()
            self.model(self.inputs).square().mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.seconds += time.perf_counter() - began

    def save(self):
        with open("reference.txt", "a") as file:
            print(self.seconds, file=file)

class StopAt(structlearn.Callback):
    def __init__(self, steps):
        self.steps, self.reference = steps, Reference()

    def on_step_end(self, context):
        self.reference.after_step(context.step)
        if context.step in self.steps:
            os.kill(os.getpid(), signal.SIGTERM)
"""
SCRIPT = """
import gzip, sys, time
import torch
import structlearn
from structlearn.models import mlp
from user import Reference

def read(name, header):
    with gzip.open(f"/usr/share/datasets/fashion-mnist/train-{name}-ubyte.gz") as file:
        return torch.frombuffer(bytearray(file.read()[header:]), dtype=torch.uint8)

images, labels = read("images-idx3", 16).view(-1, 1, 28, 28).float(), read("labels-idx1", 8).long()
images = (images - images.mean()) / images.std()
model = mlp((1, 28, 28), 10)
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
reference, samples, began = Reference(), 0, time.perf_counter()
for step, batch in enumerate(torch.randint(len(images), (int(sys.argv[1]), 64)), 1):
    torch.nn.functional.cross_entropy(model(images.index_select(0, batch)), labels[batch]).backward()
    optimizer.step()
    optimizer.zero_grad()
    samples += len(batch)
    reference.after_step(step)
structlearn.job().log(samples=samples, train_seconds=time.perf_counter() - began)
"""


def train(changes: dict[str, Any], seconds: list[float]) -> float:
    """Train a run. Return its `train_seconds`, and append its `seconds` to a list, both over the reference."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "user.py").write_text(USER_CODE)
        Path(folder, "script.py").write_text(SCRIPT)
        if "command" in changes:
            values, arguments = changes, ["submit", "run.yaml", "--cluster", "debug"]
        else:
            values, arguments = PLAIN | changes, ["train", "run.yaml", "--progress", "none"]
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
    assert row["samples"] == STEPS * 64
    seconds.append(row["seconds"] / reference - 1)
    return float(row["train_seconds"] / reference - 1)


def main() -> None:
    parser = make_parser(__doc__, rounds=5)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of: {'; '.join(TWINS)}")
    arguments = parser.parse_args()
    runs = {"plain": {}} | {name: TWINS[name] for name in arguments.names or TWINS}
    seconds: dict[str, list[float]] = {name: [] for name in runs}
    trained = interleave({name: partial(train, runs[name], seconds[name]) for name in runs}, arguments.rounds)
    lines = [f"An MLP takes {STEPS:,} steps of AdamW on Fashion-MNIST, in {arguments.rounds} rounds.", ""]
    lines += ["| Twin | `train_seconds` | `seconds` |", "|---|---|---|"]
    for name in list(runs)[1:]:
        ratios = [format_ratio(measured[name], measured["plain"]) for measured in (trained, seconds)]
        lines.append(f"| {name} | {' | '.join(ratios)} |")
    if arguments.names:
        print("\n".join(lines))
    else:
        publish_table("twins", "The time of twins, over that of the plain run", lines)


if __name__ == "__main__":
    main()
