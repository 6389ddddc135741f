"""What the measurement of the gradient's noise adds to the steps of a sync run, on one rank and on two.

    python -m benchmarks.methods.noise [--rounds 15]

Half a percent is less than two timings differ by here. So one side measures in every step and the other never, and the
cost at the default interval is their difference over that interval. The steps between two measurements make three more
calls than without; these are timed alone, and added.
"""

import json
import sys
import tempfile
import time
import timeit
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from benchmarks.measure import (
    format_median,
    format_ratio,
    interleave,
    is_rank,
    make_parser,
    pin_rank,
    pin_to_one_core,
    publish_table,
    run_on_ranks,
)
from structlearn.hpc.callbacks.gradient_statistics import MULTI_RANK_INTERVAL, SINGLE_RANK_INTERVAL
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.run import build_components

BATCH = 32
NETWORKS: dict[str, tuple[dict[str, Any], int]] = {
    "perceptron, 0.3 M": ({"name": "mlp"}, 100),
    "sFC, 1.8 M": ({"name": "mlp", "widths": [1000, 1000, 10]}, 40),
    "LeNet": ({"name": "lenet"}, 40),
    "ResNet-18, a quarter of its width": ({"name": "resnet18", "width": 0.25}, 6),
}
"""Each with the steps of a round."""


def engine_of(model: dict[str, Any], steps: int, every: int | None, comm: Communicator, folder: Path) -> Engine:
    """Return an engine whose epochs have the given number of steps."""
    data = {"name": "fashion-mnist", "train_size": steps * BATCH * comm.size, "validation": 0.0, "batch_size": BATCH}
    values = {"epochs": 1000, "data": data, "model": model, "record": {"noise_every": every}, "compute": {"threads": 1}}
    config = validate_config({"run_dir": str(folder), **values})
    freeze_config(config)
    return Engine(build_components(config, comm, SimpleNamespace(requested=False), print))


def epoch(engine: Engine) -> float:
    """Train an epoch, record what was measured, and return the seconds of a step."""
    engine.components.comm.barrier("begin a round")
    start = time.perf_counter()
    engine._train_epoch()  # noqa: SLF001 - what is measured
    engine.reporter.record_measured()
    seconds = time.perf_counter() - start
    engine.state.progress.epoch += 1
    engine.reporter.record_losses()
    return seconds / engine.state.steps_per_epoch


def idle(engine: Engine) -> float:
    """Return the seconds of a watch's calls in a step that it does not measure."""
    watch, context = engine.components.callbacks.builtin[-1], engine.components.callbacks.context
    context.step = 1
    return timeit.timeit(lambda: (watch.on_step_start(context), watch.on_after_backward(context)), number=1000) / 1000


def measured(rounds: int) -> dict[str, dict[str, list[float]]]:
    """Return the seconds of a step of each network and side, on the ranks that there are."""
    comm, found = connect_ranks(300.0), {}
    pin_rank(comm.rank) if is_rank() else pin_to_one_core()
    for name, (model, steps) in NETWORKS.items():
        with tempfile.TemporaryDirectory() as folder:
            make = partial(engine_of, model, steps, comm=comm)
            engines = {
                side: make(every, folder=Path(folder, side)) for side, every in {"always": 1, "never": None}.items()
            }
            sides = {side: partial(epoch, engine) for side, engine in engines.items()}
            interleave(sides, 1)  # warm up
            found[name] = interleave(sides, rounds) | {"idle": [idle(make(2, folder=Path(folder, "idle")))]}
            for engine in engines.values():
                engine.components.exchange.close()
    return found if comm.rank == 0 else {}


def main() -> None:
    rounds = make_parser(__doc__, 15).parse_args().rounds
    if is_rank():
        if found := measured(rounds):
            print(json.dumps(found))
        return
    lines = [
        "| ranks | network | plain step, ms | a measured step over it | at the default interval |",
        "|---|---|---|---|---|",
    ]
    two = run_on_ranks(2, ["-m", __spec__.name, *sys.argv[1:]], limit_s=1800)
    for ranks, every, found in ((1, SINGLE_RANK_INTERVAL, measured(rounds)), (2, MULTI_RANK_INTERVAL, two)):
        for name, sides in found.items():
            always, never, (calls,) = sides.values()
            cost = [1 + ((ours - plain) / every + calls) / plain for ours, plain in zip(always, never, strict=True)]
            plain = format_median([1e3 * seconds for seconds in never])
            ratio, overall = format_ratio(always, never), format_median(cost, spec=".4f")
            lines.append(f"| {ranks} | {name} | {plain} | {ratio} | {overall} |")
    publish_table("noise", f"The gradient's noise in a sync run, batches of {BATCH} a rank: median [quartiles]", lines)


if __name__ == "__main__":
    main()
