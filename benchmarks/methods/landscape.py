"""What a slice of ResNet-18 costs over its forward passes alone.

    python -m benchmarks.methods.landscape [--rounds 4] [--points 25] [--samples 1000] [--width 1] [--size 32] [--whole]

One core, one thread. The whole slice takes hours there, so it is put together of two measurements:

a point: all that the command does for one point, with the file written after each, interleaved with plain forward
passes over the same batches at the same weights. The time outside the network's calls is stated, too.
the start: the whole command on 2 samples and 2 x 2 points (Python, run, directions, figure), and one batch more.

--whole also runs the command on the whole grid, and divides by the forward passes; take a small --width for it.
"""

import statistics
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch

import structlearn
from benchmarks.measure import format_median, format_ratio, interleave, make_parser, pin_to_one_core, publish_table
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.landscape import work_sharing
from structlearn.hpc.trained.landscape.point_evaluator import PointEvaluator
from structlearn.hpc.trained.landscape.request import LandscapeRequest

BATCH = 256


def trained(folder: Path, samples: int, width: float, size: int) -> str:
    """Return the folder of a run of one step, on noise."""
    chance = np.random.default_rng(0)
    for part, count in (("train", 20), ("test", samples)):
        images = chance.integers(256, size=(count, 3, size, size), dtype=np.uint8)
        np.savez(folder / f"{part}.npz", x=images, y=np.arange(count) % 10)
    data = {"name": "tabular", "root": str(folder), "batch_size": 20, "validation": 0}
    model = {"name": "resnet18", "width": width}
    values = {"epochs": 1, "data": data, "model": model, "evaluation": {"samples": 10}, "compute": {"device": "cpu"}}
    structlearn.train(values | {"optimizer": {"name": "sgd"}, "run_dir": str(folder / "run")}, progress="none")
    return str(folder / "run")


def command(run: str, points: int, samples: int) -> float:
    """Return the seconds of the whole command."""
    words = [run, "--part=test", f"--points={points}", f"--samples={samples}", "--compute.device=cpu"]
    began = time.perf_counter()
    subprocess.run([sys.executable, "-m", "structlearn.jobs", "landscape", *words], check=True, capture_output=True)
    return time.perf_counter() - began


def points_of(run: str, points: int, samples: int, times: int) -> tuple[dict[str, list[float]], list[float]]:
    """Return the seconds of points and of forward passes, and those of each point outside the network."""
    subject = PointEvaluator(
        LandscapeRequest((run,), points=points, samples=samples, part="test"), torch.device("cpu"), SingleProcess()
    )
    network, result, stop = subject.slice.network, subject.result, StopRequest()
    batches = [inputs.clone() for inputs, _ in subject.batches]
    calls: list[float] = []
    network.register_forward_pre_hook(lambda *_: calls.append(-time.perf_counter()))
    network.register_forward_hook(lambda *_: calls.append(time.perf_counter()))
    result.scores = dict.fromkeys(result.points(), (0.0, 0.0))
    chosen, outside = result.points()[len(result.scores) // 3], []
    subject.slice.move(*chosen)

    def point() -> float:
        del result.scores[chosen]
        calls.clear()
        began = time.perf_counter()
        work_sharing.measure_in_rounds(
            result, partial(subject.score, stop=stop), partial(result.write, Path(run)), SingleProcess(), stop, 600
        )
        seconds = time.perf_counter() - began
        outside.append(seconds - sum(calls))
        return seconds

    @torch.no_grad()
    def forward() -> float:
        began = time.perf_counter()
        for inputs in batches:
            network(inputs)
        return time.perf_counter() - began

    return interleave({"point": point, "forward": forward}, times), outside


def main() -> None:
    asked = make_parser(__doc__, 4)
    for name, default in (("points", 25), ("samples", 1000), ("width", 1.0), ("size", 32)):
        asked.add_argument(f"--{name}", type=type(default), default=default)
    asked.add_argument("--whole", action="store_true")
    given = asked.parse_args()
    pin_to_one_core()
    with TemporaryDirectory() as folder:
        run = trained(Path(folder), given.samples, given.width, given.size)
        found, outside = points_of(run, given.points, given.samples, given.rounds)
        forward, count = statistics.median(found["forward"]), given.points**2
        start = command(run, 2, 2) + forward * min(1, BATCH / given.samples)
        each = statistics.median(a / b for a, b in zip(found["point"], found["forward"], strict=True))
        rows = {
            "forward passes of a point, s": format_median(found["forward"]),
            "a point over its forward passes": format_ratio(found["point"], found["forward"]),
            "a point outside the network, s": format_median(outside),
            "the start, s": f"{start:.3g}",
            f"{count} points and the start over the forward passes, computed": f"{each + start / count / forward:.3f}",
        }
        if given.whole:
            rows["the same, of the whole command"] = (
                f"{command(run, given.points, given.samples) / count / forward:.3f}"
            )
    title = f"A slice of ResNet-18, width {given.width:g}, on {given.samples:,} images of {given.size} x {given.size}"
    lines = [f"| {name} | {value} |" for name, value in rows.items()]
    publish_table("landscape", title, ["| | median [quartiles] |", "|---|---|", *lines])


if __name__ == "__main__":
    main()
