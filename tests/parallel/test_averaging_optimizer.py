"""An averaging optimizer in this one file prunes, gossips and resumes on other ranks, in a run and with `prepare`."""

import sys
from pathlib import Path

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.interfaces.averaging_optimizer import LEAD, AveragingOptimizer, OptimizerAverage
from structlearn.methods.optimizer_method import OptimizerMethod
from structlearn.methods.options import section
from tests.support.auto_runs import Run

pytestmark = [pytest.mark.parallel, pytest.mark.cpu("the loop keeps its model on the host")]


class AveragedSGD(AveragingOptimizer):
    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                change = -group["lr"] * parameter.grad
                parameter.add_(change)
                self.state_of(parameter)[LEAD].add_(change).mul_(0.8)


@section
class averaged_sgd(OptimizerMethod):  # noqa: N801 - as in structlearn.methods
    averages_weights = True
    can_reset = False

    def optimizer(self, parameters):
        return AveragedSGD(parameters, {"lr": 0.1})

    def act(self, model, _setting):
        return OptimizerAverage(model)


def assert_pruned_and_averaged(training):
    assert training.plan
    assert all(lead.any() for lead in training.average.leads().values())
    assert len(training.average.leads()) == 4


def in_run(comm, folder):
    run = Run(
        folder / "run",
        comm,
        epochs=5,
        optimizer={"name": "tests.parallel.test_averaging_optimizer:averaged_sgd"},
        exchange={"name": "gossip", "rho": 0.5},
        pruning={"name": "budget", "parameters": 0.5},
    )
    if comm.size == 2:
        run.parts.rung = 1
        assert run.engine.run(run) == "stopped"
        assert run.parts.exchange.counters.sent
        assert run.parts.training.next_pause is not None
        return
    assert_pruned_and_averaged(run.parts.training)
    run.train()
    assert run.parts.training.next_pause is None
    assert run.epochs["valid_accuracy"][-1] > 0.8


def in_loop(comm, folder):
    torch.manual_seed(comm.rank)
    inputs = torch.randn(128, 6)
    targets = inputs[:, :3].argmax(1)
    model = nn.Sequential(nn.Linear(6, 24), nn.ReLU(), nn.Linear(24, 3))
    chosen = averaged_sgd(), methods.gossip(rho=0.5), methods.budget(parameters=0.5)
    run = structlearn.prepare(model, *chosen, example=inputs, steps=200, deadline_s=120)
    optimizer = run.optimizer()
    if comm.size == 1:
        run.load_state_dict(torch.load(folder / "0.pt", weights_only=True))
        assert_pruned_and_averaged(run)
    for _ in range(50 if comm.size == 2 else 150):
        run.loss(run.model(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.save(run.state_dict(), folder / f"{comm.rank}.pt")
    run.finish()
    if comm.size == 2:
        assert run.exchange_statistics["sent"]
        return
    final = run.export_model()
    assert final[0].out_features <= 12
    assert (final(inputs).argmax(1) == targets).float().mean() > 0.8


@pytest.mark.parametrize("entry", ["in_run", "in_loop"])
def test_it_prunes_gossips_and_resumes_on_one_rank(entry, ranks, tmp_path):
    for size in (2, 1):
        done = ranks(size, __file__, entry, str(tmp_path))
        assert done.returncode == 0, done.stderr


if __name__ == "__main__":
    globals()[sys.argv[1]](connect_ranks(120.0), Path(sys.argv[2]))
