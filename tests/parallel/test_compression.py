"""Whole runs with compressed local SGD, DiLoCo and compressed gossip on real ranks, all in one launch.

mpiexec -n 3 python test_compression.py FOLDER
"""

import math
import sys
from pathlib import Path

import pytest
import torch

from tests.support.identical import differences

RUN = {
    "epochs": 2,
    "data": {"name": "digits", "batch_size": 8, "train_size": 312, "validation": 0.02},
    "model": {"name": "mlp", "widths": [24, 16], "norm": "batch"},
    "optimizer": {"name": "auto"},
    "checkpoint": {"every_epochs": 100},
}
CHANCE = math.log(10)
SIGN = {"name": "persyn", "tau": 2, "compress": "sign"}
DILOCO = {"name": "persyn", "tau": 3, "outer_lr": 0.7, "outer_momentum": 0.5}
GOSSIP = {"name": "gossip", "rho": 1, "compress": "sign"}
ASYNC_MEAN = {"name": "async_mean"}
BUDGET = {"name": "budget", "flops": 0.5, "until_step": 11}
RESUMED = {  # all are stopped after step 8, with a round pending
    "budget": {"exchange": SIGN, "pruning": BUDGET},
    "ticket, gloo": {
        "epochs": 1,
        "exchange": DILOCO | {"tau": 4, "compress": "int8"},
        "optimizer": {"name": "adam", "lr": 0.01},
        "sparsity": {"name": "ticket", "share": 0.5, "rounds": 1, "rewind": 4},
        "ema": {"decay": 0.5},
        "compute": {"backend": "gloo"},
    },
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


def train(engine, expected="done", below=CHANCE):
    from structlearn.hpc.reporting.progress_display import SilentDisplay

    assert engine.run(SilentDisplay()) == expected
    losses = engine.state.record["epochs"].columns["train_loss"]
    assert expected != "done" or losses[-1] < below, losses
    return engine


def weights(engine):
    return torch.cat([each.detach().flatten() for each in engine.components.model.parameters()]).double()


def resumed_runs_end_with_the_same_bits(comm, folder):
    for name, sections in RESUMED.items():
        stopped = train(engine_of(comm, folder / name, sections, stop=2), "stopped")
        assert stopped.components.exchange.state_dict()["compressed"]["step"] == 8
        _, whole = (train(engine_of(comm, folder / each, sections)) for each in (name, f"{name} whole"))
        if "sparsity" in sections:
            assert (weights(whole) == 0).double().mean() > 0.45
        else:
            assert len(weights(whole)) < len(weights(stopped))
        comm.barrier("write the records")
        assert comm.rank or differences(folder / name, folder / f"{name} whole") == []


def fewer_ranks_inherit_the_residuals_and_another_exchange_follows(comm, folder):
    from structlearn.hpc.exchange.compressed.codecs import CODECS

    sections = {"exchange": SIGN, "optimizer": {"name": "sgd", "lr": 0.05}}
    state = train(engine_of(comm, folder, sections, stop=2), "stopped").components.exchange.state_dict()
    pending = CODECS["sign"].decode(state["compressed"]["summands"][0]) / 3
    comm.all_reduce_(residuals := state["compressed"]["residual"].to("cpu", copy=True), "sum the residuals")
    expected = (state["outer"]["anchor"] + pending + residuals.to(pending.device) / 3).flatten().double()
    pair = comm.subgroup([0, 1]) if comm.rank < 2 else None
    if pair is not None:
        found = weights(engine := engine_of(pair, folder, sections, stop=2))
        assert residuals.abs().max() > 1e-3
        torch.testing.assert_close(found, expected[: len(found)], rtol=0, atol=2e-4)  # changes are kept in bfloat16
        train(engine, "stopped")
    comm.barrier("wait for the pair")
    train(engine_of(comm, folder, sections | {"exchange": GOSSIP}))


def asynchronous_ranks_are_pruned_stopped_and_resumed(comm, folder, exchange):
    sections = {"exchange": exchange, "pruning": BUDGET | {"until_step": 20}, "epochs": 4}
    full = len(weights(engine := engine_of(comm, folder, sections, stop=5)))
    train(engine, "stopped")
    engine = train(engine_of(comm, folder, sections))
    sent, received = (sum(engine.state.record["exchange"].columns[key]) for key in ("sent", "received"))
    assert sent == received > 0 if exchange is GOSSIP else 0 < sent <= received
    assert len(weights(engine)) < 0.55 * full


def auto_recovers(comm, folder, exchange):
    engine, steps = engine_of(comm, folder, {"exchange": exchange, "epochs": 3}), iter(range(10**6))
    weight = next(engine.components.model.parameters())

    def explode(*_):
        if next(steps) == 5 and comm.rank == 0:
            weight.data.fill_(math.nan)

    engine.components.optimizer.register_step_post_hook(explode)
    assert weights(train(engine, below=math.inf)).isfinite().all()
    losses = engine.state.record["epochs"].columns["train_loss"]
    assert losses[-1] < losses[0]
    assert [each.health.recoveries for each in engine.components.training.acting if hasattr(each, "health")] == [1]
    return losses


def main(folder):
    from structlearn.hpc.comm.connect import connect_ranks
    from structlearn.hpc.comm.single_process import SingleProcess

    comm = connect_ranks(120.0)
    resumed_runs_end_with_the_same_bits(comm, folder)
    fewer_ranks_inherit_the_residuals_and_another_exchange_follows(comm, folder / "resized")
    for exchange in (GOSSIP, ASYNC_MEAN):
        asynchronous_ranks_are_pruned_stopped_and_resumed(comm, folder / exchange["name"], exchange)
        auto_recovers(comm, folder / f"exploded {exchange['name']}", exchange)
    auto_recovers(comm, folder / "exploded sign", SIGN)
    if comm.rank == 0:
        auto_recovers(SingleProcess(), folder / "exploded alone", DILOCO)
        print("all hold")


@pytest.mark.parallel
@pytest.mark.slow
def test_runs_resume_bit_for_bit_are_pruned_resized_and_recover(ranks, tmp_path):
    done = ranks(3, "-m", "mpi4py", __file__, str(tmp_path))  # an assertion on one rank ends all
    assert done.returncode == 0, done.stderr[-5000:]
    assert "all hold" in done.stdout


if __name__ == "__main__":
    main(Path(sys.argv[1]))
