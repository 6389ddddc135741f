"""`strength: auto` on two ranks. One launch runs all cases.

mpiexec -n 2 python test_strengths_ranks.py FOLDER
"""

import os
import sys
import traceback
from pathlib import Path

import pytest

SHADE = {"name": "shade", "strength": "auto"}
SECTIONS = {
    "epochs": 4,
    "data": {"name": "digits", "train_size": 64, "batch_size": 8},
    "regularizers": [SHADE, {"name": "dropout", "rate": "auto"}],
}
"""4 steps an epoch on two ranks."""


def check_strengths(comm, folder):
    from auto_runs import Run

    from structlearn.hpc.comm.processes_adapter import RankProcesses

    def train(name, stop_after=None, **sections):
        run = Run(folder / name, comm, **SECTIONS | sections).train(stop_after)
        first, second = comm.all_gather(run.parts.training.strengths, "compare the strengths")
        assert first == second
        assert min(first.values()) > 0
        return run

    whole = train("whole")
    train("stopped", 6)
    train("stopped").assert_same_bits(whole)
    train("gossip", exchange={"name": "gossip", "rho": 0.5})
    train("server", exchange={"name": "downpour", "tau": 2}, optimizer={"name": "sgd"})
    weights = {"optimizer": {"name": "auto", "weight_decay": "auto"}, "penalties": [{"name": "l1", "strength": "auto"}]}
    run = Run(folder / "weights", comm, **SECTIONS | weights | {"exchange": {"name": "gossip", "rho": 0.5}}).train()
    run.parts.training.auto_strength.update(1.0, 9.0, RankProcesses(comm, "agree"), score=1.0)
    first, second = comm.all_gather(run.parts.training.strengths, "compare the strengths")
    assert first == second
    assert first.pop("shade_strength") == 0  # the rise that starts decay and penalty ends it
    assert min(first.values()) > 0
    two, before = train("two", regularizers=[SHADE]), train("resized", 6).parts.training.strengths
    if comm.rank == 0:
        assert Run(folder / "resized", **SECTIONS).parts.training.strengths == before
        sections = SECTIONS | {"regularizers": [SHADE], "data": SECTIONS["data"] | {"batch_size": 16}}
        one = Run(folder / "one", **sections).train()
        assert two.epochs["shade_strength"] == pytest.approx(one.epochs["shade_strength"], rel=0.05)


@pytest.mark.parallel
@pytest.mark.slow
def test_ranks_have_the_same_strengths_with_any_exchange_and_across_stops(ranks, tmp_path):
    done = ranks(2, __file__, str(tmp_path), path=Path(__file__).parents[1] / "support")
    assert done.returncode == 0, done.stderr


if __name__ == "__main__":
    from structlearn.hpc.comm.connect import connect_ranks

    world = connect_ranks(60.0)
    try:
        check_strengths(world, Path(sys.argv[1]))
    except BaseException:  # noqa: BLE001 - the other rank must not wait
        traceback.print_exc()
        os._exit(1)
    world.barrier("end")
