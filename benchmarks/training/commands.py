"""CPU time and peak memory of whole commands, against plain scripts with the same model that check nothing.

Each figure is from one process with one thread, whose imports count. Time is user plus system time, and memory is the
peak resident size. Tokens and tables are random. Both sides of the start end when the first step begins, so the
baseline makes no pass at all. Bytecode is used if it exists; without it, each command of structlearn takes longer.
"""

import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import chdir
from functools import partial
from pathlib import Path
from shutil import rmtree
from typing import NamedTuple

import numpy as np
import pandas as pd

from benchmarks.measure import format_median, format_ratio, interleave, make_parser, publish_table


class Sizes(NamedTuple):
    """The sizes of a language model with eight heads."""

    length: int
    vocabulary: int
    embedding: int
    layers: int

    def __str__(self) -> str:
        return f"{self.layers} x {self.embedding}, vocabulary {self.vocabulary:,}, {self.length:,} tokens"


class Case(NamedTuple):
    """The arguments of a command of structlearn, and those of the Python that does its job."""

    title: str
    ours: Sequence[object]
    plain: Sequence[object]


START = Sizes(1024, 32_000, 512, 6)
STEPS = [Sizes(4096, 256, 128, 1), Sizes(16_384, 256, 128, 1)]
FINISHED = Sizes(256, 32_000, 256, 4)
ROWS = 1_000_000
CPU_LIMIT_S = 1800

STOPPING_LLAMA = """
import os, torch
from transformers import LlamaConfig, LlamaForCausalLM

def end_at_first_step(module, _):
    if module.training and torch.is_grad_enabled():
        os._exit(0)

def llama(outputs, embedding, layers):
    sizes = {"hidden_size": embedding, "intermediate_size": embedding * 43 // 16, "num_hidden_layers": layers}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=outputs, num_attention_heads=8, use_cache=False, **sizes))
    model.model.register_forward_pre_hook(end_at_first_step)
    return model
"""
PLAIN_START = """
import sys, numpy as np, torch, stopping
length, *sizes = map(int, sys.argv[1:])
model = stopping.llama(*sizes)
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
model(torch.from_numpy(np.fromfile("start/train.bin", np.uint16, length).astype(np.int64))[None])
"""
PLAIN_LLAMA = """
import sys, numpy as np, torch
from safetensors.torch import save_file
from structlearn.models.llama import llama
job, folder, (length, vocabulary, embedding, layers) = sys.argv[1], sys.argv[2], map(int, sys.argv[3:])
model = llama((length,), vocabulary, embedding=embedding, layers=layers, heads=8)

def loss(split, window):
    ids = np.fromfile(f"{folder}/{split}.bin", np.uint16, length + 1, offset=2 * window * length).astype(np.int64)
    return torch.nn.functional.cross_entropy(model(torch.from_numpy(ids[None, :-1]))[0], torch.from_numpy(ids[1:]))

@torch.no_grad()
def score(windows):
    print([float(loss(split, window)) for split in ("val", "test") for window in range(windows)])

if job == "train":
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    loss("train", 0).backward()
    optimizer.step()
    score(1)
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, f"{folder}.pt")
elif job == "save":
    torch.save({"model": model.state_dict()}, f"{folder}.pt")
else:
    model.load_state_dict(torch.load(f"{folder}.pt", mmap=True, weights_only=True)["model"])
    score(4) if job == "evaluate" else save_file(model.state_dict(), "plain.safetensors")
"""
TABLE_RUN = "{run_dir: table, steps: 1, data: {name: tabular, root: train.csv}, model: {name: mlp, widths: [256, 256]}}"
PLAIN_PREDICT = """
import pandas as pd, torch
from torch import nn
model = nn.Sequential(nn.Linear(20, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 3))
inputs = torch.tensor(pd.read_csv("new.csv").to_numpy("float32"))
with torch.no_grad():
    chances = torch.cat([model(batch).softmax(1) for batch in inputs.split(1024)])
pd.DataFrame(chances.numpy()).assign(prediction=chances.argmax(1).numpy()).to_csv("plain.csv", index=False)
"""


def measure(arguments: Sequence[object], megabytes: list[float]) -> float:
    """Run Python, add its peak memory to `megabytes`, and return its CPU seconds. Runs in ``new/`` start afresh."""
    rmtree("new", ignore_errors=True)
    command = [sys.executable, *map(str, arguments)]
    with tempfile.TemporaryFile("w+") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | {"OMP_NUM_THREADS": "1"})
        resource.prlimit(process.pid, resource.RLIMIT_CPU, (CPU_LIMIT_S, CPU_LIMIT_S))
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            log.seek(0)
            sys.exit(f"{command} has failed:\n{log.read()[-2000:]}")
    megabytes.append(usage.ru_maxrss / 1024)
    return usage.ru_utime + usage.ru_stime


