"""``auto`` and ``schedule_free`` on two ranks: both weight sequences, other numbers of ranks, and recovery."""

import os
import sys
import traceback
from copy import deepcopy
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch.nn.functional import cross_entropy

from structlearn.schedule_free import matrix_steps

EXCHANGES = {
    "sync": {"name": "sync"},
    "none": {"name": "none"},
    "persyn": {"name": "persyn", "tau": 3},
    "easgd in step": {"name": "easgd", "tau": 3, "mode": "sync"},
    "gossip": {"name": "gossip", "rho": 0.5, "slices": 2, "consensus_every": 10},
    "easgd": {"name": "easgd", "tau": 3, "mode": "async", "consensus_every": 10},
    "a dedicated server": {"name": "downpour", "tau": 3, "master": "own"},
}
PARTS = ("references", "resizing", "recovery")


@pytest.mark.parallel
@pytest.mark.slow
@pytest.mark.parametrize("part", PARTS)
def test_two_ranks(part, ranks, tmp_path):
    done = ranks(2, __file__, part, str(tmp_path), path=Path(__file__).parents[1] / "support")
    assert (done.returncode, done.stdout.splitlines()[-1:]) == (0, ["passed"]), done.stdout + done.stderr


def references(comm, folder):
    sync_equals_one_rank(comm, folder)
    local_sgd_equals_the_package(comm, folder)
    for exchange in ({"name": "persyn", "tau": 4}, {"name": "gossip", "rho": 1.0, "slices": 2}):
        for momentum in ("keep", "mix"):
            unused_parameters_are_mixed(comm, folder / exchange["name"] / momentum, {**exchange, "momentum": momentum})


def sync_equals_one_rank(comm, folder):
    from auto_runs import SMALL, Run

    # Matrix steps amplify rounding: in float32, the outputs differ by about 0.005, depending on the CPU.
    model = {"name": "auto_runs:Float64MLP"}
    with mock.patch.object(matrix_steps, "_power_iteration", wraps=matrix_steps._power_iteration) as iteration:
        two = Run(folder / "two", comm, epochs=1, model=model).train()
    computed = comm.all_gather(sum(len(call.args[0]) for call in iteration.call_args_list[:2]), "count the bases")
    stacks = two.parts.optimizer.shared_state()["stacks"]
    assert sum(computed) == sum(len(stack["tensors"][0]) for _, stack in stacks)  # each basis is computed by one rank
    assert min(computed) > 0, computed
    if comm.rank != 0:  # a run of one rank takes the first GPU
        return
    one = Run(folder / "one", epochs=1, model=model, data=SMALL["data"] | {"batch_size": 32}).train()
    assert two.epochs["lr"] == pytest.approx(one.epochs["lr"], rel=1e-4)
    images, _ = next(iter(one.parts.loader.epoch_batches(0)))
    torch.testing.assert_close(two.answer(images.cpu()), one.answer(images.cpu()), rtol=0, atol=1e-5)
    torch.testing.assert_close(two.answer.state_dict(), one.answer.state_dict(), rtol=0, atol=1e-5)


def local_sgd_equals_the_package(comm, folder):
    import schedulefree
    from auto_runs import Run

    optimizer = {"name": "schedule_free", "lr": 0.01}
    ours = Run(folder / "local", comm, epochs=1, optimizer=optimizer, exchange={"name": "persyn", "tau": 3})
    models = [deepcopy(ours.parts.model) for _ in range(2)]
    optimizers = [schedulefree.AdamWScheduleFree(each.parameters(), lr=0.01) for each in models]
    loaders = [ours.parts.loader.for_rank(rank, 2).epoch_batches(0) for rank in range(2)]
    pairs = list(zip(*(each.parameters() for each in models), strict=True))
    for step, batches in enumerate(zip(*loaders, strict=True), 1):
        for model, each, (x, y) in zip(models, optimizers, batches, strict=True):
            each.train()
            cross_entropy(model(x), y).backward()
            each.step()
            each.zero_grad()
        for a, b in pairs if step % 3 == 0 else ():
            for first, second in ((a.data, b.data), (optimizers[0].state[a]["z"], optimizers[1].state[b]["z"])):
                first.copy_(second.lerp_(first, 0.5))
    for each in optimizers:
        each.eval()
    expected = [(a + b).cpu() / 2 for a, b in pairs]
    torch.testing.assert_close(list(ours.train().answer.parameters()), expected, rtol=1e-3, atol=1e-4)


