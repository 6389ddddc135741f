"""What a run spends beside its steps: on its files, on evaluations, and after a thousand epochs.

    python -m benchmarks.training.pauses [--rounds 5] [--only files minute evaluation growth] [--ranks 2]

files: the wall clock of a whole run, from its first step until its last file is on the disk, with a checkpoint after
each epoch, against the same run that writes no checkpoint, no record and no heartbeat. So all that a writer takes
from the training counts. The wait is the record's /profile/checkpoint: its median, and its share of the run. The peer
is that run without files, with torch.save of network and optimiser, fsync and a rename after each epoch.
minute: a run that is stopped after a minute, with the default spacing of checkpoints. Their cost is the time for which
they block training, plus the CPU time of the writer thread.
evaluation: one evaluation on the test set, against the forward passes alone on batches that are ready.
growth: one checkpoint and one record, written to the end, with the rows of many epochs.
"""

import json
import os
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

from benchmarks.measure import (
    format_median,
    format_ratio,
    interleave,
    is_rank,
    make_parser,
    pin_rank,
    publish_table,
    run_on_ranks,
)
from structlearn.hpc import data
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.files.record import RecordWriter
from structlearn.hpc.files.run_lock import lock_run_dir
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.stop_signals import StopRequest

# ruff: noqa: SLF001 - parts of the engine are what is measured

IMAGES = {"name": "fashion-mnist", "train_size": 5000}
RUNS: dict[str, dict[str, Any]] = {
    "digits, MLP": {"epochs": 20},
    "5,000 images, MLP": {"epochs": 6, "data": IMAGES},
}
SCORED = {**RUNS, "5,000 images, LeNet": {"data": IMAGES, "model": {"name": "lenet"}}}
MINUTE_S = 60.0
MINUTE_MODELS: dict[str, dict[str, Any]] = {"digits, MLP": {}, "digits, MLP of 17 M": {"widths": [4096, 4096]}}
GROWN_EPOCHS = (10, 100, 1000, 10_000)
_load = cache(data.load_dataset)


@contextmanager
def engine_of(values: dict[str, Any], comm: Communicator) -> Iterator[Engine]:
    """Return a new run in a folder that it holds."""
    with tempfile.TemporaryDirectory() as own, patch.object(data, "load_dataset", _load):
        config = validate_config(
            {**values, "run_dir": comm.all_gather(own, "hear the folder")[0], "compute": {"threads": 1}}
        )
        with lock_run_dir(freeze_config(config), comm):
            yield Engine(build_components(config, comm, StopRequest(), lambda _: None))
        comm.barrier("leave the folder")


def timed(call: Callable[[], object]) -> float:
    """Return the milliseconds of a call."""
    start = time.perf_counter()
    call()
    return 1e3 * (time.perf_counter() - start)


def torch_save(engine: Engine, **how: bool) -> None:
    """Write a checkpoint as a plain script does, when the engine would after an epoch."""
    parts = engine.components
    if how and parts.comm.rank == 0:
        path = Path(parts.config.run_dir, "state.tmp")
        with path.open("wb") as file:
            torch.save([parts.model.state_dict(), parts.optimizer.state_dict()], file)
            file.flush()
            os.fsync(file.fileno())
        path.replace(path.with_suffix(".pt"))


def files(rounds: int, comm: Communicator) -> Iterator[str]:
    """Yield the table of whole runs."""
    yield f"| {comm.size} rank(s) | ms an epoch without files | share of files, % | of torch.save, % | wait, ms | % |"
    yield "|---|---|---|---|---|---|"
    waits: list[float] = []

    def run(values: dict[str, Any], side: str) -> float:
        with engine_of({**values, "checkpoint": {"min_interval_s": 0}}, comm) as engine:
            if side != "ours":
                engine._save_checkpoint = partial(torch_save, engine) if side == "torch" else lambda **_: None
                engine.components.record_file = RecordWriter(None, lambda *_: {}, 0.0)
                engine.components.heartbeat.is_due, engine.reporter.write_heartbeat = lambda: False, lambda _: None
            taken = timed(partial(engine.run, SilentDisplay()))
            waits.extend(engine.state.record["profile"].columns["checkpoint"] if side == "ours" else ())
            return taken / values["epochs"]

    for name, values in RUNS.items():
        run({**values, "epochs": 1}, "ours")  # warm up
        waits.clear()
        found = interleave({side: partial(run, values, side) for side in ("ours", "none", "torch")}, rounds)
        ours, theirs = (
            format_median([100 * (1 - none / some) for none, some in zip(found["none"], found[side], strict=True)])
            for side in ("ours", "torch")
        )
        wait, share = 1e3 * statistics.median(waits), 1e5 * statistics.mean(waits) / statistics.mean(found["ours"])
        yield f"| {name} | {format_median(found['none'])} | {ours} | {theirs} | {wait:.2f} | {share:.1f} |"


