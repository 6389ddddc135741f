"""Several sizes on two ranks. One launch runs all cases.

mpiexec -n 2 python test_sizes_ranks.py FOLDER
"""

import os
import sys
import traceback
from pathlib import Path

import pytest

SIZES = [0.5, 0.25, 0.1]
FULL = 2 * 74 * 64
SECTIONS = {
    "epochs": 2,
    "answer": "best",
    "optimizer": {"name": "sgd", "lr": 0.05},
    "schedule": {"name": "cosine"},
    "model": {"name": "mlp", "widths": [64], "norm": "batch"},
    "data": {"name": "digits", "train_size": 320, "batch_size": 16},
    "pruning": {"name": "budget", "sizes": SIZES},
}
"""10 steps an epoch on two ranks."""


def models_within_their_sizes(folder):
    from structlearn.hpc.methods.final_model import load_finished_run

    states = [load_finished_run(folder, size=size).model.state_dict() for size in SIZES]
    flops = [sum(2 * each.numel() for each in state.values() if each.dim() == 2) for state in states]
    assert all(0.8 * size * FULL < each <= size * FULL for size, each in zip(SIZES, flops, strict=True)), flops
    return states


def check_sizes(comm, folder):
    import torch
    from auto_runs import Run

    Run(folder / "whole", comm, **SECTIONS).train()
    for step in (20, 23, None):
        Run(folder / "stopped", comm, **SECTIONS).train(stop_after=step)
    gossip = {**SECTIONS, "exchange": {"name": "gossip", "rho": 0.5}}
    Run(folder / "gossip", comm, **gossip).train()
    Run(folder / "resized", comm, **SECTIONS).train(stop_after=23)
    if comm.rank == 0:
        Run(folder / "resized", **SECTIONS).train()
        whole, stopped, *_ = (
            models_within_their_sizes(folder / name) for name in ("whole", "stopped", "gossip", "resized")
        )
        torch.testing.assert_close(stopped, whole, rtol=0, atol=0)


@pytest.mark.parallel
@pytest.mark.slow
def test_ranks_leave_a_model_of_each_size_across_stops_and_a_resize(ranks, tmp_path):
    done = ranks(2, __file__, str(tmp_path), path=Path(__file__).parents[1] / "support")
    assert done.returncode == 0, done.stderr


if __name__ == "__main__":
    from structlearn.hpc.comm.connect import connect_ranks

    world = connect_ranks(60.0)
    try:
        check_sizes(world, Path(sys.argv[1]))
    except BaseException:  # noqa: BLE001 - the other rank must not wait
        traceback.print_exc()
        os._exit(1)
    world.barrier("end")