def unused_parameters_are_mixed(comm, folder, exchange):
    """Rank 1 never has a gradient for one layer, so whatever state it holds for that has come from rank 0."""
    from auto_runs import Run

    run = Run(folder, comm, epochs=1, model={"name": "auto_runs:Branches"}, exchange=exchange)
    model = run.parts.model
    model.uses_extra = comm.rank == 0
    state = run.train().parts.optimizer.state
    assert run.average.steps == run.engine.state.local_steps
    if comm.rank == 1 and run.parts.exchange.counters.received > 1:  # one message for each slice
        assert state[model.extra.weight]["lead"].any()
        # Without a gradient, the squares of a matrix step hold only their floor, which is 1e-16.
        assert bool(state[model.extra.weight]["exp_avg_sq"].max() > 2e-16) == (exchange["momentum"] == "mix")
    if exchange["name"] == "persyn":  # the last step was followed by an exchange
        assert len(set(comm.all_gather(float(state[model.gain]["lead"]), "compare a scalar's leads"))) == 1


def resizing(comm, folder):
    """Every exchange trains, and a single rank continues from the evaluated model, with a worker's rate."""
    from auto_runs import Run

    for name, exchange in EXCHANGES.items():
        two = Run(folder / name, comm, exchange=exchange).train()
        assert two.epochs["valid_accuracy"][-1] > 0.6, (name, two.epochs)
        workers = comm.all_gather([two.parts.lr, two.engine.state.local_steps], "gather the rates")
        if comm.rank == 0:
            rate, steps = workers[0 if name == "none" else 1]
            assert two.epochs["lr"][-1] == workers[name == "a dedicated server"][0], name
            assert len(two.said("chose")) == 1, (name, two.messages)
            expected = two.answer.state_dict()
            one = Run(folder / name, epochs=3)
            assert (one.parts.lr, one.average.steps) == (rate, steps), name
            torch.testing.assert_close(one.parts.training.export_copy().cpu().state_dict(), expected)
        comm.barrier("end the case")


def recovery(comm, folder):
    """One rank's weights are spoiled at the start, in the middle, and after the very last step."""
    from auto_runs import Run, spoil

    callbacks = [
        {"name": "auto_runs:Spoil", "rank": 1, "factor": "nan", "step": 1},
        {"name": "auto_runs:Spoil", "rank": 1, "factor": 1e6, "epoch": 4},
    ]
    pruning = {"name": "norm", "threshold": 1.4, "strength": 0.0, "patience": 9}
    for name, exchange in EXCHANGES.items():
        run = Run(
            folder / name, comm, epochs=5, exchange=exchange, callbacks=callbacks,
            model={"name": "mlp", "widths": [64]}, **({"pruning": pruning} if name in ("gossip", "easgd") else {}),
        )  # fmt: skip

        def quiesce_and_spoil(run=run, quiesce=run.parts.exchange.quiesce):
            quiesce()
            if comm.rank == 1 and run.parts.exchange.global_step(run.engine.state.local_steps) >= total(run):
                spoil(run.parts.model, "nan")

        run.parts.exchange.quiesce = quiesce_and_spoil
        print(name, flush=True)
        run.train().assert_recovered(3, accuracy=0.6)
        assert run.parts.exchange.structure_version == run.parts.training.version
        assert bool(run.parts.training.version) == (name in ("gossip", "easgd"))
    failing = Run(folder / "nan", comm, exchange=EXCHANGES["gossip"], loss={"name": "auto_runs:nan_loss"}).train()
    assert failing.engine.state.progress.ended_by == "diverged"


def total(run):
    return run.engine.state.length.total_steps


if __name__ == "__main__":
    from structlearn.hpc.comm.connect import connect_ranks

    world = connect_ranks(60.0)
    try:
        globals()[sys.argv[1]](world, Path(sys.argv[2]))
    except Exception:  # noqa: BLE001 - the other rank must not wait
        traceback.print_exc()
        os._exit(1)
    world.barrier("end")
    if world.rank == 0:
        print("passed")