def minute() -> Iterator[str]:
    """Yield the table of runs that take a minute."""
    yield "| run | epochs | checkpoints | their share of the run, % |"
    yield "|---|---|---|---|"
    for name, model in MINUTE_MODELS.items():
        with engine_of({"epochs": 10**6, "model": {"name": "mlp", **model}}, SingleProcess()) as engine:
            costs_ms = _track_checkpoint_costs(engine)
            threading.Timer(MINUTE_S, setattr, (engine.components.stop, "requested", True)).start()
            run_ms = timed(partial(engine.run, SilentDisplay()))
            yield f"| {name} | {engine.state.progress.epoch:,} | {len(costs_ms)} | {100 * sum(costs_ms) / run_ms:.2f} |"


def _track_checkpoint_costs(engine: Engine) -> list[float]:
    """Return a list that gets the milliseconds of each checkpoint of an engine."""
    save, checkpoints, costs_ms = engine._save_checkpoint, engine.components.checkpoints, list[float]()

    def tracked(*, wait: bool = True) -> None:
        if costs_ms:  # the previous one was written in the background
            costs_ms[-1] += 1e3 * checkpoints.writer_cpu_s
        costs_ms.append(timed(partial(save, wait=wait)))

    engine._save_checkpoint = tracked
    return costs_ms


@torch.no_grad()
def forward(model: torch.nn.Module, batches: list[torch.Tensor]) -> None:
    """Make the forward passes alone."""
    for inputs in batches:
        model(inputs)


def evaluation(rounds: int) -> Iterator[str]:
    """Yield the table of evaluations."""
    yield "| run | evaluation | ms | over the forward passes |"
    yield "|---|---|---|---|"
    for name, values in SCORED.items():
        for keys in ({}, {"batch_size": 1024}, {"samples": 1000}) if "data" in values else ({},):
            with engine_of({**values, "evaluation": keys}, SingleProcess()) as engine:
                ready = [
                    x for x, _ in engine.components.loader.evaluation_batches("test", batch_size=keys.get("batch_size"))
                ]
                sides = {
                    "ours": partial(timed, partial(engine._evaluate, "test")),
                    "alone": partial(timed, partial(forward, engine.components.model.eval(), ready)),
                }
                found = interleave(sides, rounds * (3 if sides["ours"]() < 200 else 1))
            yield f"| {name} | {keys or 'default'} | {format_median(found['ours'])} | {format_ratio(*found.values())} |"


def growth(rounds: int) -> Iterator[str]:
    """Yield the table of records that have grown."""
    yield "| epochs (digits, a row of /steps every 10) | wait, ms | checkpoint, ms | record, ms |"
    yield "|---|---|---|---|"

    def save(engine: Engine, *, wait: bool) -> float:
        engine.state.progress.step += 1
        taken = timed(partial(engine._save_checkpoint, wait=False))
        rest = timed(engine.components.checkpoints.wait_for_save)
        return taken + rest if wait else taken

    for epochs in GROWN_EPOCHS:
        with engine_of({"epochs": 1, "record": {"every_steps": 10}}, SingleProcess()) as engine:
            engine.run(SilentDisplay())
            record = engine.state.record
            for table in (record["epochs"], record["profile"], record["steps"]):
                table.columns = {name: values * epochs for name, values in table.columns.items()}
            sides = {
                "wait": partial(save, engine, wait=False),
                "checkpoint": partial(save, engine, wait=True),
                "record": partial(timed, partial(engine.components.record_file.write, record, "running", "")),
            }
            yield f"| {epochs:,} | {' | '.join(map(format_median, interleave(sides, 3 * rounds).values()))} |"


def main() -> None:
    options, names = make_parser(__doc__, 5), ("files", "minute", "evaluation", "growth")
    options.add_argument("--only", nargs="+", choices=names, default=names)
    options.add_argument("--ranks", type=int, default=1, help="of the table on files")
    arguments = options.parse_args()
    rounds, ranks = arguments.rounds, arguments.ranks
    if is_rank():
        comm = connect_ranks(600.0)
        pin_rank(comm.rank)
        lines = list(files(rounds, comm))
        if comm.rank == 0:
            print(json.dumps(lines))
        return
    several = partial(run_on_ranks, ranks, ["-m", __spec__.name, "--rounds", str(rounds)], limit_s=120.0 * rounds)
    tables = {
        "files": several if ranks > 1 else partial(files, rounds, SingleProcess()),
        "minute": minute,
        "evaluation": partial(evaluation, rounds),
        "growth": partial(growth, rounds),
    }
    lines = [line for name in arguments.only for line in (*tables[name](), "")]
    publish_table("pauses", "Beside the steps of a run: median [quartiles]", lines)


if __name__ == "__main__":
    main()
