"""Test bodies for ranks with a GPU each. Those that are named on the command line run; by default all."""

import sys
import traceback
from contextlib import nullcontext
from unittest.mock import patch

import torch
from devices import host_waits
from torch import nn

import structlearn
from structlearn import methods
from structlearn.hpc.accelerator.backend_selection import select_backend
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.comm.torch_group import PendingWork, TorchGroup
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.config.sections.exchange import Sync
from structlearn.hpc.exchange import PauseSchedule
from structlearn.hpc.exchange.powersgd import PowerSgdStrategy
from structlearn.hpc.exchange.sync_batch_norm import SyncBatchNorms
from structlearn.hpc.exchange.sync_ddp import SyncStrategy
from structlearn.hpc.task.gradient_accumulation import GradientAccumulator
from structlearn.hpc.task.loss_reduction import detect_reduction, trial_targets
from structlearn.hpc.task.supervised import SupervisedTask

WORLD = connect_ranks(deadline_s=120.0)
DEVICE = torch.device("cuda", WORLD.local_rank)


def spy(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def user_loop(method):
    torch.manual_seed(WORLD.rank)
    run = structlearn.prepare(nn.Linear(300, 4, device=DEVICE), method, deadline_s=120)
    optimizer = run.optimizer(torch.optim.SGD, lr=0.1)
    inputs, targets = torch.randn(8, 300, device=DEVICE), torch.randint(4, (8,), device=DEVICE)

    def train(steps):
        for _ in range(steps):
            optimizer.zero_grad()
            run.loss(run.model(inputs), targets).backward()
            optimizer.step()
            torch.cuda.synchronize(DEVICE)

    return run, train


def a_script_without_set_device_uses_only_the_gpu_of_its_model():
    for method in (methods.local_sgd(tau=2, consensus_every=2), methods.gossip(rho=1.0, consensus_every=2)):
        with spy(torch.cuda, "set_device") as set_device:
            run, train = user_loop(method)
            train(4)
            run.finish()
        assert {call.args[0] for call in set_device.call_args_list} <= {DEVICE, DEVICE.index}
        assert torch.cuda.current_device() == 0


def a_script_may_make_its_gpu_the_default_device():
    for method in (methods.local_sgd(tau=2, compress="int8", consensus_every=2), methods.gossip(rho=1.0)):
        with DEVICE:
            run, train = user_loop(method)
            train(2 if run.rank else 12)
            run.finish()


def a_script_may_synchronize_while_only_one_rank_has_seen_a_transfer_end():
    def trained_weight():
        run, train = user_loop(methods.local_sgd(tau=3, compress="sign"))
        train(8)
        run.finish()
        return run.model.weight

    with patch.object(PendingWork, "done", return_value=False) if WORLD.rank else nullcontext():
        through_nccl = trained_weight()
    with patch.object(torch.distributed, "is_nccl_available", return_value=False):
        torch.testing.assert_close(through_nccl, trained_weight())


def the_correction_is_that_of_mpi_and_no_step_waits_for_the_device():
    def trained_weight(*, may_wait):
        torch.manual_seed(WORLD.rank)
        run = structlearn.prepare(nn.Linear(300, 4, device=DEVICE), methods.local_sgd(), deadline_s=120)
        optimizer = run.optimizer(torch.optim.SGD, lr=0.001)
        inputs, targets = torch.randn(8, 300, device=DEVICE), torch.randint(4, (8,), device=DEVICE)
        for step in range(30):
            with host_waits() as waits:
                optimizer.zero_grad()
                run.loss(run.model(inputs), targets).backward()
                optimizer.step()
            assert may_wait or step < 2 or not waits, (step, waits)
            if step == 15:  # the probe's sample reaches the host during the next passes, which are short here
                torch.cuda.synchronize(DEVICE)
        assert run.state_dict()["exchange"]["group"]["strategy"]["correction"]["values"].any()
        run.finish()
        return run.model.weight

    through_nccl = trained_weight(may_wait=False)
    with patch.object(torch.distributed, "is_nccl_available", return_value=False):
        torch.testing.assert_close(through_nccl, trained_weight(may_wait=True))


def loads_open_no_group_and_finish_closes_all():
    with spy(TorchGroup, "watch") as opened, spy(TorchGroup, "close") as closed:
        run, train = user_loop(methods.local_sgd(tau=2, compress="int8"))
        for _ in range(2):
            train(3)
            run.load_state_dict(run.state_dict())
        assert opened.call_count == 2
        train(12 if run.rank else 0)  # the others continue in groups of their own
        run.finish()
        assert closed.call_count == opened.call_count


def a_step_with_a_weighted_loss_and_extra_sums_does_not_wait_for_the_device():
    torch.cuda.set_device(DEVICE)
    comm = select_backend(Config(compute=Compute(backend="nccl")), WORLD, DEVICE)
    torch.manual_seed(0)
    model = nn.Linear(4, 3).to(DEVICE)
    inputs, targets = torch.randn(comm.size, 8, 4).to(DEVICE), torch.randint(3, (comm.size, 8)).to(DEVICE)
    loss = nn.CrossEntropyLoss(torch.tensor([1.0, 3.0, 9.0])).to(DEVICE)
    reduction = detect_reduction(loss, torch.empty(3, device=DEVICE), trial_targets(targets.flatten(), 3))
    task = SupervisedTask("classification", DEVICE, torch.float32, 3, criterion=loss, reduction=reduction)
    (expected,) = torch.autograd.grad(loss(model(inputs.flatten(0, 1)), targets.flatten()), model.weight)
    evidence = torch.empty(2, device=DEVICE)
    for strategy, options in ((SyncStrategy, {}), (PowerSgdStrategy, {"seed": 0})):
        exchange = strategy(comm, model, PauseSchedule(9, None, comm.size), Sync(), lambda: [evidence], **options)
        model.zero_grad()
        evidence.fill_(1)
        with host_waits() as waits:
            GradientAccumulator(task, model, 1, comm).add(model, (inputs[comm.rank], targets[comm.rank])).backward()
            exchange.after_backward()
        assert not waits, waits
        torch.testing.assert_close(model.weight.grad, expected)
        assert evidence.tolist() == [comm.size] * 2
        exchange.close()


def sync_batch_norm_equals_one_rank_and_with_nccl_does_not_wait_for_the_device():
    torch.cuda.set_device(DEVICE)
    torch.manual_seed(0)
    inputs, directions = torch.randn(2, WORLD.size, 4, 3, 2).to(DEVICE)
    outputs = nn.BatchNorm1d(3).to(DEVICE)(inputs.requires_grad_().flatten(0, 1)).view_as(inputs)
    (gradients,) = torch.autograd.grad(outputs, inputs, directions)
    for backend in ("nccl", "mpi"):
        norms = SyncBatchNorms(select_backend(Config(compute=Compute(backend=backend)), WORLD, DEVICE))
        layer, own = nn.SyncBatchNorm(3).to(DEVICE), inputs[WORLD.rank]
        with host_waits() as waits, norms.synchronizing(layer):
            found = layer(own)
            (gradient,) = torch.autograd.grad(found, own, directions[WORLD.rank])
        assert backend == "mpi" or not waits, waits
        torch.testing.assert_close([found, gradient], [outputs[WORLD.rank], gradients[WORLD.rank]])


def weight_matrices_share_buckets_of_the_given_size():
    torch.cuda.set_device(DEVICE)
    comm = select_backend(Config(compute=Compute(backend="nccl")), WORLD, DEVICE)
    model = nn.ParameterList(torch.ones(512, 512, device=DEVICE) for _ in range(30))  # of 1 MiB each
    for config, expected_mb in ((Sync(), [25, 5]), (Sync(bucket_mb=12), [12, 12, 6])):
        exchange = SyncStrategy(comm, model, PauseSchedule(9, None, comm.size), config)
        model.zero_grad()
        with spy(TorchGroup, "start_sum") as start_sum:
            sum(2 * comm.rank * weight.sum() for weight in model).backward()
            exchange.after_backward()
        assert [call.args[1].nbytes // 2**20 for call in start_sum.call_args_list] == expected_mb
        for weight in model:
            assert torch.allclose(weight.grad, (comm.size - 1) * weight)
        exchange.close()


BODIES = (
    a_script_without_set_device_uses_only_the_gpu_of_its_model,
    a_script_may_make_its_gpu_the_default_device,
    a_script_may_synchronize_while_only_one_rank_has_seen_a_transfer_end,
    the_correction_is_that_of_mpi_and_no_step_waits_for_the_device,
    loads_open_no_group_and_finish_closes_all,
    a_step_with_a_weighted_loss_and_extra_sums_does_not_wait_for_the_device,
    sync_batch_norm_equals_one_rank_and_with_nccl_does_not_wait_for_the_device,
    weight_matrices_share_buckets_of_the_given_size,
)

if __name__ == "__main__":
    try:
        for body in [globals()[name] for name in sys.argv[1:]] or BODIES:
            body()
    except BaseException:  # noqa: BLE001 - one rank must end all
        traceback.print_exc()
        sys.stderr.flush()
        WORLD.abort(1)
    print("passed\n", end="", flush=True)
    WORLD.set_exit_deadline()
