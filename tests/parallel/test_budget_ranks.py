"""Ranks that prune to a size. One launch runs all strategies, which is much cheaper than a launch for each.

mpiexec -n 2 python test_budget_ranks.py FOLDER
"""

import os
import sys
import traceback
from pathlib import Path

import pytest

FILE = Path(__file__)
SYNCHRONOUS = {
    "sync": {"name": "sync"},
    "none": {"name": "none"},
    "persyn": {"name": "persyn", "tau": 3, "momentum": "mix"},
    "easgd in step": {"name": "easgd", "tau": 3, "mode": "sync"},
}
ASYNCHRONOUS = {
    "gossip": {"name": "gossip", "rho": 0.5, "slices": 2},
    "easgd": {"name": "easgd", "tau": 3},
    "downpour": {"name": "downpour", "tau": 3},
    "downpour with a server": {"name": "downpour", "tau": 3, "master": "own"},
}
DATA = {"name": "digits", "train_size": 576, "batch_size": 8}


def every_strategy(comm, folder):
    """Each meets the budget with one structure, across a stop; the synchronous ones with the same bits."""
    from budget_runs import BudgetRun

    for name, exchange in (SYNCHRONOUS | ASYNCHRONOUS).items():
        sections = {"exchange": exchange, "data": DATA}
        stopped = BudgetRun(folder / name, comm, **sections).train(stop_after=1 if name in ASYNCHRONOUS else 5)
        assert stopped.pruner.next_cut is not None, name
        resumed = BudgetRun(folder / name, comm, **sections).train()
        resumed.assert_within_budget()
        assert len(set(comm.all_gather(resumed.parts.training.plan.digest, "compare"))) == 1
        assert resumed.epochs["valid_loss"][-1] < 2.2, (name, resumed.epochs)
        if name in {"sync", "persyn"}:
            resumed.assert_same_bits(BudgetRun(folder / f"{name}, whole", comm, **sections).train())


def other_ranks(comm, folder):
    """One rank with twice the batch cuts the same units, and one rank continues what two have begun."""
    import torch
    from budget_runs import BudgetRun

    sections = {"exchange": SYNCHRONOUS["persyn"], "data": DATA}
    two = BudgetRun(folder / "sync", comm, exchange=SYNCHRONOUS["sync"], data=DATA)
    BudgetRun(folder / "resized", comm, **sections).train(stop_after=5)
    if comm.rank == 0:
        one = BudgetRun(folder / "one").train()
        assert one.parts.training.plan == two.parts.training.plan
        torch.testing.assert_close(one.answer.state_dict(), two.answer.state_dict(), rtol=0, atol=1e-4)
        alone = BudgetRun(folder / "resized", **sections).train()
        alone.assert_within_budget()
        assert alone.cuts[-1] == 2 * one.cuts[-1]


def merged_units(comm, folder):
    """All ranks add rank 0's shifts to their weights: two train as one does, and ranks that differ meet the budget."""
    import torch
    from budget_runs import BudgetRun

    def train(name, comm, **sections):
        run = BudgetRun(folder / f"merged, {name}", comm, epochs=1, **sections)
        run.pruner.merges = True
        return run.train()

    for name in ("gossip", "downpour with a server"):
        train(name, comm, exchange=ASYNCHRONOUS[name], data=DATA).assert_within_budget()
    two = train("two", comm, data=DATA)
    assert len(set(comm.all_gather(repr([each.tolist() for each in two.parts.model.parameters()]), "compare"))) == 1
    if comm.rank == 0:
        torch.testing.assert_close(train("one", None).answer.state_dict(), two.answer.state_dict(), rtol=0, atol=1e-4)


def learned_scales(comm, folder):
    """Synchronous ranks scale their weights alike, and all resume with their own scales."""
    from budget_runs import BudgetRun

    common = {"model": {"name": "mlp", "widths": [32, 32], "norm": "batch"}, "optimizer": {"name": "auto"}, "epochs": 1}
    for name, different in (("sync", 1), ("persyn", 2)):
        sections = common | {"exchange": SYNCHRONOUS[name], "data": DATA}
        stopped = BudgetRun(folder / f"scales, {name}", comm, **sections).train(stop_after=8)
        scales = stopped.pruner.state_dict()["local"]["scales"].tolist()
        weights = [weight.tolist() for weight in stopped.parts.model.parameters()]
        assert len(set(comm.all_gather(repr([scales, weights]), "compare"))) == different, name
        resumed = BudgetRun(folder / f"scales, {name}", comm, **sections).train()
        resumed.assert_same_bits(BudgetRun(folder / f"scales, {name}, whole", comm, **sections).train())


def removed_blocks(comm, folder):
    """Each kind of strategy follows cuts of heads and of the width, and a block whose tensors become empty."""
    from budget_runs import DEEP, BudgetRun

    for name in ("sync", "persyn", "gossip", "easgd"):
        exchange = (SYNCHRONOUS | ASYNCHRONOUS)[name]
        optimizer = {"name": "auto" if name in {"persyn", "gossip"} else "sgd"}
        sections = DEEP | {"exchange": exchange, "optimizer": optimizer, "data": DATA, "epochs": 1}
        run = BudgetRun(folder / f"deep, {name}", comm, **sections).train()
        run.assert_within_budget()
        assert 0 in run.pruner.structure.widths.values(), name
        assert run.epochs["valid_loss"][-1] < 2.4, (name, run.epochs)


def steered_penalty(comm, folder):
    """Ranks whose models differ follow rank 0's strength, and resume with the same bits."""
    from budget_runs import BudgetRun

    pruning = {"name": "norm", "target": {"parameters": 0.3}}
    sections = {"pruning": pruning, "exchange": SYNCHRONOUS["persyn"], "data": DATA, "epochs": 1}
    stopped = BudgetRun(folder / "steered", comm, **sections).train(stop_after=11)
    assert len({1e-3, *comm.all_gather(stopped.pruner.strength, "compare")}) == 2
    resumed = BudgetRun(folder / "steered", comm, **sections).train()
    resumed.assert_within_budget()
    resumed.assert_same_bits(BudgetRun(folder / "steered, whole", comm, **sections).train())


def refusal_of_one_rank(comm, folder):
    """A size that only one rank finds impossible, as a latency may be, is refused by all."""
    from budget_runs import BudgetRun

    from structlearn.hpc.runtime.errors import ConfigError

    with pytest.raises(ConfigError, match=r"pruning\.parameters: 50 parameters cannot be reached"):
        BudgetRun(folder / "refused", comm, pruning={"name": "budget", "parameters": 50 if comm.rank else 0.5})


@pytest.mark.parallel
@pytest.mark.slow
def test_ranks_meet_a_budget_under_every_strategy(ranks, tmp_path):
    done = ranks(2, str(FILE), str(tmp_path), path=FILE.parents[1] / "support")
    assert done.returncode == 0, done.stderr


if __name__ == "__main__":
    from structlearn.hpc.comm.connect import connect_ranks

    world = connect_ranks(60.0)
    try:
        for check in (
            every_strategy,
            other_ranks,
            merged_units,
            learned_scales,
            removed_blocks,
            steered_penalty,
            refusal_of_one_rank,
        ):
            check(world, Path(sys.argv[1]))
    except BaseException:  # noqa: BLE001 - the other rank must not wait
        traceback.print_exc()
        os._exit(1)
    world.barrier("end")
