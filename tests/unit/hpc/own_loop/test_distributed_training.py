"""`prepare` with `local_sgd` and `gossip` without a launcher. tests/parallel/test_own_loop.py has several ranks."""

import pytest
import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

import structlearn
from structlearn import methods as m
from structlearn.interfaces.replicas import SingleReplica
from structlearn.methods.method import Setting

pytestmark = pytest.mark.device_ci

INPUTS = torch.randn(24, 16, 6, generator=torch.Generator().manual_seed(0))


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 24), nn.BatchNorm1d(24), nn.ReLU(), nn.Linear(24, 3))


def prepared(*methods, **options):
    return structlearn.prepare(network(), *methods, example=INPUTS[0], **options)


def train(run, optimizer, inputs=INPUTS):
    for x in inputs:
        run.loss(run.model(x), x[:, :3].argmax(1)).backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("exchange", [m.gossip(rho=0.5), m.local_sgd(tau=2)], ids=["gossip", "local_sgd"])
@pytest.mark.parametrize("others", [(m.auto(), m.budget(sizes=(0.7, 0.4))), (m.ema(),)], ids=["auto, budget", "ema"])
def test_alone_it_trains_as_without_the_method(exchange, others):
    results = []
    for methods in (others, (exchange, *others)):
        run = prepared(*methods, steps=24)
        optimizer = run.optimizer()
        assert (run.rank, run.world_size, run.local_rank) == (0, 1, 0)
        train(run, optimizer, INPUTS[:9])
        with run.consensus():
            run.end_epoch(0.5)
        train(run, optimizer, INPUTS[9:])
        run.finish()
        results.append([run.export_model(size).state_dict() for size in ([0.7, None] if run.pruner else [None])])
    torch.testing.assert_close(*results, rtol=0, atol=0)


def test_swa_fits_its_statistics_to_the_merged_mean_and_to_the_data_of_all_ranks():
    batches = [(x, None) for x in INPUTS[:1]]
    run = prepared(m.swa(steps=4, start=0.0), batches=batches)
    train(run, run.optimizer(), INPUTS[:4])
    linear, norm = run.model[:2]

    class TwoRanks(SingleReplica):
        """The other rank has another mean of the weights, and inputs whose outputs are 2 higher."""

        size = 2

        def merge_averages(self):
            linear.weight.data *= 3

        def all_reduce(self, own):
            count, mean, variance, _ = own
            return own + torch.stack([count, mean + 2, variance, (mean + 2) ** 2])

    run.replicas = TwoRanks()
    with run.evaluation_weights(), torch.no_grad():
        outputs = linear(INPUTS[0])
        torch.testing.assert_close(norm.running_mean, outputs.mean(0) + 1)
        torch.testing.assert_close(norm.running_var, outputs.var(0) + 1)


def test_the_state_of_a_finished_training_continues_from_its_result():
    first, second = (prepared(m.local_sgd(tau=2), m.auto()) for _ in range(2))
    train(first, first.optimizer())
    first.finish()
    optimizer = second.optimizer()
    second.load_state_dict(first.state_dict())
    torch.testing.assert_close(*(list(each.export_model().parameters()) for each in (first, second)), rtol=0, atol=0)
    train(second, optimizer)
    assert second.state_dict()["exchange"]["step"] == 48


@pytest.mark.parametrize(
    ("methods", "options", "message"),
    [
        ([m.local_sgd(outer_lr=0.7)], {}, "local_sgd: tau: missing; local_sgd needs it, or rate"),
        ([m.gossip(rho=0.5, peers="matrix")], {}, "gossip: matrix: got None, with peers='matrix'"),
        ([m.gossip(rho=0.5), m.local_sgd(tau=2)], {}, "says how ranks share their weights; take one"),
        ([m.local_sgd(tau=2)], {"deadline_s": 0}, "deadline_s: got 0"),
        ([m.ema()], {"deadline_s": 10}, "deadline_s is for the ranks of"),
    ],
)
def test_what_cannot_work_is_refused(methods, options, message):
    with pytest.raises(ValueError, match=message):
        prepared(*methods, **options)


def test_gossip_does_not_mix_a_state_that_a_ticket_discards():
    run = prepared(m.gossip(rho=0.5, momentum="mix"), m.ticket())
    with pytest.raises(ValueError, match="state of Adamax, which ticket discards"):
        run.optimizer(torch.optim.Adamax)


def test_the_method_cannot_be_bypassed():
    with pytest.raises(ValueError, match="need a DistributedTraining"):
        structlearn.Training(network(), [m.local_sgd(tau=2)], Setting())
    run = prepared(m.gossip(rho=0.5))
    with pytest.warns(UserWarning, match="would bypass gossip"):
        torch.optim.SGD(run.model.parameters()).step()


def test_steps_and_states_need_the_ranks_own_weights():
    run = prepared(m.local_sgd(tau=2))
    optimizer = run.optimizer()
    for call in (run.state_dict, run.finish, lambda: train(run, optimizer)):
        with pytest.raises(RuntimeError, match=r"outside `with run.consensus\(\):`"), run.consensus():
            call()
    train(run, optimizer)
    run.finish()
    run.finish()
    with pytest.raises(RuntimeError, match=r"optimizer.step\(\) came after run.finish\(\)"):
        train(run, optimizer)


def test_no_level_begins_after_the_training_has_finished():
    run = prepared(m.local_sgd(tau=2), m.ticket())
    train(run, run.optimizer(torch.optim.SGD, lr=0.1), INPUTS[:1])
    run.finish()
    with pytest.raises(RuntimeError, match=r"next_level\(\).*finish\(\)"):
        run.next_level()


def test_distributed_data_parallel_is_refused():
    run = prepared(m.local_sgd(tau=2))
    optimizer = run.optimizer()
    with pytest.raises(ValueError, match="leaves nothing for local_sgd to do"):
        run.wrap(DistributedDataParallel)
    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    try:
        wrapper = DistributedDataParallel(run.model)
        wrapper(INPUTS[0]).sum().backward()
        with pytest.raises(ValueError, match="leaves nothing for local_sgd to do"):
            optimizer.step()
    finally:
        distributed.destroy_process_group()
