"""A start and a resume on 200 GB of tokens, beside the same on 2 MB.

The corpus is llm.c's shards of 200 MB under FineWeb's names, with windows of 1,024 tokens. The files are sparse, so
they take no room, and reading them costs no time of a disk: on a cluster, add that of opening each shard a few times.
A tiny model takes one step, scores the first two validation samples and writes a checkpoint. Then the run is resumed
for a second step. Each is a whole command, so the time to its first step is less than this.
The vocabulary is small, because the time to allocate large logits varies by seconds.
"""

import os
import resource
import struct
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from benchmarks.measure import format_median, interleave, make_parser, publish_table

CONFIG = """
data: {name: tokens, root: fineweb/fineweb_train_*.bin, length: 1024, vocab_size: 64, batch_size: 1}
model: {name: gpt, embedding: 8, heads: 1, layers: 1}
optimizer: {name: adamw}
evaluation: {samples: 2, every_steps: 1}
"""
CORPORA = {"2 MB": (2, 500_000), "200 GB": (1000, 100_000_000)}
"""The number of shards, of which one is for validation, and the tokens of each."""
MEASURES = ("start, CPU", "start, clock", "resume, CPU", "resume, clock")
TIME_LIMIT_S = 1800


def write_corpus(folder: Path, shards: int, tokens: int) -> None:
    """Write the configuration, and shards whose ids are all 0."""
    (folder / "fineweb").mkdir(parents=True)
    (folder / "run.yaml").write_text(CONFIG)
    for number in range(shards):
        path = folder / "fineweb" / f"fineweb_{'train' if number else 'val'}_{number:06}.bin"
        path.write_bytes(struct.pack("<3i", 20240520, 1, tokens))
        os.truncate(path, 1024 + 2 * tokens)


def children_cpu_seconds() -> float:
    """Return the CPU time of all child processes that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def start_and_resume(folder: Path, seconds: dict[str, list[float]]) -> float:
    """Add the times of a new run and of its resume to `seconds`. Return the last of them."""
    run_dir = tempfile.mkdtemp(dir=folder)
    for kind, steps in (("start", "1"), ("resume", "2")):
        command = [
            sys.executable,
            "-m",
            "structlearn.jobs",
            "train",
            "run.yaml",
            "--run_dir",
            run_dir,
            "--steps",
            steps,
        ]
        cpu, clock = children_cpu_seconds(), time.perf_counter()
        subprocess.run(command, cwd=folder, capture_output=True, check=True, timeout=TIME_LIMIT_S)
        seconds[f"{kind}, CPU"].append(children_cpu_seconds() - cpu)
        seconds[f"{kind}, clock"].append(time.perf_counter() - clock)
    return seconds["resume, clock"][-1]


def main() -> None:
    """Measure, and print the table."""
    rounds = make_parser(__doc__, rounds=3).parse_args().rounds
    seconds = {corpus: {measure: list[float]() for measure in MEASURES} for corpus in CORPORA}
    with tempfile.TemporaryDirectory() as folder:
        for corpus, sizes in CORPORA.items():
            write_corpus(Path(folder, corpus), *sizes)
        interleave({name: partial(start_and_resume, Path(folder, name), seconds[name]) for name in CORPORA}, rounds)
    lines = [f"| seconds | {' | '.join(CORPORA)} | difference |", "|---|---|---|---|"]
    for measure in MEASURES:
        small, large = (seconds[corpus][measure] for corpus in CORPORA)
        more = [ours - theirs for ours, theirs in zip(large, small, strict=True)]
        lines.append(f"| {measure} | {format_median(small)} | {format_median(large)} | {format_median(more)} |")
    publish_table("corpus_start", "A command that trains one step, by the size of the corpus", lines)


if __name__ == "__main__":
    main()
