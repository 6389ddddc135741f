"""A step of `llama` on token shards: the engine beside a plain PyTorch loop, and beside transformers' class.

    python -m benchmarks.training.llama [--rounds 9] [--recording]

The engine runs a configuration as `structlearn train` does, with all defaults and its progress lines. The shards hold
random ids, and are too large to be kept in memory. The plain loop maps them, and draws its windows as nanoGPT does. It
trains a copy of the engine's model, or a LlamaForCausalLM of the same size. All sides take fused AdamW steps at a
constant rate, with clipping, uncompiled and in float32. Evaluation, record and checkpoint are outside on all sides.

The sides take turns within a round. Times are CPU times, and those of the engine include the threads that read ahead.

`--recording` compares two engines, of which one has `record.every_steps: 1`. They take turns by short epochs, whose
times include making the rows of the record. Without clipping, only that engine computes the gradient's norm. On a busy
machine, the ratio's noise exceeds this cost, so the last column times the calls that recording adds. It omits what they
do to the caches.
"""

import os
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from copy import deepcopy
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from transformers import LlamaConfig, LlamaForCausalLM

from benchmarks.measure import format_median, format_ratio, make_parser, pin_to_one_core, publish_section
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.data.reading.lazy_rows import MAX_HELD_BYTES
from structlearn.hpc.engine import Engine
from structlearn.hpc.loop.gradient_norm import GradientNorm
from structlearn.hpc.reporting.progress_display import open_display
from structlearn.hpc.reporting.step_rows import StepRows
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.state.step_series import StepSeries
from structlearn.models.llama import NORM_EPS, default_hidden

SHARDS = 4
LR, WEIGHT_DECAY, CLIP_NORM = 1e-3, 0.1, 1.0
TURNS = 4
"""Turns of each side in a round."""
RECORDING = (
    (GradientNorm, "_measure"),
    (StepSeries, "add"),
    (StepRows, "note_rate"),
    (StepRows, "after_step"),
    (StepRows, "record"),
)
"""The methods that only a run with `record.every_steps` calls."""


class Size(NamedTuple):
    """A model and its batches."""

    embedding: int
    layers: int
    heads: int
    vocabulary: int
    batch: int
    length: int
    steps_per_turn: int


SIZES = (Size(128, 4, 4, 4096, 8, 128, 1), Size(32, 2, 2, 256, 8, 32, 10))


