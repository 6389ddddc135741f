"""One rank of a run that prunes; writes down what each rank itself holds after every epoch.

    mpiexec -n 4 python tests/stress/scalp_ranks/rank.py CONFIG.yaml RANKS.csv

One row for each epoch and rank: the digest of all cuts that this rank has made, composed from the plans that it
applied; the widths that its weights have; its mass; for each hidden layer the mean, over its units, of the sum of
squares of their incoming weights, before the scaling.
"""

import csv
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from torch import nn

from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.stop_signals import StopRequest

COLUMNS = ("epoch", "rank", "digest", "widths", "mass", "norms")


def layers(model: nn.Module) -> list[torch.Tensor]:
    """The weights of the linear layers, [outputs, inputs], from the first to the last."""
    return [each.weight.detach() for each in model.modules() if isinstance(each, nn.Linear)]


def widths(model: nn.Module) -> str:
    """Units of the hidden layers, read off the weights; what a layer gives must be what the next one takes."""
    shapes = [tuple(weight.shape) for weight in layers(model)]
    assert all(layer[0] == after[1] for layer, after in pairwise(shapes)), shapes
    return "/".join(str(shape[0]) for shape in shapes[:-1])


def norms(model: nn.Module) -> str:
    """Return the mean squared norms of the hidden layers' units."""
    return "/".join(f"{weight.square().sum(1).mean().item():.6g}" for weight in layers(model)[:-1])


def watch(engine: Engine) -> list[tuple[Any, ...]]:
    """A list that gets a row of this rank after every epoch."""
    parts = engine.components
    training, prune = parts.training, parts.training.prune_after_epoch
    rows: list[tuple[Any, ...]] = []

    def noted(epoch: int) -> bool:
        changed = prune(epoch)
        mass = repr(parts.exchange.counters.mass)
        rows.append((epoch, parts.comm.rank, training.plan.digest, widths(parts.model), mass, norms(parts.model)))
        return changed

    training.prune_after_epoch = noted  # type: ignore[method-assign]
    return rows


def main() -> None:
    config = validate_config(yaml_io.load_yaml(Path(sys.argv[1])))
    comm = connect_ranks(config.compute.deadline_s)
    if comm.rank == 0:
        freeze_config(config)
    comm.barrier("make the run folder")
    engine = Engine(build_components(config, comm, StopRequest(), print))
    rows = watch(engine)
    state = engine.run(SilentDisplay())
    everyone = comm.all_gather(rows, "tell what each rank held")
    if comm.rank == 0:
        with Path(sys.argv[2]).open("w", newline="", encoding="utf-8") as file:
            writer = csv.writer(file, lineterminator="\n")
            writer.writerow(COLUMNS)
            writer.writerows(sorted(row for rank in everyone for row in rank))
    comm.set_exit_deadline()
    assert state == "done", state


if __name__ == "__main__":
    main()
