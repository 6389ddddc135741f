"""Time a model with the widths of each run beside the uncut one, on one thread of an otherwise idle machine."""

from __future__ import annotations

import argparse
import copy
import statistics
import sys
import time
from pathlib import Path
from typing import Final

sys.path.append(str(Path(__file__).resolve().parents[3]))

import pandas as pd
import torch
from torch import Tensor, nn

from experiments._shared.image_tasks import TASKS, example, load
from structlearn.analysis.experiment import save_measurements
from structlearn.structure import Plan, Structure

BATCH_SIZES: Final = {"mlp": 256, "vgg": 64, "resnet": 64, "resnet18": 8}
ROUNDS: Final = 15


@torch.no_grad()
def seconds(model: nn.Module, images: Tensor) -> float:
    """Return the time of one forward pass."""
    start = time.perf_counter()
    model(images)
    return time.perf_counter() - start


def main() -> None:
    """Write the latency of each shape as a fraction of the uncut model's."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results")
    options = parser.parse_args()
    torch.set_num_threads(1)
    runs, rows = pd.read_csv(options.results / "runs.csv"), []
    for name, task in TASKS.items():
        images, uncut = example(task, load(task, options.data, "train"), BATCH_SIZES[name]), task.model().eval()
        structure, models = Structure(uncut, images[:2]), {}
        for widths in runs[runs.task == name].widths.unique():
            if len(widths.split()) < len(structure.widths):  # a layer was cut to one unit, which is no set any more
                continue
            pruned = structure.of(copy.deepcopy(uncut))
            pairs = zip(pruned.widths, map(int, widths.split()), strict=True)
            pruned.apply(Plan({layer: tuple(range(width)) for layer, width in pairs}))
            models[widths] = pruned.model
        timed = [{key: seconds(each, images) for key, each in {"": uncut, **models}.items()} for _ in range(ROUNDS)]
        medians = {key: statistics.median(each[key] for each in timed) for key in timed[0]}
        rows += [{"task": name, "widths": key, "latency": medians[key] / medians[""]} for key in models]
    save_measurements({"latency": pd.DataFrame(rows)}, options.results)


if __name__ == "__main__":
    main()
