"""Step time of the engine (exchange none, one rank) against a bare loop written by hand.

    python -m benchmarks.training.loop [--rounds 15]

The bare loop is the least that trains the same network on the same samples with the same update: shuffled indices,
forward, backward, fused SGD with momentum, the loss added up on the device. Its optimizer is torch's own, without
our hooks. The engine has today's defaults for a run with SGD. It adds phase timing, schedule, signals, heartbeat, and
the progress bar, which nobody sees. Evaluation, record and checkpoint are outside on both sides.
"""

import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from copy import deepcopy
from pathlib import Path

import torch
from torch.nn.functional import cross_entropy

from benchmarks.measure import format_median, format_ratio, interleave, make_parser, pin_to_one_core, publish_table
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.reporting.progress_display import open_display
from structlearn.hpc.run import build_components

EPOCHS, STEPS = 1000, 200
LR, MOMENTUM = 0.02, 0.9


class NoStop:
    """Nobody asks for a stop."""

    requested = False


@contextmanager
def sides(model: dict[str, object], batch: int, folder: Path) -> Iterator[dict[str, Callable[[], float]]]:
    """One epoch of each side, as functions that return seconds a step."""
    config = resolve_config(
        {
            "run_dir": str(folder),
            "epochs": EPOCHS,
            "data": {"name": "fashion-mnist", "train_size": STEPS * batch, "validation": 0.0, "batch_size": batch},
            "model": model,
            "optimizer": {"name": "sgd", "lr": LR, "momentum": MOMENTUM},
            "exchange": {"name": "none"},
        }
    )
    freeze_config(config)
    engine = Engine(build_components(config, SingleProcess(), NoStop(), print))

    theirs = build_components(config, SingleProcess(), NoStop(), print)
    net = deepcopy(theirs.model)  # a model that belongs to no training
    optimizer = torch.optim.SGD(net.parameters(), lr=LR, momentum=MOMENTUM, fused=True)
    batches = list(theirs.loader.epoch_batches(0))
    images = torch.cat([inputs for inputs, _ in batches])
    labels = torch.cat([targets for _, targets in batches])

    def with_engine() -> float:
        start = time.perf_counter()
        engine._train_epoch()  # noqa: SLF001 - what is measured
        engine.state.progress.epoch += 1
        seconds = (time.perf_counter() - start) / STEPS
        engine.reporter.record_losses()
        return seconds

    def by_hand() -> float:
        start = time.perf_counter()
        total = torch.zeros(())
        order = torch.randperm(len(images))
        for chosen in order.view(STEPS, batch):
            inputs, targets = images.index_select(0, chosen), labels.index_select(0, chosen)
            loss = cross_entropy(net(inputs), targets)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            total += loss.detach()
        return (time.perf_counter() - start) / STEPS

    run = {"epochs": EPOCHS, "steps": EPOCHS * STEPS, "first_step": 0, "samples_per_step": batch}
    with (
        Path(os.devnull).open("w") as nowhere,
        closing(open_display("bar", **run, out=nowhere)) as engine.reporter.display,
    ):
        yield {"engine": with_engine, "by hand": by_hand}


def main() -> None:
    rounds = make_parser(__doc__, 15).parse_args().rounds
    pin_to_one_core()
    lines = ["| network | batch | engine, ms a step | by hand, ms a step | ratio |", "|---|---|---|---|---|"]
    models = {"sFC": {"name": "mlp", "widths": [1000, 1000, 10]}, "LeNet": {"name": "lenet"}}
    for name, model in models.items():
        for batch in (32, 128):
            with tempfile.TemporaryDirectory() as folder, sides(model, batch, Path(folder)) as both:
                interleave(both, 2)  # warm up
                found = interleave(both, rounds)
            ours, theirs = ([1e3 * seconds for seconds in found[side]] for side in ("engine", "by hand"))
            lines.append(
                f"| {name} | {batch} | {format_median(ours)} | {format_median(theirs)} | {format_ratio(ours, theirs)} |"
            )
    publish_table(
        "loop", f"Engine (none, one rank) against a loop by hand: median [quartiles] of {rounds} rounds", lines
    )


if __name__ == "__main__":
    main()