def write_shards(folder: Path, vocabulary: int) -> list[Path]:
    """Write the shards of both splits, and return those for training."""
    generator = np.random.default_rng(0)
    shards = [folder / f"train_{number}.bin" for number in range(SHARDS)]
    for path in shards:
        generator.integers(vocabulary, size=MAX_HELD_BYTES // SHARDS, dtype=np.uint16).tofile(path)
    generator.integers(vocabulary, size=10_000, dtype=np.uint16).tofile(folder / "val_0.bin")
    return shards


def build_engine(
    size: Size, folder: Path, epochs: int, steps: int, every_steps: int | None = None, clip: float | None = CLIP_NORM
) -> Engine:
    """Return the engine of a run whose epochs have `steps` steps."""
    data = {"root": str(folder), "length": size.length, "vocab_size": size.vocabulary, "batch_size": size.batch}
    config = resolve_config(
        {
            "run_dir": tempfile.mkdtemp(dir=folder),
            "steps": epochs * steps,
            "evaluation": {"every_steps": steps},
            "data": {"name": "tokens", **data},
            "model": {"name": "llama", "embedding": size.embedding, "layers": size.layers, "heads": size.heads},
            "optimizer": {"name": "adamw", "lr": LR, "weight_decay": WEIGHT_DECAY, "clip_norm": clip},
            "record": {"every_steps": every_steps},
            "schedule": {"name": "constant"},
        }
    )
    freeze_config(config)
    return Engine(build_components(config, SingleProcess(), StopRequest(), print))


def transformers_llama(size: Size) -> LlamaForCausalLM:
    """Return transformers' model of a size."""
    config = LlamaConfig(
        vocab_size=size.vocabulary,
        hidden_size=size.embedding,
        intermediate_size=default_hidden(size.embedding),
        num_hidden_layers=size.layers,
        num_attention_heads=size.heads,
        rms_norm_eps=NORM_EPS,
        use_cache=False,
    )
    return LlamaForCausalLM(config).train()


def plain_loop(model: nn.Module, size: Size, shards: list[Path]) -> Callable[[], float]:
    """Return a function that trains a model for a turn, and returns the CPU seconds of its own thread."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=LR, weight_decay=WEIGHT_DECAY, fused=True)
    mapped, generator = [np.memmap(path, np.uint16, "r") for path in shards], np.random.default_rng(0)

    def take_turn() -> float:
        began = time.thread_time()
        for _ in range(size.steps_per_turn):
            ids = mapped[generator.integers(len(mapped))]
            starts = generator.integers(len(ids) - size.length, size=size.batch)
            windows = torch.from_numpy(np.stack([ids[at : at + size.length + 1] for at in starts]).astype(np.int64))
            output = model(windows[:, :-1])
            loss = cross_entropy(getattr(output, "logits", output).flatten(0, 1), windows[:, 1:].flatten())
            del output
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM)
            optimizer.step()
            optimizer.zero_grad()
        return time.thread_time() - began

    return take_turn


def measure_round(engine: Engine, loops: list[Callable[[], float]], size: Size) -> list[float]:
    """Return the milliseconds of a step of the engine, and then of each loop."""
    seconds, show_step = [0.0] * len(loops), engine.reporter.show_step

    def end_step() -> None:
        show_step()
        if engine.state.local_steps % size.steps_per_turn == 0:
            for number, take_turn in enumerate(loops):
                seconds[number] += take_turn()

    with patch.object(engine.reporter, "show_step", end_step):
        began = time.process_time()
        engine._train_epoch()  # noqa: SLF001 - what is measured
        total = time.process_time() - began
    engine.state.progress.epoch += 1
    engine.reporter.record_losses()
    return [1e3 * each / (TURNS * size.steps_per_turn) for each in (total - sum(seconds), *seconds)]


def measure_recording(size: Size, folder: Path, rounds: int, clip: float | None) -> str:
    """Return the row of a size in the table of `record.every_steps: 1`."""
    own_seconds = 0.0

    def timed(function: Callable[..., None]) -> Callable[..., None]:
        def call(*arguments: object, **options: object) -> None:
            nonlocal own_seconds
            began = time.thread_time()
            function(*arguments, **options)
            own_seconds += time.thread_time() - began

        return call

    turns = rounds * TURNS + 1
    seconds, shares = ([0.0] * turns, [0.0] * turns), []
    with ExitStack() as patches:
        for owner, name in RECORDING:
            patches.enter_context(patch.object(owner, name, timed(getattr(owner, name))))
        engines = [build_engine(size, folder, turns, size.steps_per_turn, every, clip) for every in (1, None)]
        for turn in range(turns):
            own_seconds = 0.0
            for side in (0, 1) if turn % 2 else (1, 0):
                engine, began = engines[side], time.process_time()
                engine._train_epoch()  # noqa: SLF001 - what is measured
                engine.reporter.record_losses()
                seconds[side][turn] = time.process_time() - began
                engine.state.progress.epoch += 1
            shares.append(100 * own_seconds / (seconds[0][turn] - own_seconds))
    recording, plain = seconds[0][1:], seconds[1][1:]  # the first turn warms up
    step_ms = format_median([1e3 * each / size.steps_per_turn for each in plain])
    cells = [str(size.embedding), "yes" if clip else "no", step_ms, format_ratio(recording, plain)]
    return f"| {' | '.join(cells)} | {format_median(shares[1:])} |"


def measure_size(size: Size, folder: Path, rounds: int) -> str:
    """Return the table's row for a size."""
    shards = write_shards(folder, size.vocabulary)
    engine = build_engine(size, folder, rounds + 1, TURNS * size.steps_per_turn)
    models = deepcopy(engine.components.model), transformers_llama(size)
    (parameters,) = {sum(each.numel() for each in model.parameters()) for model in models}
    loops = [plain_loop(model, size, shards) for model in models]
    run = {"steps": engine.state.length.total_steps, "first_step": 0, "samples_per_step": size.batch}
    with (
        Path(os.devnull).open("w") as nowhere,
        closing(open_display("plain", epochs=None, **run, out=nowhere)) as engine.reporter.display,
    ):
        measure_round(engine, loops, size)  # warm up
        ours, plain, theirs = zip(*(measure_round(engine, loops, size) for _ in range(rounds)), strict=True)
    cells = [f"{parameters:,}", f"{size.batch} x {size.length}", *map(format_median, (ours, plain, theirs))]
    return f"| {' | '.join(cells)} | {format_ratio(ours, plain)} | {format_ratio(plain, theirs)} |"


def main() -> None:
    parser = make_parser(__doc__, 9)
    parser.add_argument("--recording", action="store_true", help="measure record.every_steps: 1")
    options = parser.parse_args()
    rounds = options.rounds
    pin_to_one_core()
    lines = []
    for size in SIZES:
        with tempfile.TemporaryDirectory() as folder:
            if options.recording:
                write_shards(Path(folder), size.vocabulary)
                lines += [measure_recording(size, Path(folder), rounds, clip) for clip in (CLIP_NORM, None)]
            else:
                lines.append(measure_size(size, Path(folder), rounds))
    if options.recording:
        title = f"CPU time of record.every_steps: 1: median [quartiles] of {rounds * TURNS} turns"
        head = "| embedding | clipping | step without, ms | with / without | recording's own calls, % of a step |"
    else:
        title = f"CPU time of a step of llama on token shards: median [quartiles] of {rounds} rounds"
        head = "| parameters | batch | engine, ms | plain, ms | transformers, ms "
        head += "| engine / plain | plain / transformers |"
    publish_section("llama", title, [head, "|---" * (head.count("|") - 1) + "|", *lines])


if __name__ == "__main__":
    main()
