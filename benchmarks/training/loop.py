"""Step time of the engine (exchange none, one rank) against a bare loop written by hand.

    python -m benchmarks.training.loop [--rounds 15]

The bare loop is the least that trains the same network on the same samples with the same update: shuffled indices,
forward, backward, fused SGD with momentum, the loss added up on the device. Its optimizer is torch's own, without
our hooks. The engine has today's defaults for a run with SGD. It adds phase timing, schedule, signals, heartbeat, and
the progress bar, which nobody sees. Evaluation, record and checkpoint are outside on both sides.

A round is an epoch of 200 steps on each side. The sides take turns every five steps, because the speed of a virtual
machine changes within a second, by more than the difference that is measured.
"""

import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from copy import deepcopy
from pathlib import Path
from unittest.mock import patch

import torch
from torch.nn.functional import cross_entropy

from benchmarks.measure import format_median, format_ratio, make_parser, pin_to_one_core, publish_table
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.reporting import progress_display
from structlearn.hpc.run import build_components

EPOCHS, STEPS = 1000, 200
STEPS_PER_TURN = 5
LR, MOMENTUM = 0.02, 0.9


class NoStop:
    """Nobody asks for a stop."""

    requested = False


@contextmanager
def paired_epochs(model: dict[str, object], batch: int, folder: Path) -> Iterator[Callable[[], tuple[float, float]]]:
    """Yield a function that trains an epoch on both sides, and returns the ms a step of engine and bare loop."""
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

    def by_hand() -> Iterator[float]:
        """Train an epoch, and yield the seconds of each turn."""
        start = time.perf_counter()
        total = torch.zeros(())
        order = torch.randperm(len(images))
        for turn in order.view(-1, STEPS_PER_TURN, batch):
            for chosen in turn:
                inputs, targets = images.index_select(0, chosen), labels.index_select(0, chosen)
                loss = cross_entropy(net(inputs), targets)
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                total += loss.detach()
            yield time.perf_counter() - start
            start = time.perf_counter()

    def train_both() -> tuple[float, float]:
        turns, show_step = by_hand(), engine.reporter.show_step
        bare_seconds = 0.0

        def end_step() -> None:
            nonlocal bare_seconds
            show_step()
            if engine.state.local_steps % STEPS_PER_TURN == 0:
                bare_seconds += next(turns)

        with patch.object(engine.reporter, "show_step", end_step):
            start = time.perf_counter()
            engine._train_epoch()  # noqa: SLF001 - what is measured
            seconds = time.perf_counter() - start
        assert next(turns, None) is None, "both sides take the same number of steps"
        engine.state.progress.epoch += 1
        engine.reporter.record_losses()
        return 1e3 * (seconds - bare_seconds) / STEPS, 1e3 * bare_seconds / STEPS

    run = {"epochs": EPOCHS, "steps": EPOCHS * STEPS, "first_step": 0, "samples_per_step": batch}
    with (
        Path(os.devnull).open("w") as nowhere,
        closing(progress_display.open_display("bar", **run, out=nowhere)) as engine.reporter.display,
        # Half of the time is the bare loop's, so the engine draws as many bars an epoch as it does alone.
        patch.object(progress_display, "BAR_EVERY_S", 2 * progress_display.BAR_EVERY_S),
    ):
        yield train_both


def main() -> None:
    rounds = make_parser(__doc__, 15).parse_args().rounds
    pin_to_one_core()
    lines = ["| network | batch | engine, ms a step | by hand, ms a step | ratio |", "|---|---|---|---|---|"]
    models = {"sFC": {"name": "mlp", "widths": [1000, 1000, 10]}, "LeNet": {"name": "lenet"}}
    for name, model in models.items():
        for batch in (32, 128):
            with tempfile.TemporaryDirectory() as folder, paired_epochs(model, batch, Path(folder)) as train_both:
                train_both()  # warm up
                ours, theirs = zip(*(train_both() for _ in range(rounds)), strict=True)
            lines.append(
                f"| {name} | {batch} | {format_median(ours)} | {format_median(theirs)} | {format_ratio(ours, theirs)} |"
            )
    publish_table(
        "loop", f"Engine (none, one rank) against a loop by hand: median [quartiles] of {rounds} rounds", lines
    )


if __name__ == "__main__":
    main()