def structlearn(*arguments: object) -> list[object]:
    """Return Python's arguments for a command."""
    return ["-P", "-m", "structlearn", *arguments]


def write_run(name: str, sizes: Sizes, model: str = "name: llama, heads: 8", windows: int = 1) -> list[object]:
    """Write random tokens and the file of a run with one step, and return the command that trains it."""
    Path(name).mkdir()
    generator = np.random.default_rng(0)
    for split, count in (("train", 20), ("val", windows), ("test", windows)):
        tokens = generator.integers(sizes.vocabulary, size=count * sizes.length + 1, dtype=np.uint16)
        tokens.tofile(f"{name}/{split}.bin")
    Path(f"{name}.yaml").write_text(
        f"run_dir: new/{name}\nsteps: 1\noptimizer: {{name: adamw}}\nevaluation: {{samples: 1}}\n"
        f"model: {{{model}, embedding: {sizes.embedding}, layers: {sizes.layers}}}\n"
        f"data: {{name: tokens, root: {name}, length: {sizes.length}, batch_size: 1, vocab_size: {sizes.vocabulary}}}\n"
    )
    return structlearn("train", f"{name}.yaml")


def language_cases() -> Iterator[Case]:
    """Prepare and yield the cases with a language model."""
    Path("stopping.py").write_text(STOPPING_LLAMA)
    start = write_run("start", START, 'name: "stopping:llama"')
    yield Case(f"`train` to the first step, transformers' Llama, {START}", start, ["-c", PLAIN_START, *START])
    for sizes in STEPS:
        name = f"step{sizes.length}"
        title = f"`train` one step, with an evaluation and a checkpoint, llama, {sizes}"
        yield Case(title, write_run(name, sizes), ["-c", PLAIN_LLAMA, "train", name, *sizes])
    measure([*write_run("lm", FINISHED, windows=4), "--run_dir", "finished"], [])
    save, evaluate, export = (["-c", PLAIN_LLAMA, job, "lm", *FINISHED] for job in ("save", "evaluate", "export"))
    measure(save, [])
    yield Case(f"`evaluate` 8 samples, llama, {FINISHED}", structlearn("evaluate", "finished"), evaluate)
    yield Case("`export` it to safetensors", structlearn("export", "finished", "--out", "ours.safetensors"), export)


def table_case() -> Case:
    """Train on a small table, and write a large one. A hundredth of its rows are drawn, and repeated."""
    generator = np.random.default_rng(0)
    frame = pd.DataFrame(generator.normal(size=(max(100, ROWS // 100), 20)).round(6)).add_prefix("x")
    frame.assign(y=generator.choice(["a", "b", "c"], len(frame))).to_csv("train.csv", index=False)
    header, body = frame.to_csv(index=False).split("\n", 1)
    with Path("new.csv").open("w") as file:
        file.writelines([header, "\n", *[body] * (ROWS // len(frame))])
    Path("table.yaml").write_text(TABLE_RUN)
    measure(structlearn("train", "table.yaml"), [])
    ours = structlearn("predict", "table", "new.csv", "--out", "ours.csv")
    return Case(f"`predict` {ROWS:,} rows of 20 columns, from CSV to CSV", ours, ["-c", PLAIN_PREDICT])


def compare(case: Case, rounds: int) -> str:
    """Return the row of a case."""
    sides = {"ours": case.ours, "plain": case.plain}
    megabytes = {side: list[float]() for side in sides}
    seconds = interleave({side: partial(measure, sides[side], megabytes[side]) for side in sides}, rounds)
    cells = [case.title]
    for found in (seconds, megabytes):
        cells += [*map(format_median, found.values()), format_ratio(*found.values())]
    return f"| {' | '.join(cells)} |"


def main() -> None:
    """Measure, and print the table."""
    rounds = make_parser(__doc__, rounds=3).parse_args().rounds
    lines = ["| command | CPU-s | plain | ratio | MB | plain | ratio |", "|---|---|---|---|---|---|---|"]
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        lines += [compare(case, rounds) for case in (*language_cases(), table_case())]
    publish_table("commands", "Whole commands against plain scripts", lines)


if __name__ == "__main__":
    main()
