"""Whole runs with PowerSGD on real ranks, all in one launch.

mpiexec -n 2 python test_powersgd.py FOLDER
"""

import json
import math
import sys
from pathlib import Path

import pytest

RUN = {
    "epochs": 2,
    "data": {"name": "digits", "batch_size": 16, "train_size": 256},
    "model": {"name": "cnn", "channels": [8, 16], "hidden": [32]},
    "optimizer": {"name": "adam", "lr": 0.01},
    "exchange": {"name": "sync", "compress": "powersgd", "rank": 2},
}
CASES = {
    "budget": {
        "optimizer": {"name": "auto"},
        "pruning": {"name": "budget", "flops": 0.5, "until_step": 9},
        "compute": {"channels_last": True},
    },
    "float16": {
        "model": {"name": "mlp", "widths": [32, 10]},
        "sparsity": {"name": "magnitude", "share": 0.5},
        "compute": {"precision": "float16"},
    },
    "alrao": {"optimizer": {"name": "alrao", "drop_heads_after": 1}},
}


class StopAfter:
    def __init__(self, steps):
        self.left = steps

    @property
    def requested(self):
        self.left -= 1
        return self.left < 0


def engine_of(comm, run_dir, sections, stop=math.inf):
    from structlearn.hpc.config.frozen_config import freeze_config
    from structlearn.hpc.config.loading import validate_config
    from structlearn.hpc.engine import Engine
    from structlearn.hpc.recovery.resume import restore_checkpoint
    from structlearn.hpc.run import build_components

    config = validate_config({**RUN, **sections, "run_dir": str(run_dir)})
    if comm.rank == 0:
        freeze_config(config)
    comm.barrier("make the folder")
    engine = Engine(build_components(config, comm, StopAfter(stop), lambda _text: None))
    if (loaded := engine.components.checkpoints.load()) is not None:
        restore_checkpoint(engine, loaded)
    return engine


def losses(engine):
    from structlearn.hpc.reporting.progress_display import SilentDisplay

    engine.run(SilentDisplay())
    return list(engine.state.record["epochs"].columns["train_loss"])


def residual_sum(engine):
    residuals = engine.components.exchange.state_dict()["powersgd"]["residuals"]
    return sum(float(each.double().sum()) for each in residuals.values())


def main(folder):
    from structlearn.hpc.comm.connect import connect_ranks
    from structlearn.hpc.comm.single_process import SingleProcess

    comm, found = connect_ranks(60.0), {}
    for name, sections in CASES.items():
        losses(engine_of(comm, folder / name, sections, stop=2))
        found[name] = [losses(engine_of(comm, folder / each, sections)) for each in (name, f"{name} whole")]

    engine, steps = engine_of(comm, folder / "exploded", {"optimizer": {"name": "auto"}}), iter(range(10**6))
    weight = next(engine.components.model.parameters())

    def explode(*_):
        if next(steps) == 6:
            weight.data.mul_(1e12)

    engine.components.optimizer.register_step_post_hook(explode)
    exploded = losses(engine)[-1], abs(residual_sum(engine))

    losses(engine := engine_of(comm, folder / "resized", {}, stop=2))
    before = sum(comm.all_gather(residual_sum(engine), "sum the residuals")) / 2
    if comm.rank == 0:
        after = residual_sum(engine_of(SingleProcess(), folder / "resized", {}))
        print(json.dumps({"resumed": found, "exploded": exploded, "resized": [before, after]}))


@pytest.mark.parallel
@pytest.mark.slow
def test_runs_learn_resume_bit_for_bit_recover_and_keep_their_residuals_with_fewer_ranks(ranks, tmp_path):
    done = ranks(2, __file__, str(tmp_path))
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout.splitlines()[-1])
    for name, (resumed, whole) in found["resumed"].items():
        assert resumed == whole, name
        assert whole[-1] < whole[0], name
    loss, residual = found["exploded"]
    assert loss < 1.5 * found["resumed"]["budget"][1][0]  # it has started again, and this is a first epoch
    assert residual < 1e3
    before, after = found["resized"]
    assert before != 0
    assert after == pytest.approx(before, rel=1e-4)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
